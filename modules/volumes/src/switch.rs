//! Gives copies the names of the volumes that they replace, and waits for the instances.

use palisade_contract::{Code, Context, Error, Result};
use palisade_instances::{
    pairs,
    volumes::{self, VolumeRow},
};
use palisade_jobs::{Jobs, Outcome, Step, StepSpec};
use palisade_plan::volume_names::Role;
use palisade_state::{Tx, View};
use palisade_workloads::{
    apps::Apps,
    volume_users::{Group, Users},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    claims::{self, Prepared},
    disks::{conflict, older},
    failover, history,
};

const SWAP: &str = "volume.swap";
const AWAIT_START: &str = "volume.awaitStart";
const CONFIRM: &str = "volume.confirm";
const POLL_MS: u64 = 250;
/// How long after `update.healthDeadline` a job gives up.
const SLACK_MS: u64 = 60_000;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Input {
    new: Vec<String>,
    old: Vec<String>,
    /// How long the old volumes are kept; for ever if absent.
    keep_ms: Option<u64>,
}

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(SWAP, swap_step);
    jobs.register(CONFIRM, confirm_step);
    jobs.register(AWAIT_START, start_step);
}

fn step(
    name: &str,
    kind: &str,
    (new, old, keep_ms): (&[String], &[String], Option<u64>),
) -> Result<StepSpec> {
    let input = Input { new: new.to_vec(), old: old.to_vec(), keep_ms };
    Ok(StepSpec::new(name, kind).input(serde_json::to_value(input).map_err(Error::internal)?))
}

/// The step that waits until the instances are healthy with the volumes `new`, and then lets `old` expire.
pub(crate) fn await_start(
    new: &[String],
    old: &[String],
    keep_ms: Option<u64>,
) -> Result<StepSpec> {
    step("start", AWAIT_START, (new, old, keep_ms))
}

/// The volumes that these copies would replace, if a job can have them now.
pub(crate) fn take_replaced(
    cx: &Context,
    tx: &mut Tx,
    copies: &[VolumeRow],
) -> Result<Vec<VolumeRow>> {
    let mut old = Vec::new();
    for copy in copies {
        // The rows that a restore writes at its start are like those of a move, so the harm check cannot tell.
        if let Some(apps) = cx.optional_service::<dyn Apps>() {
            apps.check_restore(tx, &copy.tenant, copy.plain_name())?;
        }
        if let Some(found) = volumes::find_in(tx, &copy.tenant, copy.plain_name())? {
            old.push(claims::take(cx, tx, &found)?);
        }
    }
    check(cx, tx.view(), copies)?;
    Ok(old)
}

/// The steps that replace volumes by these copies, and those volumes. The caller's job must claim both.
pub(crate) fn steps(
    cx: &Context,
    tx: &mut Tx,
    copies: &[VolumeRow],
) -> Result<(Vec<StepSpec>, Vec<VolumeRow>)> {
    let old = take_replaced(cx, tx, copies)?;
    let ids = |all: &[VolumeRow]| all.iter().map(|volume| volume.id.clone()).collect::<Vec<_>>();
    let (new_ids, old_ids) = (ids(copies), ids(&old));
    Ok((
        vec![
            step("switch", SWAP, (&new_ids, &old_ids, None))?,
            await_start(&new_ids, &old_ids, None)?,
        ],
        old,
    ))
}

/// The job that replaces volumes by these copies.
pub(crate) fn prepare(cx: &Context, tx: &mut Tx, named: &[VolumeRow]) -> Result<Prepared> {
    let mut are_in_question = true;
    for volume in named {
        are_in_question &= !volume.is_aside() && is_in_question(tx.view(), volume)?;
    }
    if are_in_question {
        return confirm(cx, tx, named);
    }

    let mut copies: Vec<VolumeRow> = Vec::new();
    for copy in named {
        failover::standby::refuse(copy)?;
        if !copy.is_aside() || copies.iter().any(|other| other.plain_name() == copy.plain_name()) {
            return Err(Error::new(
                Code::InvalidState,
                format!("{} is not a copy, or is the second of one volume", copy.name),
            )
            .hint(
                "name a copy such as db-1.data~restored-3x9f2k; `palisade volume ls` lists them",
            ));
        }
        let mut copy = claims::take(cx, tx, copy)?;
        let known = history::of(tx.view(), (&copy.tenant, copy.plain_name()))?.unwrap_or_default();
        let as_of_ms = copy.upkeep.replaced_ms.unwrap_or(copy.created_at_ms);
        older::spare_newer_backups(cx, &mut copy, as_of_ms, &known.backups);
        copies.push(copy);
    }

    let (steps, old) = steps(cx, tx, &copies)?;
    if let Some(first) = copies.first() {
        let (view, names) = (tx.view(), copies.iter().map(|copy| copy.plain_name().to_owned()));
        let node = claims::home(cx, view, first)?;
        if let Some(why) = Group::of(view, &first.tenant, names)?.objection(cx, view, &node)? {
            return Err(Error::new(
                Code::InvalidState,
                format!("node {} cannot take the instances: {why}", node.name),
            )
            .hint("change that, or move the copy with `palisade volume move`"));
        }
    }
    Prepared::new(("switch", &claims::names(&copies)), steps, &(), [old, copies].concat())
}

