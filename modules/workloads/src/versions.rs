//! The versions of a workload, and the rollouts that they start.
//!
//! The state of a rollout is stored with the version that started it, the workload's `template_version`. Progress
//! therefore leaves the workload's own revision alone, which users rely on for `If-Match`.

use palisade_contract::{Error, Result, WorkloadId, changes::differences, node_spec};
use palisade_state::{Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    records::{
        AUTOSCALE_KIND, AUTOSCALING, BY_WORKLOAD, INSTANCES, InstanceRow, RECONCILE_KIND, Revert,
        RolloutRow, VERSIONS, VersionReason, VersionRow, WORKLOADS, WorkloadRow, version_key,
    },
    spec::{RouteEntry, WorkloadSpec},
};

/// The most volumes that learn of a new `backup` at once. The others do within minutes.
const RESCHEDULED_MAX: usize = 200;

/// How many versions are kept in addition to those that are still in use.
const VERSIONS_MAX: usize = 50;

/// The effect of a call on a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "WorkloadChangeKind")]
pub enum Change {
    /// The workload was created.
    Created,
    /// The workload got a new spec, or is being restarted or removed.
    Updated,
    /// The workload already matched the request, so nothing was written.
    Unchanged,
}

/// Why a workload gets a new version.
#[derive(Clone, Debug)]
pub(crate) enum Cause {
    /// A user changed the spec with the method that the reason names.
    Edit(VersionReason),
    /// A user resumed a halted rollout.
    Retry,
    /// A user rolled back to this version.
    Rollback(u64),
    /// A halted rollout is reverted.
    Revert(Revert),
}

impl Cause {
    fn reason(&self) -> VersionReason {
        match self {
            Self::Edit(reason) => *reason,
            Self::Retry => VersionReason::Resume,
            Self::Rollback(to) => VersionReason::Rollback { to: *to },
            Self::Revert(revert) => VersionReason::AutoRevert { to: revert.to },
        }
    }
}

/// One version, if it is still kept.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn get(view: &View, workload: &WorkloadId, version: u64) -> Result<Option<VersionRow>> {
    Ok(VERSIONS.get(view, &version_key(workload, version))?.map(|row| row.value))
}

/// The version whose routes lead to the instances of `version`: the last one that runs the same process.
pub(crate) fn routes_source(
    view: &View,
    workload: &WorkloadRow,
    version: u64,
) -> Result<(u64, WorkloadSpec)> {
    let newest = workload.template_version;
    let own = if version < newest { get(view, &workload.id, version)? } else { None };
    let Some(own) = own.filter(|own| !own.spec.same_but_for_size(&workload.spec)) else {
        return Ok((newest, workload.spec.clone()));
    };

    let (mut source, mut spec) = (version, own.spec);
    for later in (version + 1..newest).rev() {
        let found = get(view, &workload.id, later)?;
        if let Some(found) = found.filter(|found| found.spec.same_but_for_size(&spec)) {
            source = later;
            spec = found.spec;
            break;
        }
    }

    // Without instances it gives up a TCP port that the newest publishes itself, or no ingress node could run that.
    let is_published = |route: &RouteEntry| {
        route.tcp.is_some() && workload.spec.ports.iter().any(|port| port.port == route.tcp)
    };
    if spec.routes.iter().any(is_published) && !runs_up_to(view, &workload.id, source)? {
        spec.routes.retain(|route| !is_published(route));
    }
    Ok((source, spec))
}

