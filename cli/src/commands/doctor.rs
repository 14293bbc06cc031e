//! `palisade doctor`: client-side checks, combined with the cluster's self-check.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use palisade_client::{
    Address, BASE, Call, Client,
    typed::{self, Record},
};
use palisade_contract::{
    Finding, Severity,
    api::{DoctorReport, GET_BACKUPS, SELF_CHECK},
    doctor::{
        Check, Source,
        links::{Contact, Table, all_down, diagnose},
    },
};
use serde_json::json;

use super::{
    cluster::view::{local_at, status_at},
    links::{Examined, examine},
    survey::{ReplicaProbe, Survey},
};
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, failure::chain, shown},
    session,
};

mod addresses;
mod layout;
mod leftovers;
mod production;

/// The severity that is printed for a check that has found nothing.
const PASSED: &str = "ok";
/// Enough for the answer of a replica without a quorum, which takes 5 s.
const BUDGET: Duration = Duration::from_secs(8);

/// Flags of `doctor`.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Also fail on data without working backups, and show what the loss of each machine would cost
    #[arg(long)]
    production: bool,
}

impl Doctor {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let mut findings = Vec::new();
        let context = session.resolve().ok().and_then(|resolved| resolved.addresses_of);
        let budget = session.timeout().unwrap_or(BUDGET);
        let mut client = connect(session, budget).await;
        match &mut client {
            Ok(client) if session.is_behind_a_name() => {
                let message =
                    "does not trust the cluster CA, so the replicas were not checked one by one";
                let fix = "for a full check, use a context with the replicas' addresses and the cluster CA";
                findings.push(finding("context", Severity::Info, message, fix));
                findings.extend(cluster(client, budget, None).await);
            }
            Ok(client) => findings.extend(look(client, budget, context.as_deref()).await),
            Err(failure) => {
                let fix = failure.hint.as_deref().unwrap_or("");
                findings.push(finding("context", Severity::Error, &failure.detail, fix));
                findings.extend((failure.exit == Exit::Unavailable).then(|| own(all_down())));
            }
        }
        // A cluster that has not answered its self-check would only time out again.
        if let Ok(client) = &client
            && !has_failed_itself(&findings)
        {
            findings.extend(leftovers::findings(client).await);
        }
        if self.production {
            return Box::pin(production::run(session, client.as_ref().ok(), findings)).await;
        }
        print(session, &findings)
    }
}

/// A client of the selected cluster. A failed SSH login is a fault of the context, not of each replica.
async fn connect(session: &Session, budget: Duration) -> Outcome<Client> {
    let resolved = session.resolve()?;
    let route = session.ssh_route(&resolved)?;
    let client = session::client(resolved, route.as_ref(), budget)?;
    client.open_tunnel().await?;
    Ok(client)
}

/// Collects the findings of each replica, of comparing the replicas, and of the cluster's self-check.
pub(super) async fn look(
    client: &mut Client,
    budget: Duration,
    context: Option<&str>,
) -> Vec<Found> {
    let examined = examine(client).await;
    // If no replica serves, ask the most up-to-date one that responded; another might hang.
    let asked = examined.ready().or_else(|| Some(&examined.seen.best()?.address)).cloned();
    let Examined { seen, mut table } = examined;

    let of_replicas = join_all(seen.0.iter().map(|one| of_itself(client, one))).await.concat();
    let mut found = cluster(client, budget, asked).await;
    table.has_served = !has_failed_itself(&found);
    found.retain(|one| !is_said(&of_replicas, one) && !table.refutes(&one.check, &one.message));

    let mut findings = reachability(&table);
    let elsewhere = seen.answered_elsewhere();
    let recorded =
        elsewhere.iter().map(|(id, recorded, at)| recorded_address(client, *id, recorded, at));
    findings.extend(join_all(recorded).await.into_iter().flatten());
    findings.extend(addresses::findings(&seen, context));
    findings.extend(backup_keys(client, &seen).await);
    findings.extend(of_replicas);
    findings.extend(found);
    findings
}

/// A finding, with its JSON as it is printed.
pub(super) type Found = Record<Finding>;

fn own(value: Finding) -> Found {
    Record { body: json!(value), value }
}

fn finding(check: &str, severity: Severity, message: &str, fix: &str) -> Found {
    let [check, message, fix] = [check, message, fix].map(str::to_owned);
    own(Finding { check, severity, message, fix, count: None })
}

/// A check that has found nothing. The API has no severity for that.
fn passed(check: &str, message: &str) -> Found {
    let mut passed = finding(check, Severity::Info, message, "");
    passed.body["severity"] = PASSED.into();
    passed
}

fn findings_of(mut report: Record<DoctorReport>) -> Vec<Found> {
    let findings = report.value.findings.into_iter().enumerate();
    findings.map(|(at, value)| Record { value, body: report.body["findings"][at].take() }).collect()
}

fn has_failed_itself(findings: &[Found]) -> bool {
    findings.iter().any(|found| found.check == "cluster" && found.severity == Severity::Error)
}

/// The replicas that are ready, and then what is wrong with the others and with the links.
fn reachability(table: &Table) -> Vec<Found> {
    let members = table.replicas.values().map(|row| (&row.api_addr, &row.contact));
    let ready = members.chain(&table.strangers).filter(|(_, contact)| **contact == Contact::Ready);
    let ready =
        ready.map(|(address, _)| passed(&format!("replica {address}"), "reachable and ready"));
    ready.chain(diagnose(table).iter().map(|one| own(one.finding.clone()))).collect()
}

