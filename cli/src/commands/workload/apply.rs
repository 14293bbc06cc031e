//! `palisade workload apply`.

use std::{collections::BTreeMap, path::PathBuf};

use palisade_client::{Answer, BASE, Call, Client, Record, edge, segment};
use palisade_contract::id::{NAME_RULE, is_name};
use palisade_contract::scope;
use palisade_workloads::api::ChangeResponse;
use serde_json::{Value, json};

use super::{Workloads, dry_run};
use crate::{
    Session,
    commands::{
        approval,
        compose::Member,
        responses::{workload, workload_change},
        spec_file,
        variables::VariableFlags,
        wait::{Goal, Watch, wait, warn},
    },
    committed::waited,
    output::{self, Exit, Failure, Format, Outcome, cell, text},
    session::Whose,
};

/// Flags of `workload apply`.
#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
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
        let calls = calls(session, &self.file, self.tenant.as_deref(), &self.variables)?;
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
        let mut answers: Vec<Record<ChangeResponse>> = Vec::new();
        let is_alone = calls.len() == 1;
        let mut names: Vec<String> = calls.iter().map(|(name, ..)| name.clone()).collect();
        let mut pending = Pending::default();
        for (name, origin, call, compose) in calls {
            let after = compose.map(|member| member.after).unwrap_or_default();
            if pending.skips(&name, &after) {
                names.remove(answers.len());
                continue;
            }
            let answer = async {
                if !after.is_empty() && !self.dry_run && !self.no_wait {
                    let needed =
                        answers.iter().filter(|answer| after.contains(&answer.workload.name));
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
            if is_alone && approval::is_held(session, &answer, self.no_wait).await? {
                if !self.no_wait {
                    let watch = Watch::new(&name, Goal::Healthy).among(Whose::of(&answer.body));
                    waited(Box::pin(wait(&client, vec![watch], session)).await)?;
                }
                return Ok(());
            } else if answer.held {
                pending.hold(name, answer.body);
                names.remove(answers.len());
                continue;
            }
            let response = workload_change(answer.body)?;
            announce(session, &response, self.dry_run)?;
            answers.push(response);
        }
        let has_waited = !self.dry_run
            && !self.no_wait
            && waited(wait(&client, answers.iter().map(watch).collect(), session).await)?.is_some();
        let records = if has_waited {
            reread(&client, session, answers).await?
        } else {
            answers.into_iter().map(|answer| answer.body).collect()
        };
        print(session, records, &pending.approvals)?;
        pending.outcome()
    }
}

/// The specs that are not applied because of an approval policy.
#[derive(Default)]
struct Pending {
    held: Vec<String>,
    approvals: Vec<Value>,
    /// Those that depend on a held one, directly or not.
    skipped: Vec<String>,
}

impl Pending {
    fn hold(&mut self, name: String, approval: Value) {
        let progress = output::from_record(&approval, approval::render::progress);
        output::say(format!("workload/{name} is not applied yet: {progress}"));
        self.held.push(name);
        self.approvals.push(approval);
    }

    /// Skips a spec if it comes after one that is not applied. Returns whether it did.
    fn skips(&mut self, name: &str, after: &[String]) -> bool {
        let needed = self.held.iter().chain(&self.skipped).find(|one| after.contains(one));
        let Some(needed) = needed else { return false };
        output::say(format!("workload/{name} is skipped: it depends on {needed}"));
        self.skipped.push(name.to_owned());
        true
    }

    fn outcome(&self) -> Outcome {
        if self.held.is_empty() {
            return Ok(());
        }
        let held = self.held.iter().zip(&self.approvals);
        let held =
            held.map(|(name, one)| format!("{name} (waits for approval {})", cell(one, "/id")));
        let all = Vec::from_iter(held.chain(self.skipped.iter().cloned())).join(", ");
        Err(Failure::new(Exit::Conflict, format!("not applied: {all}"))
            .hint("run the command again after the approval"))
    }
}

fn watch(response: &Record<ChangeResponse>) -> Watch {
    let workload = &response.workload;
    Watch::new(&workload.name, Goal::of(workload)).pinned(response).of_version(workload.version)
}

/// A spec's name, where it is from, the call that applies it, and its place in a Compose file.
type Prepared = (String, String, Call, Option<Member>);

