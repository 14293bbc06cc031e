//! The reconciler of workloads: it reads a workload, has the [planner](crate::plan) decide, and writes the plan.

mod digest;
pub(crate) mod nodes;
mod placed;
pub(crate) mod report;
mod revert;

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use palisade_capacity::realloc;
use palisade_capacity::service::Pools;
use palisade_contract::{
    Code, Context, Error, InstanceId, NodeId, ReconcileContext, Reconciler, Result, ShardBy,
    WorkloadId,
    cause::Cause,
    module::Run,
    node::Wanted,
    node_spec,
    tenants::{Amounts, Charging},
};
use palisade_instances::{
    upkeep::{UPKEEP_KIND, VolumeJobs},
    volumes::{self, VOLUMES},
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::Jobs;
use palisade_state::{Tx, View, packed};
use serde_json::json;

use crate::{
    cache::Cache,
    discovery, failover,
    ops::templates::Chain,
    outage, places,
    plan::{
        Action, BATCH_MAX, Input, Job, ReconcilePlan,
        demand::{demand, rules},
        plan,
    },
    records::{
        ANNOUNCED, Announced, INSTANCES, NODES_KIND, PLACES, Phase, RECONCILE_KIND, Rows,
        TIMER_KIND, VACANCIES, VERSIONS, WORKLOADS, WorkloadRow,
    },
    snapshot::Snapshot,
    status, store, versions,
};

/// The author of the versions that `update.autoRevert` creates.
const CONTROL_PLANE: &str = "(control plane)";
/// So many changed instances usually fit in one transaction if their rows are packed. Each transaction costs every node
/// that it concerns a merge and a report.
const PACKED_BATCH_MAX: usize = 600;
/// The most vacancies of a removed workload that one transaction deletes.
const SWEEP_MAX: usize = 200;
/// How soon a volume that was attached gets its size and its schedule.
const UPKEEP_AFTER_MS: u64 = 10_000;

/// Converges workloads; its keys are their ids.
#[derive(Debug, Default)]
pub(crate) struct Reconcile;

impl Reconciler for Reconcile {
    fn name(&self) -> &'static str {
        RECONCILE_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let mut ids: BTreeSet<String> =
            WORKLOADS.all(view)?.into_iter().map(|(id, _)| id).collect();
        // A deploy may keep the places of a workload that is gone.
        let kept = PLACES.all(view)?;
        ids.extend(kept.iter().filter_map(|(key, _)| Some(key.split_once('/')?.0.to_owned())));
        Ok(ids.into_iter().collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        converge(cx, &mut trial, key, BATCH_MAX)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let is_packed = cx.view().format() >= packed::FORMAT;
            let mut most = if is_packed { PACKED_BATCH_MAX } else { BATCH_MAX };
            // After a conflict or a transaction that was too large, the batch is small.
            let mut build = |tx: &mut Tx| {
                converge(&cx.context, tx, key, std::mem::replace(&mut most, BATCH_MAX))
            };
            match cx.finish(&mut build).await {
                Err(error) if error.code == Code::TooLarge => cx.finish(&mut build).await,
                finished => finished,
            }?;
            Ok(Run::Done)
        })
    }
}

/// Wakes the reconciler of a workload or a node when a time has come.
#[derive(Debug, Default)]
pub(crate) struct Timer;

impl Reconciler for Timer {
    fn name(&self) -> &'static str {
        TIMER_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let kind = if NodeId::parse(key).is_some() { NODES_KIND } else { RECONCILE_KIND };
            cx.finish(|tx| Ok(tx.enqueue(kind, key)?)).await?;
            Ok(Run::Done)
        })
    }
}

