//! Backs volumes up: a first pass while they are in use, a consistent last pass, a check, and retention.
//! One pass is enough if it reads a capture, or a snapshot of the file systems of volumes that fail over.
//!
//! # Invariants
//! - `VOL-9` A backup pushes out only backups of its own lineage and cluster epoch that have as many empty volumes, and a
//!   doubtful one only other doubtful ones. Data that is older than a backup of its lineage begins a new lineage. The
//!   rules of the cluster's setting delete only the backups that were made under them.

use std::ops::ControlFlow::{Break, Continue};

use palisade_contract::{Code, Context, Error, NodeId, Result, Warning, node::Node};
use palisade_instances::{
    gate,
    volumes::{self, Directory, VolumeRow},
};
use palisade_jobs::{Jobs, Outcome, Step, StepSpec};
use palisade_node_config::volumes::{Consistency, Work};
use palisade_state::{Tx, View, json::from_value, planted};
use palisade_workloads::{
    spec::{BackupConsistency, BackupSpec, Span},
    volume_users::{Policy, Users, policy, written_with},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    claims::{self, Prepared},
    effects,
    errand::Handled,
    errand::{Errand, PATIENT},
    history,
    snapshots::{self, Capturing, Limits},
    stop::{self, Stop},
    stores,
};

const FIRST_PASS: &str = "volume.firstSnapshot";
const CONSISTENT: &str = "volume.consistentSnapshot";
const STOPPED: &str = "volume.stoppedSnapshot";
const VERIFY: &str = "volume.verifyBackup";
const PRUNE: &str = "volume.pruneBackups";
const TIDY: &str = "volume.tidyBackups";
const COMMAND_TIMEOUT_MS: u64 = 300_000;
/// How often a pass is tried again while instances are stopped or paused for it.
const HURRIED: u32 = 2;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Data {
    volumes: Vec<String>,
    node: NodeId,
    store: String,
    /// The workload whose `backup` applies, if there is one.
    workload: Option<String>,
    spec: BackupSpec,
    /// The consistency that the workload asks for. The user may have chosen another for `spec`.
    #[serde(default)]
    required: Option<BackupConsistency>,
    /// `spec` comes from the cluster's setting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_of_setting: bool,
    /// The id of a capture of the volumes that its parent job has made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    capture: Option<String>,
    /// Its prunes delete at once what no rule keeps.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    purges: bool,
}

impl Data {
    /// Whether a pass gives less than the workload asks for. A stop does not replace `before`, which may write a dump.
    fn doubts(&self, pass: &Consistency) -> bool {
        match (self.required, pass) {
            (None | Some(BackupConsistency::Live), _) | (_, Consistency::Commands { .. }) => false,
            (_, Consistency::Stopped | Consistency::Snapshot | Consistency::Captured { .. }) => {
                !self.spec.before.is_empty()
            }
            _ => true,
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Memo {
    errand: Errand,
    /// The instance that runs the commands.
    instance: Option<String>,
    stop: Stop,
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<OwnCapture>,
}

/// The capture of a backup with a pause, unless it reads its parent's.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum OwnCapture {
    Running(Capturing),
    Made(Capturing),
    Failed,
}

type Advance = fn(&mut Step<'_>, &mut Tx, (&Data, &mut Memo), &mut [VolumeRow]) -> Result<Outcome>;

pub(crate) fn register(jobs: &Jobs) {
    let steps: [(_, Advance); 6] = [
        (FIRST_PASS, first_pass),
        (CONSISTENT, consistent),
        (STOPPED, stopped),
        (VERIFY, verify),
        (PRUNE, prune),
        (TIDY, tidy),
    ];
    for (kind, advance) in steps {
        jobs.register(kind, move |step: &mut Step<'_>, tx: &mut Tx| {
            let job =
                if kind == STOPPED { stop::parent(step)? } else { step.reference.job.clone() };
            let data: Data = claims::data(step)?;
            let mut memo: Memo = step.memo()?.unwrap_or_default();
            let mut volumes = claims::claimed(tx, &job, &data.volumes)?;

            let outcome = advance(step, tx, (&data, &mut memo), &mut volumes)?;
            step.remember(&memo)?;
            claims::save(tx, &volumes)?;
            Ok(outcome)
        });
    }
}

/// The volumes that are backed up with this one. Without a `backup`, those are its instance's own: a shared one would
/// stop other instances, and go back in time with it.
fn companions(view: &View, volume: &VolumeRow, policy: Option<&Policy>) -> Result<Vec<VolumeRow>> {
    let mut all = Vec::new();
    if policy.is_none() && !volume.is_shared() {
        all = written_with(view, volume)?;
        all.retain(|other| {
            !other.is_shared()
                && other.node == volume.node
                && !matches!(other.directory(), Directory::Missing(_))
        });
    }
    for name in policy.iter().flat_map(|policy| &policy.volumes) {
        all.extend(volumes::find(view, &volume.tenant, name)?);
    }
    Ok(all)
}

/// The store that a policy names for a node. A tenant's own node never gets the credentials of the setting's store.
pub(crate) fn store_of<'a>(policy: &'a Policy, node: &Node) -> Option<&'a str> {
    policy.spec.store.as_deref().filter(|_| !policy.inherits_store || node.tenant.is_empty())
}