fn is_in_question(view: &View, volume: &VolumeRow) -> Result<bool> {
    let upkeep = &volume.upkeep;
    Ok(upkeep.is_found
        || upkeep.has_predecessor
        || !upkeep.conflict.is_empty()
        || pairs::is_undecided(view, volume)?)
}

/// The job that keeps volumes under their names, whatever the disks say. It does not wait for the instances, which may
/// have another volume in conflict.
fn confirm(cx: &Context, tx: &mut Tx, named: &[VolumeRow]) -> Result<Prepared> {
    let chosen =
        named.iter().map(|volume| claims::take(cx, tx, volume)).collect::<Result<Vec<_>>>()?;
    let ids = Vec::from_iter(chosen.iter().map(|volume| volume.id.clone()));
    Prepared::new(
        ("switch", &claims::names(&chosen)),
        vec![StepSpec::new("keep", CONFIRM)],
        &ids,
        chosen,
    )
}

fn confirm_step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let mut chosen = claims::claimed(tx, &step.reference.job, &claims::data::<Vec<String>>(step)?)?;
    for volume in &mut chosen {
        if volume.upkeep.has_gone_back() {
            older::begin_lineage(step.cx, volume);
            failover::standby::spare_newer(step.cx, tx, volume)?;
        }
        conflict::choose(tx, volume)?;
        failover::restored::decide(tx, volume)?;
    }
    step.say(format!("instances get {} as it is; any other copy is kept", claims::names(&chosen)));
    claims::save(tx, &chosen)?;
    Ok(Outcome::Done)
}

/// Refuses copies that would leave an instance with volumes on two nodes, or on one that it cannot use.
fn check(cx: &Context, view: &View, copies: &[VolumeRow]) -> Result<()> {
    let Some(first) = copies.first() else { return Ok(()) };
    let Some(id) = &first.node else { return Ok(()) };
    let node = claims::node(cx, view, &first.tenant, id.as_str())?;
    let group =
        Group::of(view, &first.tenant, copies.iter().map(|copy| copy.plain_name().to_owned()))?;

    let stays = |volume: &&VolumeRow| copies.iter().all(|copy| copy.plain_name() != volume.name);
    if let Some(other) =
        group.volumes.iter().filter(stays).chain(copies).find(|volume| volume.node != first.node)
    {
        let detail = format!(
            "volume {} is needed on {} too, but is on {}",
            other.name, node.name, other.node_name
        );
        return Err(Error::new(Code::InvalidState, detail)
            .hint("name it as well, or delete it with `palisade volume rm`"));
    }

    let leaves = group.volumes.iter().any(|volume| volume.node != first.node);
    match group
        .exclusion(&node)
        .or(group.anchor().filter(|_| leaves))
        .or(group.pool_refusal(cx, view)?)
    {
        Some(why) => Err(Error::new(
            Code::InvalidState,
            format!("the instances cannot run on {}: {why}", node.name),
        )),
        None => Ok(()),
    }
}

/// Sets `old` aside, and gives `new` their names and schedules. Their instances are replaced. The caller saves both.
pub(crate) fn swap(
    cx: &Context,
    tx: &mut Tx,
    old: &mut [VolumeRow],
    new: &mut [VolumeRow],
) -> Result<()> {
    // A copy that moves stays a copy, and nothing mounts it.
    if let ([source], [copy]) = (&mut *old, &mut *new)
        && source.is_aside()
    {
        std::mem::swap(&mut source.name, &mut copy.name);
        return Ok(());
    }
    swap_in(cx, tx, old, new)
}

/// As [`swap`], for copies on one node that instances are to get. `old` can have other volumes too.
pub(crate) fn swap_in(
    cx: &Context,
    tx: &mut Tx,
    old: &mut [VolumeRow],
    new: &mut [VolumeRow],
) -> Result<()> {
    check(cx, tx.view(), new)?;
    for copy in new {
        let name = copy.plain_name().to_owned();
        let current = volumes::find_in(tx, &copy.tenant, &name)?.map(|volume| volume.id);
        let replaced = old.iter_mut().find(|volume| volume.name == name);
        if current.as_ref() != replaced.as_ref().map(|volume| &volume.id) {
            return Err(Error::new(
                Code::Conflict,
                format!("volume {name} was created or deleted meanwhile"),
            ));
        }
        replace(cx, tx, replaced, copy)?;
    }
    Ok(())
}

/// Gives one copy its plain name, and sets aside the volume that had it. The caller saves both.
pub(crate) fn replace(
    cx: &Context,
    tx: &mut Tx,
    replaced: Option<&mut VolumeRow>,
    copy: &mut VolumeRow,
) -> Result<()> {
    if let Some(volume) = replaced.as_deref()
        && Users::of(tx, std::slice::from_ref(volume))?.has_task()
    {
        return Err(Error::new(Code::Conflict, format!("a task uses volume {}", volume.name)));
    }
    rename(cx, tx, replaced, copy)
}