/// Instances are read from the view. Those that are written join the transaction's read set then.
fn converge(cx: &Context, tx: &mut Tx, key: &str, batch_max: usize) -> Result<()> {
    let Some(id) = WorkloadId::parse(key) else { return Ok(()) };
    let kept = places::end_transfers(cx, tx, &id)?;
    let Some(workload) = tx.get(&WORKLOADS, &key.to_owned())? else { return Ok(()) };
    // The planner reads the view, which does not have these changes yet.
    if crate::written_files::follow(cx, tx, &workload)? {
        return Ok(tx.enqueue(RECONCILE_KIND, key)?);
    }
    let cluster = Snapshot::new(cx, tx.view());
    let (view, prefix) = (&cluster.view, format!("{key}/"));
    let rows = Cache::of(cx).of_workload(view, &workload.id)?;
    let clock = view.clock();
    let stored = VACANCIES.with_prefix(view, prefix.as_bytes())?.into_iter();
    let by_id = |(key, row): (String, palisade_state::Versioned<_>)| {
        Some((InstanceId::parse(key.strip_prefix(&prefix)?)?, row.value))
    };
    let vacancies: std::collections::BTreeMap<_, _> = stored.filter_map(by_id).collect();

    let input = Input {
        rollout: versions::rollout_in(tx, &workload)?,
        workload,
        rows: rows.clone(),
        vacancies: vacancies.clone(),
        places: kept.clone(),
        now_ms: clock.now_ms,
        wall_ms: clock.wall_ms,
        batch_max,
    };
    let mut plan = plan(&cluster, input)?;

    for action in std::mem::take(&mut plan.actions) {
        act(cx, tx, &mut plan, action)?;
    }
    places::write(cx, tx, &id, (&kept, &plan.places))?;
    write_instances(cx, tx, &rows, &plan)?;
    if plan.workload.removing && plan.rows.is_empty() && plan.places.is_empty() {
        return forget(cx, tx, &plan.workload);
    }

    for id in vacancies.keys().filter(|id| !plan.vacancies.contains_key(*id)) {
        tx.delete(&VACANCIES, &format!("{prefix}{id}"))?;
    }
    for (id, vacancy) in plan.vacancies.iter().filter(|(id, new)| vacancies.get(*id) != Some(new)) {
        tx.put(&VACANCIES, &format!("{prefix}{id}"), vacancy)?;
    }

    if let Some(amounts) = plan.charge.clone() {
        charge(cx, tx, &plan.workload, amounts)?;
    }
    announce(&cluster, tx, &plan, &rows)?;
    if !plan.workload.removing && plan.rollout.as_ref().is_none_or(|rollout| rollout.complete) {
        crate::conversion::tend(cx, tx, &plan.workload)?;
        failover::images::tend(cx, tx, &plan.workload, &plan.rows)?;
    }

    if plan.again {
        tx.enqueue(RECONCILE_KIND, key)?;
    }
    if let Some(ms) = plan.timer_ms {
        tx.enqueue_after(TIMER_KIND, key, ms)?;
    }
    Ok(())
}

fn act(cx: &Context, tx: &mut Tx, plan: &mut ReconcilePlan, action: Action) -> Result<()> {
    let pools = || cx.service::<dyn Pools>();
    match action {
        Action::Request(mut request, names) => {
            let Some(row) = plan.rows.get_mut(&request.id) else { return Ok(()) };
            let ids = volumes::attach(cx, tx, &row.name, names.iter(), &mut request)?;
            volumes::choose_storage(tx, ids.values(), plan.workload.spec.storage(), &mut request)?;
            if cx.optional_service::<dyn VolumeJobs>().is_some() {
                for id in ids.values() {
                    tx.enqueue_after(UPKEEP_KIND, id, UPKEEP_AFTER_MS)?;
                }
            }
            row.instance.set_volumes(ids);
            crate::image_volumes::note_holder(tx, row)?;
            cx.ports.capacity.get()?.demand(tx, &request)?;
        }
        Action::Reserve(extra) if plan.places.contains_key(&extra.id) => {
            cx.ports.capacity.get()?.demand(tx, &extra)?;
        }
        // The same plan has found that no successor needs it.
        Action::Reserve(_) => {}
        Action::Inherit(heir, ids) => {
            let ids: Vec<String> = ids.iter().map(InstanceId::key).collect();
            pools()?.amend(tx, &heir, &|rules| rules.inherits.clone_from(&ids))?;
        }
        Action::Adopt(id) => {
            let rules = rules(&plan.workload);
            pools()?.amend(tx, &id, &|old| old.clone_from(&rules))?;
        }
        Action::EndMove(id, placement) => {
            pools()?.set_nodes(tx, &id, &placement.includes, &placement.excludes)?;
        }
        Action::Resize(id) => {
            let limits = pools()?.resize(tx, &demand(&plan.workload, id.clone(), false))?;
            let limits =
                limits.ok_or_else(|| Error::internal(format!("{id} cannot be resized")))?;
            if let Some(row) = plan.rows.get_mut(&id) {
                if row.is_ready() && row.place.as_ref().is_some_and(|place| place.limits != limits)
                {
                    row.instance.await_resize();
                }
                row.instance.resize(limits);
            }
        }
        Action::Reallocate(id) => realloc::request(tx, &demand(&plan.workload, id, false))?,
        Action::ReleaseReallocation(id) => realloc::release(tx, plan.workload.id.as_str(), &id)?,
        Action::Prioritise(id) => {
            pools()?.amend(tx, &id, &|rules| rules.priority = plan.workload.spec.priority)?;
        }
        Action::Submit(id, job) => submit(cx, tx, plan, &id, job)?,
        Action::MoveVolume(id, to) => move_volume(cx, tx, &id, to, plan.workload.template_version)?,
        Action::SaveRollout(rollout, event) => {
            versions::save_rollout(tx, &plan.workload, &rollout, event)?;
        }
        Action::Revert(spec, revert) => revert::carry_out(cx, tx, plan, *spec, revert)?,
        Action::Evicted(id, reason) => {
            let Some(row) = plan.rows.get(&id) else { return Ok(()) };
            let mut seen = row.seen.clone();
            seen.message = reason;
            store::publish(tx, "instance.evicted", row, &seen);
        }
        Action::RelyOn(id) => {
            // Through the transaction, so that the node is neither lost nor back unnoticed.
            let node = cx.ports.nodes.get()?.find_in(tx, id.as_str())?;
            if node.is_none_or(|node| !node.applies_its_spec()) {
                tx.enqueue(NODES_KIND, id.as_str())?;
            }
        }
        Action::WatchOutage(pool) => outage::watch(tx, &pool)?,
    }
    Ok(())
}

