//! `palisade workload apply`.

use std::{collections::BTreeMap, path::PathBuf};

use palisade_client::{Answer, BASE, Call, Client, edge, segment};
use palisade_contract::id::{NAME_RULE, is_name};
use palisade_contract::scope;
use serde_json::{Value, json};

use super::{
    approval,
    compose::Member,
    dry_run, spec_file,
    variables::VariableFlags,
    wait::{Goal, Watch, wait},
    workload::{Workloads, workload},
};
use crate::{
    Session,
    output::{self, Failure, Format, Outcome, cell, number, text},
    session::Whose,
};

/// Flags of `workload apply`.
#[derive(Debug, clap::Args)]
pub struct Apply {
    /// Spec file (YAML, JSON or TOML), Compose file, directory of spec files, or - for standard input; repeatable
    #[arg(short, long, required = true, value_name = "FILE|DIR|-")]
    file: Vec<PathBuf>,
    /// Tenant for specs that do not name one
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    #[command(flatten)]
    variables: VariableFlags,
    /// Do not wait for the workloads to become healthy
    #[arg(long)]
    no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Apply {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let calls = calls(&self.file, self.tenant.as_deref(), &self.variables)?;
        let client = session.client()?;
        for (_, origin, call, compose) in &calls {
            if let Some(member) = compose {
                member.check_owner(&client, origin, call).await?;
            }
        }
        if calls.len() > 1 && !self.dry_run {
            // Dry-run the specs before applying any, to avoid a partial apply.
            for (_, origin, call, _) in calls.iter().filter(|(.., compose)| compose.is_none()) {
                let look = call.clone().dry_run(true).idempotency_key(edge::idempotency_key());
                send(&client, origin, look).await?;
            }
        }
        let mut answers: Vec<(String, Value)> = Vec::new();
        let is_alone = calls.len() == 1;
        let mut names: Vec<String> = calls.iter().map(|(name, ..)| name.clone()).collect();
        for (name, origin, call, compose) in calls {
            let after = compose.map(|member| member.after).unwrap_or_default();
            let answer = async {
                if !after.is_empty() && !self.dry_run && !self.no_wait {
                    let needed = answers.iter().filter(|(name, _)| after.contains(name));
                    wait(&client, needed.map(watch).collect(), session).await?;
                }
                send(&client, &origin, call.dry_run(self.dry_run)).await
            };
            let answer = answer.await;
            // The dry runs checked each spec alone; together they may exceed a quota.
            let answer = answer.map_err(|failure| match names.split_at(answers.len()) {
                (done, left) if !done.is_empty() && !self.dry_run => failure.note(format!(
                    "applied: {}; not applied: {}",
                    done.join(", "),
                    left.join(", ")
                )),
                _ => failure,
            })?;
            if is_alone && approval::is_held(session, &answer)? {
                return Ok(());
            } else if answer.held {
                output::say(format!(
                    "workload/{name} is not applied yet: {}",
                    approval::render::progress(&answer.body)
                ));
                names.remove(answers.len());
                continue;
            }
            announce(session, &name, &answer.body, self.dry_run)?;
            answers.push((name, answer.body));
        }
        if self.dry_run {
            return print(session, answers.into_iter().map(|(_, body)| body).collect());
        }
        if !self.no_wait {
            let watches = answers.iter().map(watch).collect();
            wait(&client, watches, session).await?;
        }
        let records = if self.no_wait {
            answers.into_iter().map(|(_, body)| body).collect()
        } else {
            reread(&client, session, answers).await?
        };
        print(session, records)
    }
}

fn watch((name, record): &(String, Value)) -> Watch {
    Watch::new(name, Goal::of(record)).of(record).of_version(number(record, "/version"))
}

/// A spec's name, where it is from, the call that applies it, and its place in a Compose file.
type Prepared = (String, String, Call, Option<Member>);