/// As [`replace`], for a caller who knows that no task can write to the replaced volume.
pub(crate) fn rename(
    cx: &Context,
    tx: &mut Tx,
    replaced: Option<&mut VolumeRow>,
    copy: &mut VolumeRow,
) -> Result<()> {
    conflict::choose(tx, copy)?;
    copy.name = copy.plain_name().to_owned();
    copy.upkeep.expires_ms = None;

    if let Some(replaced) = replaced {
        let users = Users::of(tx, std::slice::from_ref(replaced))?;
        users.release(cx, tx, replaced)?;
        replaced.set_role(Role::Replaced);
        replaced.upkeep.moment = None;
        replaced.upkeep.replaced_ms = Some(tx.view().clock().wall_ms);
        if replaced.upkeep.has_gone_back() {
            older::begin_lineage(cx, replaced);
        }
        replaced.upkeep.end_conflict();

        let (from, to) = (&mut replaced.upkeep, &mut copy.upkeep);
        to.schedule = std::mem::take(&mut from.schedule);
        to.store = from.store.take();
        to.next_backup_ms = from.next_backup_ms.take();
        to.backup_due_ms = from.backup_due_ms.take();
        to.last_backup = from.last_backup.take().or(to.last_backup.take());
    }

    let data = json!({ "volume": copy.id, "name": copy.name, "node": copy.node });
    tx.publish("volume.switched", &copy.tenant, format!("volume/{}", copy.id), &data);
    Ok(())
}

/// Records that a user's job has replaced these volumes together.
pub(crate) fn mark_moment(tx: &mut Tx, old: &mut [VolumeRow], job: &str) -> Result<()> {
    let moment = (old.len() > 1).then(|| job.to_owned());
    for volume in old {
        volume.upkeep.moment.clone_from(&moment);
        failover::restored::decide(tx, volume)?;
    }
    Ok(())
}

fn swap_step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if let Some(outcome) = step.after_commit(tx)? {
        return Ok(outcome);
    } else if step.cancelling {
        return Ok(Outcome::Cancelled);
    }

    let (input, job): (Input, _) = (step.input()?, step.reference.job.clone());
    let mut old = claims::claimed(tx, &job, &input.old)?;
    let mut new = claims::claimed(tx, &job, &input.new)?;

    swap(step.cx, tx, &mut old, &mut new)?;
    mark_moment(tx, &mut old, &job)?;
    claims::save(tx, &[old, new].concat())?;
    step.await_commit(tx)
}

fn start_step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let (input, job): (Input, _) = (step.input()?, step.reference.job.clone());
    let mut new = claims::claimed(tx, &job, &input.new)?;
    // A user may delete those.
    let mut old: Vec<VolumeRow> =
        input.old.iter().flat_map(|id| claims::claimed(tx, &job, [id])).flatten().collect();
    let group = Group::of(tx.view(), step.tenant, new.iter().map(|volume| volume.name.clone()))?;

    let first = (step.now_ms + group.health_deadline_ms() + SLACK_MS, None);
    let (deadline_ms, since_ms): (u64, Option<u64>) = step.memo()?.unwrap_or(first);
    let trouble = group.awaited(tx.view())?;
    let since_ms = trouble.is_none().then(|| since_ms.unwrap_or(step.now_ms));
    step.remember(&(deadline_ms, since_ms))?;

    let is_on_trial = since_ms.is_some_and(|ms| step.now_ms < ms + group.min_healthy_ms());
    let trial = is_on_trial.then(|| "update.minHealthy has not passed".to_owned());
    let (kept, flag) = (claims::names(&old), claims::tenant_flag(step.tenant));
    if let Some(why) = trouble.or(trial) {
        if step.cancelling {
            return Ok(Outcome::Cancelled);
        } else if !is_on_trial && step.is_due(deadline_ms) {
            let back = (!kept.is_empty()).then(|| {
                format!("; `palisade volume switch {kept}{flag}` goes back to the earlier data")
            });
            return Ok(Outcome::Failed(why + &back.unwrap_or_default()));
        }
        claims::tell(step, &mut new, &format!("waiting, because {why}"), 0);
        step.poll_within(POLL_MS);
        claims::save(tx, &new)?;
        return Ok(Outcome::Waiting);
    }

    let clock = tx.view().clock();
    let expires_ms = input.keep_ms.map(|ms| (clock.now_ms + ms, clock.wall_ms + ms));
    for volume in &mut old {
        volume.upkeep.expires_ms = expires_ms;
    }

    let node = new.first().map_or("", |volume| &volume.node_name);
    let rest = match input.keep_ms.map(palisade_units::duration::exact) {
        _ if old.is_empty() => String::new(),
        _ if input.keep_ms == Some(0) => format!(
            "; {kept} goes to the trash, and `palisade volume rm {kept} --purge{flag}` frees its space"
        ),
        Some(time) => format!("; {kept} is kept for {time}"),
        None => format!("; the earlier data stays as {kept}, until `palisade volume rm`"),
    };
    step.say(format!("{} is on {node}{rest}", claims::names(&new)));
    claims::save(tx, &old)?;
    Ok(Outcome::Done)
}