/// Whether a node has an instance of this version or an earlier one.
fn runs_up_to(view: &View, workload: &WorkloadId, version: u64) -> Result<bool> {
    for found in INSTANCES.by_index_behind(view, BY_WORKLOAD, workload.as_str(), "") {
        let row = found?.1.value;
        if row.version <= version && row.state.is_assigned() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The longest that an instance of `version` waits for its stop signal. It drains also if only its own version has routes.
pub(crate) fn stop_delay_ms(view: &View, workload: &WorkloadRow, version: u64) -> Result<u64> {
    let newest_ms = workload.spec.stop_delay_ms();
    if version >= workload.template_version || !workload.spec.routes.is_empty() {
        return Ok(newest_ms);
    }
    let (_, own) = routes_source(view, workload, version)?;
    Ok(if own.routes.is_empty() { newest_ms } else { newest_ms.max(own.stop_delay_ms()) })
}

/// All versions that are kept, oldest first.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn all(view: &View, workload: &WorkloadId) -> Result<Vec<(u64, VersionRow)>> {
    let prefix = format!("{workload}/");
    let mut found = Vec::new();
    for row in VERSIONS.behind(view, &prefix) {
        let (key, row) = row?;
        let Some(number) = key.strip_prefix(&prefix) else { break };
        found.push((number.parse().map_err(Error::internal)?, row.value));
    }
    Ok(found)
}

/// The rollout of a workload's current template, complete or not. A first deployment has none.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn rollout(view: &View, workload: &WorkloadRow) -> Result<Option<RolloutRow>> {
    /// A [`VersionRow`] without its spec, which costs most of the time to decode.
    #[derive(Serialize, Deserialize)]
    struct RolloutOnly {
        rollout: Option<RolloutRow>,
    }
    const ROLLOUTS: Table<String, RolloutOnly> = Table::new(VERSIONS.name(), &[]);

    let key = version_key(&workload.id, workload.template_version);
    Ok(ROLLOUTS.get(view, &key)?.and_then(|row| row.value.rollout))
}

/// As [`rollout`], as part of the transaction's read set.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn rollout_in(tx: &mut Tx, workload: &WorkloadRow) -> Result<Option<RolloutRow>> {
    let key = version_key(&workload.id, workload.template_version);
    Ok(tx.get(&VERSIONS, &key)?.and_then(|row| row.rollout))
}

/// Stores the state of the current rollout, publishes `event`, and wakes the reconciler.
///
/// # Errors
/// A record cannot be read or written.
pub(crate) fn save_rollout(
    tx: &mut Tx,
    workload: &WorkloadRow,
    rollout: &RolloutRow,
    event: Option<&str>,
) -> Result<()> {
    let key = version_key(&workload.id, workload.template_version);
    let version = tx.get(&VERSIONS, &key)?;
    let version = version.ok_or_else(|| Error::not_found("workload version", &key))?;
    tx.put(&VERSIONS, &key, &VersionRow { rollout: Some(rollout.clone()), ..version })?;
    tx.enqueue(RECONCILE_KIND, workload.id.as_str())?;

    if let Some(kind) = event {
        let data = json!({
            "workload": workload.id, "name": workload.spec.name, "version": workload.template_version,
            "message": rollout.halt.as_ref().map_or("", |halt| &halt.reason),
        });
        publish(tx, kind, workload, workload.template_version, data);
    }
    Ok(())
}

/// Keeps the update of a workload from going back to an earlier spec, which belongs to other data.
pub(crate) fn forget_fallback(tx: &mut Tx, workload: &WorkloadRow) -> Result<()> {
    let Some(rollout) = rollout_in(tx, workload)?.filter(|rollout| !rollout.complete) else {
        return Ok(());
    };
    let rollout =
        RolloutRow { fallback: None, goes_back: false, paused: false, promoted: true, ..rollout };
    save_rollout(tx, workload, &rollout, None)
}

/// Writes a workload and wakes its reconciler.
pub(crate) fn store(
    tx: &mut Tx,
    row: &WorkloadRow,
    change: Change,
    (reason, by): (&str, &str),
    changed: &[String],
) -> Result<()> {
    tx.put(&WORKLOADS, &row.id.key(), row)?;
    tx.enqueue(RECONCILE_KIND, row.id.as_str())?;
    if row.spec.autoscale.is_some() && !row.removing {
        tx.enqueue(AUTOSCALE_KIND, &row.spec.pool)?;
    } else if AUTOSCALING.get(tx.view(), &row.id.key())?.is_some() {
        tx.delete(&AUTOSCALING, &row.id.key())?;
    }

    let data = json!({
        "workload": row.id, "name": row.spec.name, "version": row.version, "change": change,
        "reason": reason, "count": row.spec.count, "wanted": row.spec.wanted, "by": by,
        "changed": changed, "image": row.spec.task.image,
    });
    publish(tx, "workload.applied", row, row.version, data);
    Ok(())
}