/// Whether a backup reads a snapshot, and so stops nothing. Commands still run, because they may write a dump.
pub(crate) fn reads_snapshot(consistency: BackupConsistency, volumes: &[VolumeRow]) -> bool {
    consistency != BackupConsistency::Commands
        && volumes.iter().all(|volume| volume.pool().is_some())
}

/// The app whose backup takes a volume together with its others, if one does.
pub(crate) fn app_of(
    cx: &Context,
    view: &View,
    volume: &VolumeRow,
    consistency: BackupConsistency,
) -> Result<Option<String>> {
    match cx.optional_service::<dyn snapshots::AppSnapshots>() {
        Some(apps) if consistency == BackupConsistency::Pause => {
            apps.app_of(view, &volume.tenant, &volume.name)
        }
        _ => Ok(None),
    }
}

/// A restored spec may keep fewer backups than the last one did, so the rules apply within an epoch.
pub(crate) fn epoch(view: &View) -> Option<u64> {
    view.formation().map(|formation| formation.epoch).filter(|epoch| *epoch > 0)
}

/// The job that backs up these volumes, and the first one's [`companions`].
pub(crate) fn prepare(
    cx: &Context,
    tx: &mut Tx,
    named: &[VolumeRow],
    (store, consistency): (Option<&str>, Option<BackupConsistency>),
) -> Result<Prepared> {
    let view = tx.view().clone();
    let first = named.first().ok_or_else(|| Error::internal("no volume"))?;
    let node = claims::home(cx, &view, first)?;
    let policy = policy(&view, first)?;
    let mut all = [named, &companions(&view, first, policy.as_ref())?].concat();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all.dedup_by(|a, b| a.id == b.id);

    let store = store.or(policy.as_ref().and_then(|policy| store_of(policy, &node)));
    let is_of_setting = policy.as_ref().is_some_and(|policy| policy.is_of_setting);
    let workload = policy.as_ref().filter(|_| !is_of_setting).map(|own| own.workload.clone());
    let mut spec = policy.as_ref().map(|policy| policy.spec.clone()).unwrap_or_default();

    let refused = |why: String| Err(Error::new(Code::InvalidState, why));
    if consistency == Some(BackupConsistency::Commands)
        && spec.consistency() != BackupConsistency::Commands
    {
        return refused(format!(
            "no workload has backup.before or backup.after for volume {}",
            first.name
        ));
    }

    let required = workload.as_ref().map(|_| spec.consistency());
    spec.consistency = consistency.or(spec.consistency);

    for volume in &mut all {
        if volume.is_aside() {
            return refused(format!(
                "{} is a copy; only the volume that instances get is backed up",
                volume.name
            ));
        }
        if !volume.used {
            return refused(format!("nothing has run with volume {} yet", volume.name));
        }
        if volume.node != first.node {
            return refused(format!("{} and {} are on different nodes", first.name, volume.name));
        }
        *volume = claims::take_source(cx, tx, volume)?;
    }

    let store = stores::choose(&view, store, &node)?.name;
    let steps = steps(&spec, &all, false);
    let volumes = all.iter().map(|volume| volume.id.clone()).collect();
    let data = Data {
        volumes,
        node: node.id,
        store,
        workload,
        spec,
        required,
        is_of_setting,
        capture: None,
        purges: false,
    };
    for volume in &mut all {
        postpone(&view, volume, &data.spec)?;
    }
    Prepared::new(("backup", &claims::names(&all)), steps, &data, all)
}

