//! Takes processes to their nodes, and takes in what becomes of them there.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Error, NodeId, ReconcileContext, Reconciler, Result, Run, SecretRef, ShardBy,
    instance_options::Task,
    node::{Exit, InstancePhase, NodeStatus, RestartMode, Wanted},
    node_spec::{self, NodeSpecPart},
    ports::Allocation,
    secrets::SecretUsers,
};
use palisade_instances::{Absence, NodeSpecs, Report, Seen, gate, volumes};
use palisade_node_config::{container::ENGINE_UNAVAILABLE, instance::TASK_LABEL};
use palisade_runner::{LAST_ATTEMPT_LABEL, SYNC_FAILED};
use palisade_state::{Tx, View};

use super::{
    ACTIVE, BY_SECRET, KEPT, PLACING, PROCESSES, Patience, Phase, Process, runner::Runner,
    silence::lose,
};
use crate::{records::CANCELS, step::shortened};

/// Takes in the places that the placer has found. Its keys are job ids.
pub(crate) const PLACE_KIND: &str = palisade_capacity::service::TASK_WAKE;
/// Its keys are node ids.
pub(crate) const NODES_KIND: &str = "jobs.nodes";
/// How often a node with active processes is checked for its loss.
pub(crate) const CHECK_MS: u64 = 5000;

/// How many finished processes stay on a node. Their files count against no budget until they are removed.
const FINISHED_KEPT: usize = 32;
/// The most processes that one transaction changes.
const BATCH_MAX: usize = 200;
/// The most bytes of processes that one transaction writes, about.
const BATCH_BYTES_MAX: usize = 400 * 1024;

/// The codes with which a program that has run can end without an exit status.
const MAY_FOLLOW_START: [&str; 5] =
    ["CUT_OFF", "EXIT_UNKNOWN", "START_FAILED", ENGINE_UNAVAILABLE, SYNC_FAILED];

pub(crate) fn place(cx: &Context, tx: &mut Tx, job: &str) -> Result<()> {
    let (view, mut changed, mut bytes) = (tx.view().clone(), 0, 0);
    let (specs, nodes) = (NodeSpecs::new(&view), cx.ports.nodes.get()?);
    for found in PROCESSES.by_index_behind(&view, PLACING, job, "") {
        let (key, mut row) = found.map(|(key, row)| (key, row.value))?;
        match cx.ports.capacity.get()?.allocation(&view, &row.spec.id)? {
            Some(Allocation::Placed { .. }) if !row.charge_late(cx, tx)? => {
                row.interrupt(cx, tx, "its tenant is at its quota")?;
            }
            Some(placed @ Allocation::Placed { .. }) => {
                let name_of =
                    |id: &NodeId| Ok(nodes.find(&view, id.as_str())?.map(|node| node.name));
                let Some(place) = palisade_instances::place(&view, &specs, placed, name_of)? else {
                    continue;
                };
                (row.spec.resources, row.spec.fence) = (place.limits.clone(), place.fence);
                row.spec.ports.clone_from(&place.ports);
                row.change(cx, tx, |instance| instance.assign(place))?;
            }
            // Only the first reason is kept: its figures change with every placement.
            Some(Allocation::Pending { .. }) if row.message.is_empty() => {
                let Some(reason) = why_unplaced(cx, &view, &row)? else { continue };
                row.message = reason;
            }
            _ => continue,
        }
        row.save(tx)?;
        changed += 1;
        bytes += view.row(PROCESSES.name(), key.as_bytes()).map_or(0, |row| row.value().len());
        if changed == BATCH_MAX || bytes > BATCH_BYTES_MAX {
            return Ok(tx.enqueue(PLACE_KIND, job)?);
        }
    }
    Ok(())
}

/// Why the placer has given a process no node; nothing if it has not tried yet.
pub(super) fn why_unplaced(cx: &Context, view: &View, row: &Process) -> Result<Option<String>> {
    let allocation = cx.ports.capacity.get()?.allocation(view, &row.spec.id)?;
    let Some(Allocation::Pending { misfits }) = allocation else { return Ok(None) };
    let misfits = volumes::explain(&volumes::of(view, &row.instance())?, misfits);
    Ok(misfits.first().map(|first| {
        let node = if first.node == "*" { String::new() } else { format!("{}: ", first.node) };
        shortened(&format!("no node has capacity: {node}{}", first.reason))
    }))
}