/// The planner sees a move that was started for its version, and has no job, as failed.
fn move_volume(
    cx: &Context,
    tx: &mut Tx,
    id: &String,
    to: Option<NodeId>,
    version: u64,
) -> Result<()> {
    let Some(before) = tx.get(&VOLUMES, id)? else { return Ok(()) };
    let cx = &cx.caused_by(Cause::controller("an update needs it moved"));
    let jobs = cx.service::<dyn VolumeJobs>()?;
    let started = to.as_ref().map(|to| tx.attempt(|tx| jobs.start_move(cx, tx, &before, to)));

    let Some(mut volume) = tx.get(&VOLUMES, id)? else { return Ok(()) };
    match started {
        // A job works on another volume of its group.
        Some(Err(error)) if error.code == Code::Conflict => return Ok(()),
        Some(Err(error)) => volume.upkeep.failure = error.detail,
        _ => {}
    }
    volume.upkeep.moved_for = to.map(|_| version);
    Ok(tx.put(&VOLUMES, id, &volume)?)
}

fn submit(
    cx: &Context,
    tx: &mut Tx,
    plan: &mut ReconcilePlan,
    id: &InstanceId,
    job: Job,
) -> Result<()> {
    let Some(row) = plan.rows.get(id) else { return Ok(()) };
    let chain = Chain::new(tx.view(), row, &plan.workload, None)?;
    let version = plan.workload.version;
    let mut request = match job {
        Job::Reconcile => chain.reconcile().job("reconcile"),
        Job::Spawn => chain.spawn().job("spawn"),
        Job::Update => chain.update(version).job("update"),
        Job::Pull => chain.prepare("prepare", version).job("pull"),
    }?;

    let open = plan.rollout.as_ref().filter(|rollout| !rollout.complete);
    request.parent = open.and_then(|rollout| rollout.deploy.clone());
    let cx = &cx.caused_by(Cause::controller(match job {
        Job::Reconcile => "the instance is not in its wanted state".to_owned(),
        Job::Spawn => "a new instance needs its build".to_owned(),
        Job::Update | Job::Pull => format!("{} is rolling out", plan.workload.label(version)),
    }));
    let submitted = cx.service::<Jobs>()?.submit(cx, tx, request)?.id;
    if let Some(own) = plan.rows.get_mut(id).and_then(|row| row.ops.job.as_mut()) {
        own.id = submitted;
    }
    Ok(())
}