fn steps(spec: &BackupSpec, all: &[VolumeRow], purges: bool) -> Vec<StepSpec> {
    let tidies =
        all.iter().any(|volume| crate::stored::unsuccessful_backup(&volume.upkeep).is_some());
    let mut steps = Vec::new();
    if tidies || purges {
        steps.push(StepSpec::new("tidy", TIDY));
    }
    steps.push(StepSpec::new("first-pass", FIRST_PASS));
    if spec.consistency() != BackupConsistency::Live && !reads_snapshot(spec.consistency(), all) {
        steps.push(StepSpec::new("last-pass", CONSISTENT));
    }
    steps.extend([StepSpec::new("verify", VERIFY), StepSpec::new("prune", PRUNE)]);
    steps
}

/// The job that only deletes a volume's expired backups.
pub(crate) fn prepare_prune(cx: &Context, tx: &mut Tx, volume: &VolumeRow) -> Result<Prepared> {
    let volume = claims::take(cx, tx, volume)?;
    let data = Data {
        volumes: vec![volume.id.clone()],
        node: claims::home(cx, tx.view(), &volume)?.id,
        store: history::of(tx.view(), (&volume.tenant, &volume.name))?.unwrap_or_default().store,
        workload: None,
        spec: BackupSpec::default(),
        required: None,
        is_of_setting: false,
        capture: None,
        purges: false,
    };
    let name = volume.name.clone();
    Prepared::new(("prune-backups", &name), vec![StepSpec::new("prune", TIDY)], &data, vec![volume])
}

/// Lets a backup that starts now make up for a scheduled one that is due.
pub(crate) fn postpone(view: &View, volume: &mut VolumeRow, spec: &BackupSpec) -> Result<()> {
    if let Some(cron) = spec.cron()
        && volume.upkeep.next_backup_ms.is_some()
    {
        volume.upkeep.next_backup_ms = cron.next_after(view.clock().wall_ms)?;
    }
    Ok(())
}

/// Has a job from [`prepare`] read a capture that has all its volumes.
pub(crate) fn read_capture(job: &mut Prepared, capture: &str) -> Result<()> {
    let data: Data = from_value(&job.request.data).map_err(Error::internal)?;
    job.request.data = json!(Data { capture: Some(capture.to_owned()), ..data });
    Ok(())
}

/// Has a job from [`prepare`] empty its volumes' trash. It does that first, because the store may be full.
pub(crate) fn purge_trash(job: Prepared) -> Result<Prepared> {
    let data = Data { purges: true, ..from_value(&job.request.data).map_err(Error::internal)? };
    let steps = steps(&data.spec, &job.volumes, true);
    Prepared::new(("backup", &claims::names(&job.volumes)), steps, &data, job.volumes)
}

/// Records what a job from [`prepare`] would delete, so that an approval policy can hold it.
pub(crate) fn record_effects(tx: &mut Tx, job: &Prepared) -> Result<()> {
    let Data { store, purges, .. } =
        from_value::<Data>(&job.request.data).map_err(Error::internal)?;
    for volume in &job.volumes {
        if purges {
            effects::record_purge(tx, volume);
        }
        effects::record_pushed_out(tx, volume, &store)?;
    }
    Ok(())
}

/// Polls one pass. Its snapshots can become backups if it has a `word` for its consistency.
fn pass(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, errand): (&Data, &mut Errand),
    volumes: &mut [VolumeRow],
    (consistency, word): (Consistency, Option<&str>),
) -> Result<Outcome> {
    let disturbs = matches!(consistency, Consistency::Stopped | Consistency::Commands { .. });
    let retries = if disturbs { HURRIED } else { PATIENT };
    let named = volumes.iter().map(|volume| (volume.id.clone(), volume.name.clone())).collect();
    let lacks_pause = consistency == Consistency::Live && never_stops(data, volumes);
    let is_doubtful = lacks_pause || data.doubts(&consistency);
    let work = Work::Snapshot { store: data.store.clone(), volumes: named, consistency };
    let polled = errand.poll(step, tx, (&data.node, retries), work)?;
    claims::tell(step, volumes, &format!("backing up to store {}", data.store), errand.handled());
    let report = match polled {
        Break(outcome) => return Ok(outcome),
        Continue(report) => report,
    };

    let first = report.backups.first().filter(|_| volumes.len() > 1);
    let group = first.map(|first| (first.id.chars().take(8).collect::<String>(), volumes.len()));
    let empties = report.backups.iter().filter(|backup| backup.is_empty).count();
    for (volume, mut snapshot) in volumes.iter_mut().zip(report.backups) {
        snapshot.empty_count = (empties > 0).then_some(empties);
        snapshot.epoch = epoch(tx.view());
        volume.lineage().clone_into(&mut snapshot.lineage);
        snapshot.group = group.clone();
        snapshot.is_doubtful = is_doubtful;
        snapshot.is_of_setting = data.is_of_setting;
        snapshot.consistency = word.unwrap_or_default().to_owned();
        volume.upkeep.snapshot = word.map(|_| snapshot);
    }
    Ok(Outcome::Done)
}