pub(crate) fn contribution(cx: &Context, view: &View, node: &NodeId) -> Result<NodeSpecPart> {
    let mut part = NodeSpecPart::default();
    for index in [ACTIVE, KEPT] {
        for (_, row) in PROCESSES.by_index(view, index, node.as_str())? {
            let Process { mut spec, mut options, needs, step, is_allocated, runner, .. } =
                row.value;
            // `SWEEP-1`
            if runner.as_ref().is_some_and(Runner::is_new) && spec.wanted == Wanted::Up {
                continue;
            }
            if let Some(runner) = runner.filter(|_| index == ACTIVE) {
                runner.add_grant(&mut spec);
            }
            // After a cluster restore, a node must not start a task again before its aborted job has stopped it.
            if is_allocated
                && spec.wanted == Wanted::Up
                && CANCELS.get(view, &step.job)?.is_some_and(|cancel| cancel.value.skips_cleanup)
            {
                spec.wanted = Wanted::Offline;
            }
            spec.labels.insert(TASK_LABEL.to_owned(), "true".to_owned());
            if spec.wanted == Wanted::Up {
                if needs.patience == Patience::Longest {
                    spec.labels.insert(LAST_ATTEMPT_LABEL.to_owned(), "true".to_owned());
                }
                options.mounts.extend(needs.into_mounts());
                volumes::mark_used(view, &mut options.mounts)?;
                volumes::mark_pools(view, &mut spec, &mut options)?;
                gate::hold(view, &mut spec, &options.mounts)?;
            }
            for one in spec.secret_env.values_mut() {
                let secret = SecretRef { secret: one.secret.clone() };
                let facts = cx.ports.secrets.get()?.facts(view, &one.tenant, &secret)?;
                (one.version, one.revision) =
                    facts.map_or((0, 0), |facts| (facts.version, facts.revision));
            }
            if options != Task::default() {
                part.instance_options.insert(spec.id.clone(), options);
            }
            part.instances.insert(spec.id.clone(), spec);
        }
    }
    Ok(part)
}

pub(crate) fn secret_users(tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
    let mut users = SecretUsers::default();
    for (_, row) in tx.by_index(&PROCESSES, BY_SECRET, &format!("{tenant}/{}", secret.secret))? {
        users.by.insert(format!("job/{}", row.step.job));
        users.nodes.extend(row.node);
    }
    Ok(users)
}

/// Takes in an agent's report. One that says nothing new leaves the transaction empty.
pub(crate) fn take_in(cx: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let active = PROCESSES.by_index(tx.view(), ACTIVE, node.as_str())?;
    if active.is_empty() {
        return Ok(());
    }
    let report = Report::new(tx.view(), status);
    let (mut changed, mut bytes) = (0, 0);
    for (key, before) in active {
        let Some(seen) = report.seen(&before.value.spec.id) else { continue };
        let mut row = before.value.clone();
        let tasks = status.task_reports.get(&row.spec.id).map_or(&[][..], Vec::as_slice);
        take_in_tasks(&mut row, tasks)?;
        observe(cx, tx, &mut row, &seen)?;
        if row == before.value {
            continue;
        }
        row.image_digest = shortened(&seen.image_digest);
        row.save(tx)?;
        changed += 1;
        bytes += tasks.len();
        bytes += tx.view().row(PROCESSES.name(), key.as_bytes()).map_or(0, |row| row.value().len());
        if changed == BATCH_MAX || bytes > BATCH_BYTES_MAX {
            // The rest is in the next report, which an ended process causes at the latest.
            break;
        }
    }
    Ok(())
}

fn take_in_tasks(row: &mut Process, json: &[u8]) -> Result<()> {
    if json.is_empty() {
        return Ok(());
    }
    let mut report: palisade_runner::Report =
        serde_json::from_slice(json).map_err(Error::internal)?;
    row.output = report.output;
    if let Some(runner) = &mut row.runner {
        report.ends.retain(|end| runner.grant.awaits(end));
        runner.ends = report.ends;
    }
    Ok(())
}