fn write_instances(cx: &Context, tx: &mut Tx, before: &Rows, plan: &ReconcilePlan) -> Result<()> {
    for id in &plan.changed {
        match (before.get(id), plan.rows.get(id)) {
            (Some(old), new) if Some(old) != new => {
                store::save(cx, tx, old, new)?;
                if let Some(new) = new {
                    placed::announce(tx, &plan.workload.spec, old, new)?;
                }
            }
            (None, Some(new)) => tx.put(&INSTANCES, &id.key(), new)?,
            _ => {}
        }
    }

    for row in plan.rows.values() {
        store::wake_mover(tx, row)?;
    }
    let changed = plan.changed.iter().filter_map(|id| plan.rows.get(id).or(before.get(id)));
    discovery::converged(cx, tx, &plan.workload, changed)
}

/// The planner has asked the quota before it added anything.
fn charge(cx: &Context, tx: &mut Tx, workload: &WorkloadRow, amounts: Amounts) -> Result<()> {
    cx.ports.charge(tx, &workload.spec.tenant, &workload.subject(), amounts, Charging::Settled)
}

/// Deletes a workload that has no instance left.
fn forget(cx: &Context, tx: &mut Tx, workload: &WorkloadRow) -> Result<()> {
    let (id, prefix) = (workload.id.key(), format!("{}/", workload.id));
    let vacancies = VACANCIES.with_prefix(tx.view(), prefix.as_bytes())?;
    for (key, _) in vacancies.iter().take(SWEEP_MAX) {
        tx.delete(&VACANCIES, key)?;
    }
    if vacancies.len() > SWEEP_MAX {
        return Ok(tx.enqueue(RECONCILE_KIND, &id)?);
    }

    for (key, _) in tx.scan(&VERSIONS, prefix.as_bytes())? {
        tx.delete(&VERSIONS, &key)?;
    }
    tx.delete(&ANNOUNCED, &id)?;
    failover::images::forget(tx, workload)?;
    tx.delete(&crate::records::AUTOSCALING, &id)?;
    tx.delete(&WORKLOADS, &id)?;

    discovery::forgotten(cx, tx, &workload.spec)?;
    publish(tx, workload, "workload.removed", "");
    charge(cx, tx, workload, Amounts::default())
}

fn publish(tx: &mut Tx, workload: &WorkloadRow, kind: &str, message: &str) {
    let data = json!({
        "workload": workload.id, "name": workload.spec.name, "version": workload.version, "message": message,
    });
    tx.publish(kind, &workload.spec.tenant, workload.subject(), &data);
}

/// The latest version of which an instance may have had a node. An instance gets one only by a plan.
fn placed_version(plan: &ReconcilePlan, stored: &Rows, before: Option<Announced>) -> u64 {
    let known = before.map_or(0, |before| before.placed_version.unwrap_or(plan.workload.version));
    // A job may have updated an instance in place that this plan deletes.
    let placed = plan.rows.values().chain(stored.values()).filter(|row| row.place.is_some());
    placed.map(|row| row.version).fold(known, u64::max)
}

/// Publishes the phase if it has changed, and tells the nodes of a start or a stop.
fn announce(cluster: &Snapshot, tx: &mut Tx, plan: &ReconcilePlan, stored: &Rows) -> Result<()> {
    let status = status::of(cluster, &plan.workload, plan.rollout.as_ref(), plan.rows.values())?;
    let phase = status.phase.known().ok_or_else(|| Error::internal("the phase is unknown"))?;
    let id = plan.workload.id.key();
    let is_offline = plan.workload.spec.wanted == Wanted::Offline;
    let before = ANNOUNCED.get(&cluster.view, &id)?.map(|row| row.value);
    let placed_version = Some(placed_version(plan, stored, before));
    let now = Announced { phase, is_offline, placed_version };
    if before != Some(now) {
        tx.put(&ANNOUNCED, &id, &now)?;
    }

    // A start or a stop tells only the nodes that it has read. An instance can get its node before that commits.
    if before.is_some_and(|before| before.is_offline != is_offline) {
        for node in plan.rows.values().filter_map(|row| row.node()) {
            node_spec::invalidate(tx, node)?;
        }
    }

    if before.is_some_and(|before| before.phase == now.phase) {
        return Ok(());
    }
    let kind = match phase {
        Phase::Pending => "workload.pending",
        Phase::Running => "workload.running",
        Phase::Degraded => "workload.degraded",
        Phase::Stopped => "workload.stopped",
        Phase::Progressing | Phase::Removing => return Ok(()),
    };
    publish(tx, &plan.workload, kind, &status::explained(&status));
    Ok(())
}