fn first_pass(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, memo): (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    let captured = |id: &String| (Consistency::Captured { snapshot: id.clone() }, Some("pause"));
    if let Some(id) = &data.capture {
        return pass(step, tx, (data, &mut memo.errand), volumes, captured(id));
    }
    if reads_snapshot(data.spec.consistency(), volumes) {
        let consistency = (Consistency::Snapshot, Some("snapshot"));
        return pass(step, tx, (data, &mut memo.errand), volumes, consistency);
    }

    if data.spec.consistency() == BackupConsistency::Pause {
        let outcome = capture(step, tx, &mut memo.capture, volumes)?;
        if outcome != Outcome::Done {
            return Ok(outcome);
        }
    }
    if let Some(OwnCapture::Made(made)) = &mut memo.capture {
        let outcome = pass(step, tx, (data, &mut memo.errand), volumes, captured(&made.id))?;
        if outcome != Outcome::Waiting {
            snapshots::discard(step, tx, &mut made.parts)?;
        }
        return Ok(outcome);
    }

    let is_last = data.spec.consistency() == BackupConsistency::Live || never_stops(data, volumes);
    let word = is_last.then_some("live");
    pass(step, tx, (data, &mut memo.errand), volumes, (Consistency::Live, word))
}

/// Whether a backup that cannot pause reads the live files. Nobody has agreed to a stop for the `VOLUME` of an image.
fn never_stops(data: &Data, volumes: &[VolumeRow]) -> bool {
    data.spec.consistency() == BackupConsistency::Pause
        && volumes.iter().all(VolumeRow::is_of_image)
}

/// Follows the job's own capture. If that fails, the job goes on, and stops the instances for its last pass.
fn capture(
    step: &mut Step<'_>,
    tx: &mut Tx,
    own: &mut Option<OwnCapture>,
    volumes: &[VolumeRow],
) -> Result<Outcome> {
    let planned = match own.take_if(|own| matches!(own, OwnCapture::Running(_))) {
        Some(OwnCapture::Running(capturing)) => Ok(capturing),
        _ if own.is_some() => return Ok(Outcome::Done),
        _ => Capturing::new(step.cx, tx.view(), volumes, Limits::REQUESTED),
    };
    let why = match planned {
        Ok(mut capturing) => match capturing.poll(step, tx)? {
            Outcome::Failed(why) => why,
            outcome => {
                let is_made = outcome == Outcome::Done;
                *own = Some(if is_made {
                    OwnCapture::Made(capturing)
                } else {
                    OwnCapture::Running(capturing)
                });
                return Ok(outcome);
            }
        },
        Err(refusal) => refusal.detail,
    };

    *own = Some(OwnCapture::Failed);
    let stopped = Users::of(tx, volumes)?.interrupted().join(", ");
    if volumes.iter().all(VolumeRow::is_of_image) {
        step.warn(
            Warning::Harmless,
            format!(
                "this backup reads files that may change, because a pause was not possible: {why}"
            ),
        );
    } else if !stopped.is_empty() {
        step.warn(
            Warning::Harmless,
            format!("this backup stops {stopped}, because a pause was not possible: {why}"),
        );
    }
    Ok(Outcome::Done)
}