fn observe(cx: &Context, tx: &mut Tx, row: &mut Process, seen: &Seen) -> Result<()> {
    let (is_stopping, exit) = (row.phase == Phase::Stopping, seen.last_exit.as_ref());
    row.has_log |= seen.pid > 0 || exit.is_some();
    row.change(cx, tx, |instance| _ = instance.observe(seen.clone()))?;
    let failure = || format!("{} ({})", seen.message, seen.code);
    let why = match seen.phase {
        InstancePhase::Exited => String::new(),
        InstancePhase::Stopped if is_stopping => row.message.clone(),
        _ if seen.has_ended(RestartMode::Never) && is_stopping => row.message.clone(),
        _ if seen.has_ended(RestartMode::Never) => {
            row.failure_code.clone_from(&seen.code);
            failure()
        }
        _ if is_stopping => return Ok(()),
        // The agent would try the start again, so the attempt is over only when it has heard that it must not.
        InstancePhase::Failed
            if !["SECRET_AWAITED", "VOLUME_IN_USE"].contains(&seen.code.as_str()) =>
        {
            row.failure_code.clone_from(&seen.code);
            return row.switch_off(cx, tx, &failure(), false);
        }
        _ => {
            row.message = if seen.pid > 0 { String::new() } else { shortened(&seen.message) };
            return Ok(());
        }
    };
    let code = exit.map(|exit| if exit.signal > 0 { 128 + exit.signal } else { exit.code });
    row.exit_code = code.filter(|code| *code >= 0);
    row.has_not_started = has_not_started(row, exit);
    row.switch_off(cx, tx, &why, true)
}

/// Whether a failure is that of a node which could not start the program. In doubt, the program has run.
fn has_not_started(row: &Process, exit: Option<&Exit>) -> bool {
    let failure_code = row.failure_code.as_str();
    match exit {
        // Another node would wait for the same client.
        _ if failure_code.is_empty() || failure_code == "CLIENT_MISSING" => false,
        // An engine that is down reports no exit of a container that has run.
        None => !row.has_log,
        Some(exit) => {
            exit.code < 0 && exit.signal == 0 && !MAY_FOLLOW_START.contains(&failure_code)
        }
    }
}

/// Ends the processes of a lost node, and drops the oldest logs of a node that has too many.
pub(crate) struct NodeWatch;

impl Reconciler for NodeWatch {
    fn name(&self) -> &'static str {
        NODES_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let is_needed = {
                let view = cx.view();
                let has = |index, count| {
                    PROCESSES.by_index_behind(&view, index, key, "").nth(count).is_some()
                };
                has(ACTIVE, 0) || has(KEPT, FINISHED_KEPT)
            };
            if !is_needed {
                return Ok(Run::Done);
            }
            cx.go_on(CHECK_MS, |tx| check(&cx.context, tx, key)).await?;
            Ok(Run::After(Duration::from_millis(CHECK_MS)))
        })
    }
}

fn check(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let view = tx.view().clone();
    let nodes = cx.ports.nodes.get()?;
    let node = nodes.find_in(tx, key)?;
    let is_given_up = match &node {
        Some(node) => nodes.is_given_up(&view, node)?,
        None => false,
    };
    if let Some(absence) = Absence::of(node.as_ref())
        && (absence.is_removed || is_given_up)
    {
        let mut changed = 0;
        for (_, before) in PROCESSES.by_index(&view, ACTIVE, key)? {
            let mut row = before.value.clone();
            lose(cx, tx, &mut row, absence)?;
            if row != before.value {
                row.save(tx)?;
                changed += 1;
            }
            if changed == BATCH_MAX {
                break;
            }
        }
    }
    if let Some(node) = &node {
        super::engine::check(cx, tx, node)?;
    }
    let mut kept = PROCESSES.by_index(&view, KEPT, key)?;
    kept.sort_by_key(|(_, row)| row.stamp.modified_rev);
    let surplus = kept.len().saturating_sub(FINISHED_KEPT);
    // Each kept process adds to the cost of every spec and report of its node, so a backlog must not wait for the next check.
    if surplus > BATCH_MAX {
        tx.enqueue(NODES_KIND, key)?;
    }
    for (id, row) in kept.into_iter().take(surplus.min(BATCH_MAX)) {
        row.value.node.as_ref().map_or(Ok(()), |node| node_spec::invalidate(tx, node))?;
        tx.put(&PROCESSES, &id, &Process { forgotten: true, ..row.value })?;
    }
    Ok(())
}