/// Checks that a replica responds at its recorded address, which agents and other clients use.
async fn recorded_address(
    client: &Client,
    id: u64,
    recorded: &Address,
    at: &Address,
) -> Option<Found> {
    let why = match status_at(client, recorded, true).await {
        Ok(status) if status.replica == id => return None,
        Ok(status) => format!("replica {} responds at that address", status.replica),
        Err(error) => chain(&error),
    };
    let message = format!(
        "replica {id} responds at {}, but its recorded address, which agents and clients use, is {}: {why}",
        at.host_port(),
        recorded.host_port()
    );
    let fix = format!(
        "record its address with `palisade cluster set-address {id}`, or make the recorded address reachable"
    );
    Some(finding("cluster.address", Severity::Error, &message, &fix))
}

/// Checks that all replicas have the same backup key. Any replica may create a backup, so one with a different key
/// could encrypt it with a key that was never saved or is compromised.
async fn backup_keys(client: &Client, seen: &Survey) -> Option<Found> {
    let cluster = seen.best()?.cluster();
    let key = async |one: &ReplicaProbe| {
        let replica = one.replica().filter(|_| one.cluster() == cluster)?;
        Some((replica, local_at(client, &one.address, GET_BACKUPS).await.ok()?.value.key_id?))
    };
    let keys: BTreeMap<_, _> =
        join_all(seen.0.iter().map(key)).await.into_iter().flatten().collect();
    if keys.values().min() == keys.values().max() {
        return None;
    }
    let each: Vec<_> =
        keys.iter().map(|(replica, key)| format!("replica {replica} has {key}")).collect();
    let message = format!("replicas encrypt backups with different keys: {}", each.join(", "));
    let fix = "copy one pki/backup.key to all replicas; keep the other keys for the backups that they encrypted";
    Some(finding("backup.keys-differ", Severity::Error, &message, fix))
}

/// A replica's findings about itself. Needs no leader or quorum.
async fn of_itself(client: &Client, one: &ReplicaProbe) -> Vec<Found> {
    if one.status().is_none() {
        return vec![];
    }
    let Ok(report) = local_at(client, &one.address, SELF_CHECK).await else { return vec![] };
    findings_of(report).into_iter().filter(|found| is_of_itself(found)).collect()
}

fn is_of_itself(finding: &Finding) -> bool {
    Check::source_of(&finding.check) == Source::OwnReplica
}

/// Whether the replica that a finding concerns has already reported it.
fn is_said(said: &[Found], finding: &Finding) -> bool {
    let about = |one: &Finding| {
        let name: Vec<&str> = one.message.split_whitespace().take(2).collect();
        name.join(" ").trim_end_matches(':').to_owned()
    };
    is_of_itself(finding)
        && said.iter().any(|one| one.check == finding.check && about(one) == about(finding))
}

/// Runs the cluster's self-check, preferably on `first`.
async fn cluster(client: &Client, budget: Duration, first: Option<Address>) -> Vec<Found> {
    let call = Call::get(format!("{BASE}{}", SELF_CHECK.path));
    let mut asked = None;
    if let Some(first) = first {
        // `NO_QUORUM` and non-retryable errors are final. After any other error, try the other replicas.
        let said = client.call_at(&first, &call, budget).await;
        let is_final = said.as_ref().err().is_none_or(|error| {
            error.is("NO_QUORUM") || error.refusal().is_some_and(|refusal| !refusal.retryable)
        });
        asked = is_final.then_some(said);
    }
    let asked = match asked {
        Some(asked) => asked,
        None => client.call(call).await,
    };
    match asked.and_then(|answer| typed::read(SELF_CHECK, answer.body)) {
        Ok(report) => {
            let mut findings = findings_of(report);
            if findings.iter().all(|found| found.severity == Severity::Info) {
                findings.insert(0, passed("cluster", "passed its self-check"));
            }
            findings
        }
        Err(error) => {
            let failure = Failure::from(error);
            let hint = failure.hint.as_deref().unwrap_or("");
            vec![finding("cluster", Severity::Error, &failure.detail, hint)]
        }
    }
}

fn print(session: &Session, findings: &[Found]) -> Outcome {
    match session.format() {
        Format::Json | Format::Yaml => {
            let value = findings.iter().map(|found| found.body.clone()).collect();
            output::data(output::render_value(session.format(), &value)?.as_bytes())?;
        }
        Format::Name => {
            let names: String =
                findings.iter().map(|one| format!("check/{}\n", shown(&one.check))).collect();
            output::data(names.as_bytes())?;
        }
        format @ (Format::Table | Format::Wide) => {
            output::data(layout::findings(findings, layout::width(format)).as_bytes())?
        }
    }
    judge(findings)
}

fn judge(findings: &[Found]) -> Outcome {
    let wrong = findings.iter().filter(|one| one.severity == Severity::Error).count();
    if wrong == 0 {
        return Ok(());
    }
    Err(Failure::new(Exit::Error, format!("{wrong} of {} checks failed", findings.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_reported_by_both_replica_and_cluster_appear_once() {
        let full = |bytes: u64| {
            let message = format!("replica 2 has {bytes} bytes free");
            finding("cluster.no-space", Severity::Error, &message, "")
        };
        let said = [full(10), finding("cluster.replica", Severity::Warning, "replica 3: slow", "")];
        assert!(is_said(&said, &full(9)));
        let other = finding("cluster.no-space", Severity::Error, "replica 1 has 9 bytes free", "");
        assert!(!is_said(&said, &other));
        let silent = "replica 2 (a:1) does not answer";
        let silent = finding("cluster.member-silent", Severity::Warning, silent, "");
        assert!(!is_said(&said, &silent), "the leader's word on another");
    }
}