/// With no instance to run commands in, nothing needs to be stopped, and so that is done instead.
fn consistent(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, memo): (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    let is_captured = |volume: &VolumeRow| {
        volume.upkeep.snapshot.as_ref().is_some_and(|made| made.consistency == "pause")
    };
    if volumes.iter().all(is_captured) || never_stops(data, volumes) {
        step.say("not needed");
        return Ok(Outcome::Done);
    }

    let spec = &data.spec;
    if spec.consistency() == BackupConsistency::Commands
        && memo.instance.is_none()
        && !memo.stop.has_begun()
    {
        memo.instance =
            Users::of(tx, volumes)?.running(data.workload.as_deref().unwrap_or_default());
    }
    if let Some(instance) = memo.instance.clone() {
        let (before, after) = (spec.before.clone(), spec.after.clone());
        let timeout_ms = spec.timeout.as_ref().map_or(COMMAND_TIMEOUT_MS, Span::ms);
        let consistency = Consistency::Commands { instance, before, after, timeout_ms };
        return pass(step, tx, (data, &mut memo.errand), volumes, (consistency, Some("commands")));
    }

    Ok(match memo.stop.poll(step, tx, volumes, (STOPPED, true))? {
        Break(outcome) => outcome,
        Continue(_) if step.cancelling => Outcome::Cancelled,
        // An instance that does not start again says so itself, and needs its backup all the more.
        Continue(_) if volumes.iter().all(|volume| volume.upkeep.snapshot.is_some()) => {
            Outcome::Done
        }
        Continue(error) => Outcome::Failed(error),
    })
}

fn stopped(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, memo): (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    if let Err(failure) = stop::confirm(step, tx, volumes)? {
        return Ok(failure);
    }
    pass(step, tx, (data, &mut memo.errand), volumes, (Consistency::Stopped, Some("stop")))
}