/// Publishes an event about a version. In an app, it names the version's deploy too.
fn publish(tx: &mut Tx, kind: &str, row: &WorkloadRow, version: u64, mut data: Value) {
    if let Some(app) = &row.spec.app {
        data["app"] = json!(app.name);
        data["deploy"] = json!(row.origins.of(version).deploy);
    }
    tx.publish(kind, &row.spec.tenant, format!("workload/{}", row.id), &data);
}

/// The names of the fields that differ, such as `task.env`. Their values may be confidential.
fn changed_fields(before: &WorkloadSpec, after: &WorkloadSpec) -> Vec<String> {
    let name = |pointer: &str| {
        let depth = if pointer.starts_with("/task/") { 2 } else { 1 };
        pointer.split('/').skip(1).take(depth).collect::<Vec<_>>().join(".")
    };
    let all = differences(&json!(before), &json!(after));
    let mut names: Vec<String> = all.iter().map(|difference| name(&difference.pointer)).collect();
    names.dedup();
    names
}

/// Stores the first version of a new workload.
///
/// # Errors
/// A record cannot be written.
pub(crate) fn first(tx: &mut Tx, workload: &WorkloadRow, by: &str) -> Result<()> {
    put(tx, workload, VersionReason::Apply, by, None, String::new())?;
    store(tx, workload, Change::Created, ("apply", by), &[])
}

/// Stores `spec` as the next version, and starts a rollout if instances have to change. Returns the new workload and the
/// rollout of its template.
///
/// # Errors
/// A record cannot be read or written.
pub(crate) fn advance(
    tx: &mut Tx,
    before: &WorkloadRow,
    rows: &[InstanceRow],
    spec: WorkloadSpec,
    (cause, by): (Cause, &str),
) -> Result<(WorkloadRow, Option<RolloutRow>)> {
    let version = before.version + 1;
    let keeps_template = before.spec.same_template(&spec) && !matches!(cause, Cause::Retry);
    let mut origins = before.origins.clone();
    if let Cause::Rollback(to) | Cause::Revert(Revert { to, .. }) = &cause {
        origins.set(version, before.origins.of(*to));
    }
    let after = WorkloadRow {
        origins,
        version,
        template_version: if keeps_template { before.template_version } else { version },
        updated_at_ms: tx.view().clock().wall_ms,
        nodes: if spec.is_per_node() { before.nodes } else { None },
        spec,
        ..before.clone()
    };

    if before.spec.backup != after.spec.backup {
        for id in rows.iter().flat_map(|row| row.volumes.values()).take(RESCHEDULED_MAX) {
            tx.enqueue(palisade_instances::upkeep::UPKEEP_KIND, id)?;
        }
    }
    // It changes the restart policy of the instances that stay.
    if before.spec.failover != after.spec.failover {
        for node in rows.iter().filter_map(|row| row.node()) {
            node_spec::invalidate(tx, node)?;
        }
    }
    // The ports of the instances that stay follow the routes, and so do the nodes' lists of who may connect.
    if before.spec.ports_to_close() != after.spec.ports_to_close() {
        for node in rows.iter().filter_map(|row| row.node()) {
            node_spec::invalidate(tx, node)?;
            tx.enqueue(crate::records::NODES_KIND, node.as_str())?;
        }
    }

    let reason = cause.reason();
    let digest = inherited_digest(tx, before, &after.spec, &cause)?;
    let previous = rollout_in(tx, before)?;
    let rollout = if keeps_template {
        previous
    } else {
        start(tx.view(), (before, previous), rows, &after.spec, cause)?
    };

    let started = if keeps_template { None } else { rollout.clone() };
    put(tx, &after, reason, by, started, digest)?;
    let changed = changed_fields(&before.spec, &after.spec);
    store(tx, &after, Change::Updated, (&reason.to_string(), by), &changed)?;
    trim(tx, &after, rollout.as_ref().and_then(|rollout| rollout.fallback), rows)?;
    Ok((after, rollout))
}

