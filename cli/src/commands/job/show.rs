//! `palisade job show`.

use jiff::Timestamp;
use palisade_client::{
    Client,
    typed::{Record, Request},
};
use palisade_contract::Page;
use palisade_jobs::api::{JobRecord, JobState, LIST_STEPS, ListSteps, Selection, StepRecord};

use super::{Jobs, duration, no_such_step, selects, sweeps};
use crate::{
    Session,
    output::{self, Format, Outcome, Table, View, cell, shown, shown_or_dash, word},
};

/// A job with more copies than this gets only the summaries of its sweeps, which fit on one screen.
const COPIES_LISTED_MAX: u64 = 16;

/// Prints a job with its steps, or with `only` one step and its copies.
pub(super) async fn print(
    session: &Session,
    mut job: Record<JobRecord>,
    only: Option<&str>,
) -> Outcome {
    let (client, format) = (session.client()?, session.format());
    let is_table = matches!(format, Format::Table | Format::Wide);
    let copies: u64 = job.sweeps.iter().map(|sweep| u64::from(sweep.copies.total)).sum();
    let omits_copies =
        only.is_none() && (format == Format::Name || (is_table && copies > COPIES_LISTED_MAX));
    let of_sweep = only.filter(|name| sweeps::is_sweep(&job, name) || sweeps::is_copy(&job, name));
    let request = match of_sweep {
        Some(name) => sweeps::copies(&job, name, Selection::All),
        None if omits_copies || only.is_some() => sweeps::steps(&job, Selection::None),
        None => sweeps::steps(&job, Selection::All),
    };

    let is_selected = |step: &StepRecord| only.is_none_or(|name| selects(name, &step.name));
    let require_some = |count: usize| match only {
        Some(name) if count == 0 => Err(no_such_step(&job, name)),
        _ => Ok(()),
    };
    // Only one sweep's copies can be too many to hold, so a table gets the rest of those later.
    let mut page = if is_table && of_sweep.is_some() {
        sweeps::page(&client, &request, None, None).await?
    } else {
        let mut steps = client.records(Request::new(LIST_STEPS, &request)?).await?;
        if !is_table {
            steps.retain(|step| is_selected(step));
            require_some(steps.len())?;
            job.body["steps"]["items"] = steps.into_iter().map(|step| step.body).collect();
            return output::print_one::<Jobs>(format, &job.body);
        }
        Page { items: steps.into_iter().map(|step| step.value).collect(), next_cursor: None }
    };
    page.items.retain(is_selected);
    require_some(page.items.len())?;

    // The API calls a sweep's own step cancelled when its copies have failed.
    for sweep in job.sweeps.iter().filter(|sweep| sweep.copies.failed > 0) {
        let own = page.items.iter_mut().find(|step| step.name == sweep.step);
        if let Some(step) = own.filter(|step| step.state == JobState::Cancelled) {
            step.state = JobState::Failed.into();
        }
    }
    output::data(format!("{}\n", head(&job)).as_bytes())?;
    print_steps(&client, &request, page, format == Format::Wide).await?;
    for sweep in job.sweeps.iter().filter(|sweep| only.is_none_or(|name| sweep.step == name)) {
        if omits_copies || sweep.copies.failed > 0 || !sweep.failing_nodes.is_empty() {
            output::data(format!("\n{}\n", sweeps::summary(sweep).join("\n")).as_bytes())?;
        }
    }
    if omits_copies {
        output::say(format!("`palisade job show {} STEP` lists a step's copies", job.id));
    }
    Ok(())
}

fn head(job: &Record<JobRecord>) -> String {
    let head = Jobs::table(std::slice::from_ref(&job.body), true).render();
    let Some(source) = job.source else { return head };
    let mut cause = Table::new(&["SOURCE", "APPROVAL", "REASON"]);
    cause.row(vec![word(&source), shown_or_dash(job.approval.as_ref()), shown(&job.reason)]);
    format!("{head}\n{}", cause.render())
}

/// Prints one page of steps, and those that follow it.
async fn print_steps(
    client: &Client,
    request: &ListSteps,
    mut page: Page<StepRecord>,
    wide: bool,
) -> Outcome {
    let mut widths = Vec::new();
    output::data(table(&page.items, wide).render_as(&mut widths, true).as_bytes())?;
    while let Some(cursor) = page.next_cursor {
        page = sweeps::page(client, request, None, Some(&cursor)).await?;
        output::stream(table(&page.items, wide).render_as(&mut widths, false).as_bytes())?;
    }
    Ok(())
}

/// The nodes on which earlier attempts of a step have failed, with their counts.
pub(in crate::commands) fn failed_on(step: &StepRecord) -> Option<String> {
    let counts = step.output.get("failedOn")?.as_object()?;
    let nodes =
        Vec::from_iter(counts.iter().map(|(node, count)| format!("{count} on {}", shown(node))));
    Some(format!("earlier attempts that failed: {}; a retry avoids those nodes", nodes.join(", ")))
}

fn table(steps: &[StepRecord], wide: bool) -> Table {
    let mut header = vec!["STEP", "STATE", "NODE", "ATTEMPTS", "DURATION"];
    header.extend(if wide { &["INSTANCE", "MESSAGE"][..] } else { &["MESSAGE"] });
    let (mut table, now) = (Table::new(&header), Timestamp::now());
    for step in steps {
        let mut message = shown(&step.message);
        if let Some(interruption) =
            step.output.get("interruption").filter(|text| text.is_string() && *text != "")
        {
            message = format!("{message} ({})", cell(interruption, ""));
        }
        if let Some(nodes) = failed_on(step) {
            message = format!("{message} ({nodes})").trim_start().to_owned();
        }
        let mut row = vec![
            shown(&step.name),
            step.shown_state().to_owned(),
            shown_or_dash(step.node.as_ref()),
            shown_or_dash((step.attempts > 0).then_some(step.attempts)),
            duration(
                step.started_at.as_deref(),
                step.finished_at.as_deref(),
                step.queue.as_ref(),
                now,
            ),
        ];
        if wide {
            row.push(shown_or_dash(step.instance.as_ref()));
        }
        row.push(message);
        table.row(row);
    }
    table
}
