//! The secrets that workloads name: whether they are there, which version a node is told of, and who uses one.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Code, Context, Error, Problems, Result, SecretRef,
    input::pointer_segment,
    secrets::{AppSecrets, SecretUse, SecretUsers, credential_of},
};
use palisade_state::{Tx, View};

use crate::{
    lookup::instances_of,
    records::{BY_SECRET, InstanceRow, VERSIONS, WORKLOADS, secret_key},
    spec::{PULL_SECRET, WorkloadSpec},
};

/// Bytes of all secrets in one environment: Linux starts no process with much more (`execve(2)`, a quarter of the stack's limit).
const SECRETS_MAX: usize = 1024 * 1024;

/// Tells of each secret that a spec names and that is not there, and of more than a process can be given. Those that are belong to what the transaction has read.
///
/// `SEC-18`: it can name a credential of the control plane only if one of the `stored` specs, which it continues, does.
///
/// # Errors
/// `UNSUPPORTED` where there are no secrets at all; a record cannot be read.
pub(crate) fn require(
    cx: &Context,
    tx: &mut Tx,
    spec: &WorkloadSpec,
    stored: &[&WorkloadSpec],
    problems: &mut Problems,
) -> Result<()> {
    let mut held = 0;
    for (variable, secret) in spec.task.secrets() {
        let port = cx.ports.secrets.filled().ok_or_else(|| {
            Error::new(Code::Unsupported, "this process has no secret store; use a replica")
        })?;
        if let Some(why) = unusable(cx, tx, &spec.tenant, secret, stored)? {
            let at = if *variable == *PULL_SECRET {
                "/task/container/pullSecret/secret".to_owned()
            } else {
                format!("/task/env/{}/secret", pointer_segment(variable))
            };
            problems.add(at, why);
        }
        let facts = port.facts(tx.view(), &spec.tenant, secret)?;
        held += facts.map_or(0, |facts| facts.bytes);
    }

    for (name, at) in spec.task.referenced_secrets() {
        let secret = SecretRef { secret: name.to_owned() };
        if let Some(why) = unusable(cx, tx, &spec.tenant, &secret, stored)? {
            problems.add(format!("/task{at}"), why);
        }
    }
    for (position, name) in spec.route_secrets() {
        let secret = SecretRef { secret: name.to_owned() };
        if let Some(why) = unusable(cx, tx, &spec.tenant, &secret, stored)? {
            problems.add(format!("/routes/{position}/basicAuth/secret"), why);
        }
    }

    if held > SECRETS_MAX {
        let message =
            format!("the referenced secrets total {held} bytes, but the limit is {SECRETS_MAX}");
        problems.add("/task/env", message);
    }
    spec.check_each_companion("", problems, |alone, found| require(cx, tx, alone, stored, found))
}

/// Why an instance cannot have the secret.
fn unusable(
    cx: &Context,
    tx: &mut Tx,
    tenant: &str,
    secret: &SecretRef,
    stored: &[&WorkloadSpec],
) -> Result<Option<String>> {
    let port = cx.ports.secrets.get()?;
    let name = &secret.secret;
    match port.require(tx, tenant, secret) {
        Err(error) if error.code == Code::NotFound => return Ok(Some(missing(tenant, name))),
        other => other?,
    }

    let refusal = |why: &str| {
        format!(
            "only the control plane can use the secret {name:?}{why}; create another secret for this spec"
        )
    };
    if port.is_control_plane_only(tx.view(), tenant, secret)? {
        return Ok(Some(refusal("")));
    }
    let owner = credential_of(cx, tx.view(), tenant, secret)?;
    let owner = owner.filter(|_| !stored.iter().any(|spec| names(spec, secret)));
    Ok(owner.map(|owner| refusal(&format!(", because it is a credential of {owner}"))))
}

fn names(spec: &WorkloadSpec, secret: &SecretRef) -> bool {
    spec.all_secrets().iter().any(|(_, named)| named == secret)
        || spec.route_secrets().any(|(_, name)| name == secret.secret)
}