/// The digest of a new version: that of the version which it restores, or of the previous one if its instances stay.
fn inherited_digest(
    tx: &mut Tx,
    before: &WorkloadRow,
    spec: &WorkloadSpec,
    cause: &Cause,
) -> Result<String> {
    if spec.task.image.is_none() {
        return Ok(String::new());
    }
    let source = match cause {
        _ if before.spec.same_but_for_size(spec) => before.version,
        Cause::Rollback(version) => *version,
        Cause::Revert(revert) => revert.to,
        Cause::Edit(_) | Cause::Retry => return Ok(String::new()),
    };
    let source = tx.get(&VERSIONS, &version_key(&before.id, source))?;
    Ok(source.map(|version| version.image_digest).unwrap_or_default())
}

/// The rollout that a change of the template starts. None if no instance can need replacing.
fn start(
    view: &View,
    (before, previous): (&WorkloadRow, Option<RolloutRow>),
    rows: &[InstanceRow],
    spec: &WorkloadSpec,
    cause: Cause,
) -> Result<Option<RolloutRow>> {
    let same_process = before.spec.same_process(spec);
    let serving = rows.iter().any(|row| row.is_ready());
    // An instance that has finished on trial is the failure of an open rollout.
    let has_finished = !rows.is_empty()
        && rows.iter().all(|row| row.has_ended(&before.spec) && row.trial.is_none());
    let goes_back = !has_finished
        && previous.as_ref().is_none_or(|rollout| rollout.complete || rollout.goes_back);

    let fallback = match previous {
        Some(open) if !open.complete => match cause {
            Cause::Retry => {
                return Ok(Some(RolloutRow {
                    paused: false,
                    halt: None,
                    lacks_capacity: false,
                    deploy: None,
                    ..open
                }));
            }
            // A new label must not lift a halt or a pause.
            Cause::Edit(_) if same_process => return Ok(Some(open)),
            _ => open.fallback,
        },
        _ if same_process && before.spec.same_placement(spec) => return Ok(None),
        Some(_) => Some(before.version),
        // No rollout has tested this version. It is good unless it is seen not to work.
        None => (serving || !before.is_up()).then_some(before.version),
    };

    let good = match fallback {
        Some(version) => get(view, &before.id, version)?,
        None => None,
    };
    // A return to what ran before needs no canaries.
    let is_untried =
        matches!(cause, Cause::Edit(_)) && !good.is_some_and(|good| good.spec.same_process(spec));
    Ok(Some(RolloutRow {
        fallback,
        goes_back: goes_back && fallback.is_some(),
        surges: serving && !rows.iter().any(|row| row.keeps_image_data(spec)),
        promoted: !(is_untried && serving && spec.canaries() > 0),
        revert: if let Cause::Revert(revert) = cause { Some(revert) } else { None },
        ..RolloutRow::default()
    }))
}

fn put(
    tx: &mut Tx,
    workload: &WorkloadRow,
    reason: VersionReason,
    by: &str,
    rollout: Option<RolloutRow>,
    image_digest: String,
) -> Result<()> {
    let chosen =
        workload.spec.app.as_ref().map(|app| &app.digest).filter(|digest| !digest.is_empty());
    let version = VersionRow {
        image_digest: chosen.cloned().unwrap_or(image_digest),
        spec: workload.spec.clone(),
        reason_text: reason.to_string(),
        reason_code: Some(reason),
        by: by.to_owned(),
        at_ms: workload.updated_at_ms,
        rollout,
    };
    Ok(tx.put(&VERSIONS, &version_key(&workload.id, workload.version), &version)?)
}

/// Deletes the oldest versions, except those that an instance or the rollout needs.
fn trim(
    tx: &mut Tx,
    workload: &WorkloadRow,
    fallback: Option<u64>,
    rows: &[InstanceRow],
) -> Result<()> {
    let kept = tx.scan(&VERSIONS, format!("{}/", workload.id).as_bytes())?;
    let extra = kept.len().saturating_sub(VERSIONS_MAX);
    for (key, _) in kept.iter().take(extra) {
        let used = rows.iter().map(|row| row.version);
        let mut used = used.chain(fallback).chain([workload.template_version]);
        if !used.any(|version| version_key(&workload.id, version) == *key) {
            tx.delete(&VERSIONS, key)?;
        }
    }
    Ok(())
}