/// Builds the apply call for each spec. All files are read first, so a typo in one means that nothing is sent.
pub(super) fn calls(
    files: &[PathBuf],
    tenant: Option<&str>,
    variables: &VariableFlags,
) -> Outcome<Vec<Prepared>> {
    let (mut calls, mut origins) = (Vec::new(), BTreeMap::new());
    for mut spec in spec_file::read_with(files, &variables.read()?)? {
        let Some(name) = text(&spec.value, "/name").map(str::to_owned) else {
            return Err(Failure::usage(format!("{}: the spec has no name", spec.origin))
                .hint("a spec starts with `name: …`; see examples/hello.yaml"));
        };
        if !is_name(&name) {
            return Err(Failure::usage(format!(
                "{}: {:?} is not a valid name: it must be {NAME_RULE}",
                spec.origin,
                palisade_contract::abridged(&name)
            )));
        }
        own(tenant, &spec.origin, &mut spec.value)?;
        if let Some(first) =
            origins.insert((cell(&spec.value, "/tenant"), name.clone()), spec.origin.clone())
        {
            let detail = format!("{}: {name} is already defined in {first}", spec.origin);
            return Err(Failure::usage(detail).hint("remove one of the specs, or rename it"));
        }
        let path = format!("{BASE}/workloads/{}", segment(&name));
        calls.push((name, spec.origin, Call::put(path).json(spec.value), spec.compose));
    }
    Ok(calls)
}

/// Fills in the tenant that the command line names.
pub(super) fn own(tenant: Option<&str>, origin: &str, spec: &mut Value) -> Outcome {
    let written = text(spec, "/tenant");
    if let Some((other, tenant)) = written.zip(tenant)
        && scope::stored(other) != scope::stored(tenant)
    {
        let detail = format!("{origin}: the spec belongs to tenant {other}, not {tenant}");
        return Err(Failure::usage(detail).hint("omit --tenant, or apply that file separately"));
    }
    if let Some(tenant) = tenant.or(written).map(|tenant| json!(scope::stored(tenant))) {
        spec["tenant"] = tenant;
    }
    Ok(())
}

/// Sends one call, and adds the spec's origin to any error.
pub(super) async fn send(client: &Client, origin: &str, call: Call) -> Outcome<Answer> {
    client.call(call).await.map_err(|error| {
        let failure = Failure::from(error);
        Failure { detail: format!("{origin}: {}", failure.detail), ..failure }
    })
}

/// Prints the result for one spec: on stdout for table output, otherwise on stderr.
fn announce(session: &Session, name: &str, record: &Value, dry: bool) -> Outcome {
    let change = text(record, "/change").unwrap_or("accepted");
    let dry_note = if dry { " (dry run)" } else { "" };
    let line = format!("workload/{name} {change}, version {}{dry_note}", cell(record, "/version"))
        + &output::tenant_note(record);
    match session.format() {
        Format::Table | Format::Wide => {
            output::data(format!("{line}\n").as_bytes())?;
            if let Some(plan) = record.get("plan").filter(|plan| dry && !plan.is_null()) {
                output::data(dry_run::sentences(plan).as_bytes())?;
            }
            Ok(())
        }
        _ => {
            output::say(line);
            Ok(())
        }
    }
}

/// Reads the records again after the wait, keeping the `change` field of each apply response.
async fn reread(
    client: &Client,
    session: &Session,
    answers: Vec<(String, Value)>,
) -> Outcome<Vec<Value>> {
    if matches!(session.format(), Format::Table | Format::Wide) {
        return Ok(vec![]);
    }
    let mut records = Vec::new();
    for (name, answer) in answers {
        // Look it up by id: another tenant may have a workload of the same name.
        let id = text(&answer, "/id").unwrap_or(&name);
        let mut record = workload(client, id, &Whose::of(&answer)).await?;
        if let (Value::Object(record), Some(change)) = (&mut record, answer.get("change")) {
            record.insert("change".to_owned(), change.clone());
        }
        records.push(record);
    }
    Ok(records)
}

fn print(session: &Session, records: Vec<Value>) -> Outcome {
    match (session.format(), records.as_slice()) {
        (Format::Table | Format::Wide, _) => Ok(()),
        (format, [one]) => output::print_one::<Workloads>(format, one),
        (format, many) => output::print_list::<Workloads>(format, many),
    }
}