/// Verifies each volume's snapshot. If that ends early, those that have become backups are only a part of their group.
fn verify(
    step: &mut Step<'_>,
    tx: &mut Tx,
    job: (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    let outcome = verify_each(step, tx, job, volumes)?;
    if matches!(outcome, Outcome::Failed(_) | Outcome::Cancelled) {
        for VolumeRow { tenant, name, upkeep, .. } in &*volumes {
            let group = upkeep.snapshot.as_ref().and_then(|snapshot| snapshot.group.as_ref());
            let made = upkeep
                .last_backup
                .iter()
                .filter(|backup| group.is_some() && backup.group.as_ref() == group);
            history::change(tx, (tenant, name), |known| {
                known.failed.extend(made.map(|backup| backup.id.clone()))
            })?;
        }
    }
    Ok(outcome)
}

fn verify_each(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, memo): (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    if let Some(why) = gate::recheck_sources(volumes) {
        return Ok(Outcome::Failed(why));
    }

    claims::tell(step, volumes, "checking the backup", Handled::default());
    for volume in volumes.iter_mut().skip(memo.errand.round as usize) {
        let backup = volume
            .upkeep
            .snapshot
            .clone()
            .ok_or_else(|| Error::internal("there is no snapshot"))?;
        let named = (volume.tenant.as_str(), volume.name.as_str());
        let reads_all = history::of(tx.view(), named)?.is_some_and(|known| known.is_suspect);
        let (store, name) = (data.store.clone(), volume.name.clone());
        let work = Work::Verify { store, name, backup, reads_all };
        let made = match memo.errand.poll(step, tx, (&data.node, PATIENT), work)? {
            Break(failed @ Outcome::Failed(_)) => {
                history::set_suspect(tx, named, true)?;
                return Ok(failed);
            }
            Break(outcome) => return Ok(outcome),
            Continue(mut report) => {
                report.backups.pop().ok_or_else(|| Error::internal("the agent named no backup"))?
            }
        };

        history::add(tx, named, &data.store, &made)?;
        history::change(tx, named, |known| known.is_suspect = false)?;
        let event = json!({ "volume": volume.id, "name": volume.name, "backup": made.id, "store": data.store });
        tx.publish("volume.backedUp", &volume.tenant, format!("volume/{}", volume.id), &event);

        // The schedule backs up the state too. A first backup, or one by hand, is of no use to a rebuild without that.
        if volume.upkeep.last_backup.is_none() || !step.created_by.is_empty() {
            stores::setting::require_present_specs(tx)?;
        }

        let (upkeep, wall_ms) = (&mut volume.upkeep, tx.view().clock().wall_ms);
        let cron = data.spec.cron().filter(|_| upkeep.backup_due_ms.is_some());
        upkeep.backup_due_ms = cron.map(|cron| cron.next_after(wall_ms)).transpose()?.flatten();
        upkeep.last_backup = Some(made);
    }
    Ok(Outcome::Done)
}

/// Prunes before a backup that follows a failed one, which may have failed because the store is full.
fn tidy(
    step: &mut Step<'_>,
    tx: &mut Tx,
    job: (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    Ok(match delete_expired(step, tx, job, volumes)? {
        Outcome::Failed(why) => {
            step.say(format!("nothing was deleted: {why}"));
            Outcome::Done
        }
        other => other,
    })
}

fn delete_expired(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, memo): (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    claims::tell(step, volumes, "deleting expired backups", Handled::default());
    let (cx, is_thorough) = (step.cx, step.spec.kind == TIDY || data.purges);

    for volume in volumes.iter().skip(memo.errand.round as usize) {
        let (store, name) = (data.store.clone(), volume.name.clone());
        // VOL-9: backups that 0.3.0 made have no lineage, so the rules would apply to all backups of the name.
        let like = volume.upkeep.last_backup.clone().filter(|backup| !backup.lineage.is_empty());

        let work = |view: &View| {
            // The rules would count a part of a failed group, and delete the last whole one for it.
            let known = history::of(view, (&volume.tenant, &volume.name))?.unwrap_or_default();
            let like = like
                .filter(|backup| backup.epoch == epoch(view) && !known.failed.contains(&backup.id));
            let Some(like) = like else { return Ok(Work::Prune { store, name, keep: Vec::new() }) };
            // Each volume has its own rules, also if it is backed up together with another workload's.
            // VOL-9: without the mark, the setting's rules would also apply to the backups that a spec has kept.
            let own = policy(view, volume)?.filter(|own| like.is_of_setting || !own.is_of_setting);
            let keep = own.map(|own| own.spec.rules()).unwrap_or_default();
            let spared = snapshots::retention::spared(cx, view, volume)?;
            let has_trash = !data.purges && !planted::named("pushed-out-for-good");
            let due = has_trash.then(|| known.due(view));
            let is_purge = data.purges;
            Ok(Work::Expire { store, name, keep, like, spared, is_thorough, is_purge, due })
        };

        match memo.errand.poll_with(step, tx, (&data.node, PATIENT), work)? {
            Break(outcome) => return Ok(outcome),
            Continue(mut report) => {
                let (named, is_unpruned) = ((&*volume.tenant, &*volume.name), report.is_unpruned);
                if let Some(ids) = &report.trashed {
                    let view = tx.view().clone();
                    history::change(tx, named, |known| known.set_trash(&view, ids))?;
                }
                // A purge may have deleted any of those that a report has no room for.
                report.is_cut &= !data.purges;
                let backups = history::listed(tx, named, &data.store, &report)?;
                history::set(tx, named, &data.store, backups)?;
                history::change(tx, named, |known| {
                    known.is_unpruned = is_unpruned;
                    known.expired = report.expired;
                })?;
                if is_unpruned {
                    step.output(
                        "nothing was deleted",
                        "the store refuses deletes, so it will keep growing",
                    );
                }
            }
        }
    }
    Ok(Outcome::Done)
}

fn prune(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, memo): (&Data, &mut Memo),
    volumes: &mut [VolumeRow],
) -> Result<Outcome> {
    match delete_expired(step, tx, (data, memo), volumes)? {
        Outcome::Done => {}
        Outcome::Failed(why) => {
            return Ok(Outcome::Failed(format!(
                "the backup was made, but expired ones were not deleted: {why}"
            )));
        }
        other => return Ok(other),
    }

    if volumes.iter().flat_map(|volume| &volume.upkeep.last_backup).any(|backup| backup.is_doubtful)
    {
        let warning = "the backup is doubtful, because it lacks the consistency that the workload's spec asks for; \
                       it replaces no good backup";
        step.warn(Warning::Harmless, warning);
    }

    if let Some(first) = volumes.first()
        && data.workload.is_none()
    {
        let mut omitted = written_with(tx.view(), first)?;
        omitted.retain(|volume| !data.volumes.contains(&volume.id));
        if !omitted.is_empty() {
            let advice = "name them too if their data must be from the same moment";
            step.output(
                "volumes of the instance that were not backed up",
                format!("{}; {advice}", claims::names(&omitted)),
            );
        }
    }

    let omitted = match volumes.first() {
        Some(first) => Users::image_volumes(tx.view(), first)?,
        None => Vec::new(),
    };
    if !omitted.is_empty() && data.spec.volumes.is_empty() {
        step.output(
            "data in an image's VOLUME was not backed up",
            format!("{}; move it to a named volume", omitted.join(", ")),
        );
    }

    let made = volumes.iter().filter_map(|volume| {
        Some(format!("{} of {}", volume.upkeep.last_backup.as_ref()?.id, volume.name))
    });
    step.say(format!(
        "made backup {} in store {}",
        made.collect::<Vec<_>>().join(", "),
        data.store
    ));
    Ok(Outcome::Done)
}
