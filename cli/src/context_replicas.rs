//! Keeps the addresses of a context current when replicas join and leave.

use std::{
    fs,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use palisade_client::{Client, context_file::Contexts, edge};
use palisade_contract::{
    Nothing,
    api::{ClusterStatus, GET_CLUSTER},
};

use crate::{
    Session,
    context_setting::CHECKED,
    output::{self, Outcome},
};

/// How often a command checks for new replicas.
const INTERVAL: Duration = Duration::from_mins(5);
/// How long a check may delay a command's exit.
const LIMIT: Duration = Duration::from_secs(5);

/// The URLs of the voters in a cluster's status.
pub(crate) fn voters(status: &ClusterStatus) -> Vec<String> {
    let voters = status.members.iter().filter(|member| member.voter);
    voters.map(|member| format!("https://{}", member.api_addr)).collect()
}

/// Updates the session's context from a status. Without one, it asks the cluster if a check is due.
///
/// The command has done its work, so a failure is not reported: the context file may be read-only, or the caller may
/// not read the status. `doctor` reports a context that stays out of date.
pub(crate) async fn learn(session: &Session, status: Option<&ClusterStatus>) {
    edge::within(LIMIT, Box::pin(update(session, status))).await;
}

async fn update(session: &Session, status: Option<&ClusterStatus>) -> Outcome {
    let (resolved, path) = (session.resolve()?, session.context_path()?);
    let Some(name) = resolved.addresses_of else { return Ok(()) };
    // `--addr` finds the session of `palisade login` by its exact addresses.
    let is_login = resolved.token.is_some_and(|token| token.is_session());
    if is_login || (status.is_none() && !claim_check(&path, &name)?) || session.is_behind_a_name() {
        return Ok(());
    }

    let client = session.client_within(LIMIT)?.with_default_tenant(None);
    let voters = match status {
        Some(status) => voters(status),
        None => voters(&client.fetch(GET_CLUSTER, &Nothing {}).await?.value),
    };
    let Some(addrs) = changed_addresses(&client, voters).await else { return Ok(()) };

    let (mut contexts, _lock) = Contexts::hold(&path)?;
    let mut context = contexts.named(&name, &path)?.clone();
    let message = format!("context {name} now uses the replicas at {}", addrs.join(", "));
    context.addrs = addrs;
    contexts.put(context);
    contexts.save(&path)?;
    output::say(message);
    Ok(())
}

/// Returns whether a check is due, and records it if so. The first is due an interval after the file was written.
fn claim_check(path: &Path, name: &str) -> Outcome<bool> {
    let written = || fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
    let last = CHECKED.get(path, name)?.map(Duration::from_millis).or_else(written);
    let now_ms = edge::wall_ms();
    if last.is_some_and(|last| last.abs_diff(Duration::from_millis(now_ms)) < INTERVAL) {
        return Ok(false);
    }

    let (_contexts, _lock) = Contexts::hold(path)?;
    CHECKED.set(path, name, Some(now_ms))?;
    Ok(true)
}

/// The voters, and the client's other addresses that still respond. `None` if that is what the client has, or if it
/// lists no voter, as behind a load balancer.
async fn changed_addresses(client: &Client, voters: Vec<String>) -> Option<Vec<String>> {
    let known: Vec<String> = client.addresses().iter().map(ToString::to_string).collect();
    if !known.iter().any(|address| voters.contains(address)) {
        return None;
    }

    let mut addrs = voters;
    let others = client.addresses().iter().filter(|address| !addrs.contains(&address.to_string()));
    let probes = others.map(async |address| (address, client.ask(address, "/healthz").await));
    let responses = futures::future::join_all(probes).await;
    for (address, response) in responses {
        if response.is_ok() {
            addrs.push(address.to_string());
        }
    }

    let is_same = addrs.len() == known.len() && addrs.iter().all(|address| known.contains(address));
    (!is_same).then_some(addrs)
}