/// Drops the problems that say that one of the `assumed` secrets is missing, for a dry run before they are created.
///
/// # Errors
/// The result's error, if any other problem is left.
pub fn assuming(result: Result<()>, tenant: &str, assumed: &[String]) -> Result<()> {
    match result {
        Err(mut error) if !error.problems.is_empty() && !assumed.is_empty() => {
            let messages: BTreeSet<_> = assumed.iter().map(|name| missing(tenant, name)).collect();
            error.problems.retain(|problem| !messages.contains(&problem.message));
            if error.problems.is_empty() { Ok(()) } else { Err(Error::invalid(error.problems)) }
        }
        other => other,
    }
}

fn missing(tenant: &str, name: &str) -> String {
    let (whose, flag) = match tenant {
        "" => ("the cluster".to_owned(), String::new()),
        tenant => (format!("tenant {tenant}"), format!(" --tenant {tenant}")),
    };
    format!(
        "{whose} has no secret {name:?}; create it with `palisade secret set {name}{flag} \
         --from-file FILE`"
    )
}

/// What the variables of a spec that hold secrets mean at this view.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn uses(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
) -> Result<BTreeMap<String, SecretUse>> {
    let mut uses = BTreeMap::new();
    for (variable, secret) in &spec.all_secrets() {
        let facts = match cx.ports.secrets.filled() {
            Some(port) => port.facts(view, &spec.tenant, secret)?,
            None => None,
        };
        let (version, revision) = facts.map_or((0, 0), |facts| (facts.version, facts.revision));
        let (tenant, secret) = (spec.tenant.clone(), secret.secret.clone());
        uses.insert(variable.clone(), SecretUse { tenant, secret, version, revision });
    }
    Ok(uses)
}

/// The secrets that are newer than the process of one of these instances, each with its present version.
pub(crate) fn replaced<'a>(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
    instances: impl Iterator<Item = &'a InstanceRow>,
) -> Result<BTreeMap<String, u64>> {
    let mut replaced = BTreeMap::new();
    let Some(store) = cx.optional_service::<dyn AppSecrets>() else { return Ok(replaced) };

    // The start is by the node's clock, which can be behind. No process is older than its instance.
    let running = instances.filter(|row| row.is_live() && row.seen.pid != 0);
    let starts = running.map(|row| row.seen.started_at_ms.max(row.created_at_ms));
    let Some(oldest_start_ms) = starts.min() else { return Ok(replaced) };

    let tenant = &spec.tenant;
    for (key, secret) in spec.all_secrets() {
        let facts = cx.ports.secrets.get()?.facts(view, tenant, &secret)?;
        let version = facts.map_or(0, |facts| facts.version);
        // A registry's login is read at each pull.
        if version <= 1 || key.ends_with(PULL_SECRET.as_str()) {
            continue;
        }
        for (name, set_at_ms) in store.with_prefix(view, tenant, &secret.secret)? {
            if name == secret.secret && oldest_start_ms < set_at_ms {
                replaced.insert(name, version);
            }
        }
    }
    Ok(replaced)
}

/// Who uses a secret: workloads whose newest spec names it, or that have an instance of one which does, or whose
/// unfinished rollout may go back to one which does.
///
/// # Errors
/// A record cannot be read.
pub fn users(tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
    let mut naming: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for (key, _) in tx.by_index(&VERSIONS, BY_SECRET, &secret_key(tenant, &secret.secret))? {
        let Some((workload, version)) = key.split_once('/') else { continue };
        naming.entry(workload.to_owned()).or_default().extend(version.parse::<u64>());
    }

    let mut users = SecretUsers::default();
    for (id, versions) in naming {
        let Some(workload) = tx.get(&WORKLOADS, &id)? else { continue };
        let rows = instances_of(tx.view(), &workload.id)?;
        let uses = |row: &&InstanceRow| row.state.is_assigned() && versions.contains(&row.version);
        let rows: Vec<&InstanceRow> = rows.iter().filter(uses).collect();
        let rollout = crate::versions::rollout(tx.view(), &workload)?;
        let fallback = rollout.filter(|rollout| !rollout.complete).and_then(|open| open.fallback);
        let mut needed = fallback.into_iter().chain([workload.version]);
        if rows.is_empty() && !needed.any(|version| versions.contains(&version)) {
            continue;
        }

        users.by.insert(format!("workload/{}", workload.spec.name));
        users.nodes.extend(rows.iter().filter_map(|row| row.node().cloned()));
    }
    Ok(users)
}
