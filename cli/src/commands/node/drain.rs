//! `palisade node drain`.

use std::time::Duration;

use palisade_client::{Client, typed::Request};
use palisade_drain::api::{DRAIN_NODE, DrainNode, DrainPlan, DrainPlanRequest, PLAN_DRAIN};
use palisade_values::duration;

use crate::{
    Session,
    commands::job::follow::{Submit, submitted},
    output::{self, Exit, Failure, Format, Outcome, Table, shown, shown_or_dash, word},
};

/// Flags of `node drain`.
#[derive(Debug, clap::Args)]
pub struct Drain {
    /// Name or ID
    node: String,
    /// How long the drain may take
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag, default_value = "1h")]
    deadline: Duration,
    /// Take over from earlier drains; at the deadline, stop what is left instead of failing
    #[arg(long)]
    force: bool,
    /// First move the node's volumes to other nodes; their instances stop briefly
    #[arg(long)]
    move_volumes: bool,
    #[command(flatten)]
    submit: Submit,
}

impl Drain {
    pub async fn run(self, session: &Session) -> Outcome {
        let seconds = self.deadline.as_secs() + u64::from(self.deadline.subsec_nanos() > 0);
        let (client, whose) = (session.client()?, &self.submit.whose);
        let plan = DrainPlanRequest {
            node: self.node,
            tenant: whose.tenant.clone(),
            force: self.force,
            move_volumes: self.move_volumes,
        };
        let drain = DrainNode {
            node: plan.node.clone(),
            tenant: plan.tenant.clone(),
            deadline_seconds: Some(seconds),
            force: self.force,
            move_volumes: self.move_volumes,
        };
        let call = Request::new(DRAIN_NODE, &drain)?.call;
        if !self.submit.dry_run {
            warn(&client, &plan).await?;
            self.submit.check(&client, &call).await?;
            let job = submitted(session, client.call(call).await?)?;
            return self.submit.announce_and_wait(session, &client, &job).await;
        }

        let mut job = client.call(call.dry_run(true)).await?.body;
        let plan = client.fetch(PLAN_DRAIN, &plan).await?;
        job["plan"] = plan.body;
        self.submit.announce_and_wait(session, &client, &job).await?;
        match session.format() {
            Format::Table | Format::Wide => output::data(render(&plan.value).as_bytes()),
            _ => Ok(()),
        }
    }
}

/// Prints the notes of the drain's plan. A cluster that gives no plan may still accept the drain.
async fn warn(client: &Client, plan: &DrainPlanRequest) -> Outcome {
    match client.fetch(PLAN_DRAIN, plan).await.map_err(Failure::from) {
        Ok(plan) => {
            for note in &plan.notes {
                output::warn(output::Harmless, shown(note));
            }
        }
        Err(failure) => match failure.exit {
            Exit::Unavailable | Exit::TimedOut => return Err(failure),
            // The node is unknown, which the drain itself reports.
            Exit::NotFound => {}
            _ => output::warn(
                output::Harmless,
                format!("cannot preview the drain: {}", failure.detail),
            ),
        },
    }
    Ok(())
}

fn render(plan: &DrainPlan) -> String {
    let mut table = Table::new(&["NAME", "KIND", "ACTION", "TO", "BLOCKER"]);
    for item in &plan.items {
        table.row(vec![
            shown(&item.name),
            word(&item.kind),
            word(&item.action),
            shown_or_dash(item.to.as_ref()),
            shown_or_dash(item.blocker.as_ref()),
        ]);
    }
    let items = match plan.items[..] {
        [] => format!("node {} has no instances or tasks\n", shown(&plan.node)),
        _ => table.render(),
    };
    plan.notes.iter().fold(items, |text, note| format!("{text}note: {}\n", shown(note)))
}