/// Builds the apply call for each spec. All files are read first, so a typo in one means that nothing is sent.
pub(super) fn calls(
    session: &Session,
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
        own(session, tenant, &mut spec)?;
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

/// Fills in the tenant that the command line names. The context's default does not apply to a record of the cluster's.
pub(in crate::commands) fn own(
    session: &Session,
    tenant: Option<&str>,
    spec: &mut spec_file::Spec,
) -> Outcome {
    let stays = spec.is_clusters && session.default_tenant(&session.resolve()?)?.is_some();
    let (origin, spec) = (&spec.origin, &mut spec.value);
    let written = text(spec, "/tenant");
    if let Some((other, tenant)) = written.zip(tenant)
        && scope::stored(other) != scope::stored(tenant)
    {
        let detail = format!("{origin}: the spec belongs to tenant {other}, not {tenant}");
        return Err(Failure::usage(detail).hint("omit --tenant, or apply that file separately"));
    }
    let tenant = tenant.or(written).or(stays.then_some(scope::CLUSTER));
    crate::hints::note(tenant.unwrap_or_default());
    if let Some(tenant) = tenant.map(|tenant| json!(scope::stored(tenant))) {
        spec["tenant"] = tenant;
    }
    Ok(())
}

/// Sends one call, and adds the spec's origin to any error.
pub(in crate::commands) async fn send(
    client: &Client,
    origin: &str,
    call: Call,
) -> Outcome<Answer> {
    client.call(call).await.map_err(|error| {
        let failure = Failure::from(error);
        Failure { detail: format!("{origin}: {}", failure.detail), ..failure }
    })
}

/// Prints the result for one spec: on stdout for table output, otherwise on stderr.
fn announce(session: &Session, response: &Record<ChangeResponse>, dry: bool) -> Outcome {
    let name = &response.workload.name;
    let change = output::word(&response.change);
    let dry_note = if dry { " (dry run)" } else { "" };
    let line = format!(
        "workload/{name} {change}, version {}{dry_note}",
        super::shown_version(&response.body)
    ) + &output::tenant_note(&response.body);
    match session.format() {
        Format::Table | Format::Wide => {
            output::data(format!("{line}\n").as_bytes())?;
            if dry {
                return output::data(dry_run::sentences(&response.plan).as_bytes());
            }
        }
        _ => output::say(line),
    }
    warn(response);
    Ok(())
}

/// Reads the records again after the wait, keeping the `change` field of each apply response.
async fn reread(
    client: &Client,
    session: &Session,
    answers: Vec<Record<ChangeResponse>>,
) -> Outcome<Vec<Value>> {
    if matches!(session.format(), Format::Table | Format::Wide) {
        return Ok(vec![]);
    }
    let mut records = Vec::new();
    for answer in answers {
        // Look it up by id: another tenant may have a workload of the same name.
        let whose = Whose::named(&answer.workload.tenant);
        let mut record = workload(client, answer.workload.id.as_str(), &whose).await?.body;
        record["change"] = json!(answer.change);
        records.push(record);
    }
    Ok(records)
}

fn print(session: &Session, records: Vec<Value>, approvals: &[Value]) -> Outcome {
    match (session.format(), records.as_slice()) {
        (Format::Table | Format::Wide, _) => Ok(()),
        (format, [one]) if approvals.is_empty() => output::print_one::<Workloads>(format, one),
        (Format::Name, many) => {
            output::print_list::<Workloads>(Format::Name, many)?;
            output::print_list::<approval::render::Approvals>(Format::Name, approvals)
        }
        (format, many) => output::print_list::<Workloads>(format, &[many, approvals].concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_spec_keeps_back_all_that_depend_on_it_and_fails_the_command() {
        let mut pending = Pending::default();
        pending.outcome().unwrap();
        pending.hold("db".to_owned(), json!({"id": "ap_1"}));
        let specs = [("api", "db"), ("web", "api"), ("docs", "cache")];
        let skipped = specs.map(|(name, after)| pending.skips(name, &[after.to_owned()]));
        assert_eq!(skipped, [true, true, false]);
        let failure = pending.outcome().unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert_eq!(failure.detail, "not applied: db (waits for approval ap_1), api, web");
    }
}
