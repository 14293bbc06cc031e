//! The steps that prepare a version on an instance's node and switch the instance to it.

use palisade_capacity::realloc;
use palisade_contract::{
    Error, Result, id,
    instance_options::Task,
    node::{InstancePhase, InstanceSpec},
};
use palisade_instances::Event;
use palisade_jobs::{
    Outcome, Step,
    process::{Phase, Process, Site},
};
use palisade_node_config::{
    failover::ImageCheck,
    task::Mount,
    uploads::{UploadId, staged_mount},
    wire::PULL_ONLY,
};
use palisade_state::{Tx, json::from_value};
use palisade_values::template::port_variable;

use super::power::{back_up, downtime};
use crate::{
    cache::Cache,
    plan::reach::{self, Doubt},
    plan::realloc::needs_plugins,
    plan::{adopt::allows, can_run, fits, has_work, trial, waves},
    records::{InstanceRow, Prepared, Trial, VERSIONS, VersionRow, WorkloadRow, version_key},
    snapshot::Snapshot,
    spec::{PREPARE_MS, PULL_SECRET, Span, WorkloadSpec},
    task::OneOff,
    versions,
};

/// How often a swap checks whether the ingress has reached the new version.
const REACH_POLL_MS: u64 = 250;

/// What this job has prepared for the instance.
fn entry<'a>(step: &Step<'_>, row: &'a mut InstanceRow) -> &'a mut Prepared {
    let (job, all) = (&step.reference.job, &mut row.ops.prepared);
    let position = all.iter().position(|one| one.job == *job).unwrap_or_else(|| {
        all.push(Prepared { job: job.clone(), ..Prepared::default() });
        all.len() - 1
    });
    &mut all[position]
}

fn version(tx: &Tx, row: &InstanceRow, number: u64) -> Result<VersionRow> {
    let found = versions::get(tx.view(), &row.workload, number)?;
    found.ok_or_else(|| Error::not_found("workload version", &number.to_string()))
}

/// Records the version that the instance is to run, and takes over what a deploy has built for it.
pub(super) fn write_config(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    let number: u64 = step.input()?;
    let deploy = versions::rollout(tx.view(), workload)?.and_then(|rollout| rollout.deploy);
    let deploy = deploy.filter(|_| number >= workload.template_version).map(|step| step.job);
    let built = row.ops.prepared.iter().find(|one| Some(&one.job) == deploy.as_ref());
    let build = built.map(|one| one.build.clone()).unwrap_or_default();
    *entry(step, row) = Prepared { job: step.reference.job.clone(), version: number, build };
    Ok(Outcome::Done)
}

/// Pulls the image and runs the build of the version in its input. Version 0 is the spec in the job's data.
pub(super) fn prepare(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    let number: u64 = step.input()?;
    if let Some(process) = step.process(tx)? {
        return supervise(step, tx, row, (number, &process));
    }
    let (spec, digest) = match number {
        0 => (
            from_value::<WorkloadSpec>(&step.data["spec"]).map_err(Error::internal)?,
            String::new(),
        ),
        _ => version(tx, row, number).map(|version| (version.spec, version.image_digest))?,
    };
    entry(step, row).version = number;
    let node = row.node().map(|node| step.cx.ports.nodes.get()?.find(tx.view(), node.as_str()));
    let node = node.transpose()?.flatten().filter(|node| can_run(node, &spec));
    let is_built = !entry(step, row).build.is_empty();
    let Some(node) = node.filter(|node| !is_built && has_work(node, &spec)) else {
        step.say(if is_built { "the deploy has built it" } else { "nothing to pull or build" });
        return Ok(Outcome::Done);
    };
    let name = format!("{}.prepare", row.name);
    let mut run =
        OneOff::new(&spec.without_network()).instance(step.cx, tx.view(), &name, &digest)?;
    if spec.task.build.is_some() {
        let id = id::mint(&*step.cx.rt, "build").replace('_', "-");
        as_build(&mut run, row, &spec, &id);
        entry(step, row).build = id;
    } else {
        let successor = run.1.clone();
        as_pull(&mut run);
        if allows(&spec, &node) {
            ask_for_consent(&mut run.1, &successor);
        }
        let running = versions::get(tx.view(), &row.workload, row.version)?;
        let running = running.as_ref().map(|version| &version.spec);
        run.1.mounts.extend(seeds_to_stage(row, running, &spec)?);
        // `failover` is not part of the template, so an earlier version may differ in it.
        let latest = if number == 0 { &spec } else { &workload.spec };
        if latest.failover_limits().is_some() && spec.task.container.keeps_image_volumes() {
            run.0.labels.insert(ImageCheck::LABEL.to_owned(), image_check(row, &spec)?);
        }
    }
    let timeout = spec.task.build.as_ref().and_then(|build| build.timeout.as_ref());
    step.remember(&(step.now_ms + timeout.map_or(PREPARE_MS, Span::ms)))?;
    step.start_process(tx, run, Site::Node(&node))?;
    row.ops.preparing = format!("preparing on {}", node.name);
    step.say(&row.ops.preparing);
    Ok(Outcome::Waiting)
}

/// The seeds that the next start of an instance would have to unpack, as mounts for its pull.
fn seeds_to_stage(
    row: &InstanceRow,
    running: Option<&WorkloadSpec>,
    next: &WorkloadSpec,
) -> Result<Vec<Mount>> {
    let mut seeds = seed_mounts(row, next)?;
    if let Some(running) = running {
        let present = seed_mounts(row, running)?;
        // Another allocation needs another instance, which has the volumes but none of the read-only copies.
        let keeps_copies = running.same_allocation(next);
        seeds.retain(|seed| !present.contains(seed) || (seed.volume.is_empty() && !keeps_copies));
    }
    Ok(seeds.iter().map(staged_mount).collect())
}

/// The mounts whose seeds become read-only copies, or update a volume that the instance has.
fn seed_mounts(row: &InstanceRow, spec: &WorkloadSpec) -> Result<Vec<Mount>> {
    let settings = spec.shared_options().settings.mounts;
    let is_writable_part = |mount: &Mount| {
        !mount.read_only && settings.get(&mount.path).is_some_and(|own| own.subpath.is_some())
    };
    let mut mounts = spec.mounts(&row.name, &row.volumes);
    mounts.retain(|mount| !is_writable_part(mount));
    for companion in spec.companion_options("", |_| Ok(String::new()))? {
        mounts.extend(companion.options.mounts);
    }

    let is_new_volume = |mount: &Mount| mount.volume.is_empty() && !mount.volume_name.is_empty();
    mounts.retain(|mount| {
        UploadId::of_wire_seed(&mount.host_path).is_some() && !is_new_volume(mount)
    });
    Ok(mounts)
}

/// `OPS-1`: what the node needs to tell whether it would refuse to start the image.
fn image_check(row: &InstanceRow, spec: &WorkloadSpec) -> Result<String> {
    let task = &spec.task;
    let mut check = ImageCheck {
        owner: row.image_volumes_of().unwrap_or_else(|| row.id.key()),
        ..Default::default()
    };
    check.mounted.extend(task.mounts.iter().map(|mount| mount.path.clone()));
    check.mounted.extend(task.container.tmpfs.keys().cloned());
    check.mounted.extend(task.files.keys().chain(task.file_entries.keys()).cloned());
    serde_json::to_string(&check).map_err(Error::internal)
}

/// A build has the instance's environment, files, user and limits, but not its ports, volumes or identity.
fn as_build(
    (run, options): &mut (InstanceSpec, Task),
    row: &InstanceRow,
    spec: &WorkloadSpec,
    id: &str,
) {
    run.command = spec.task.build.as_ref().map(|build| build.command.clone()).unwrap_or_default();
    options.mounts.push(spec.build_mount(id, false));
    options.companions.clear();
    options.settings.identity = Default::default();
    options.settings.mounts.retain(|_, mount| mount.remote.is_none());
    options.settings.container.post_start.clear();
    options.settings.container.pre_stop.clear();
    if let Some(container) = &mut options.container {
        container.entrypoint_len = u32::try_from(run.command.len()).unwrap_or(u32::MAX);
        container.ports.clear();
    }
    let Some(place) = &row.place else { return };
    run.resources = place.limits.clone();
    for (name, port) in &place.ports {
        for variable in [port_variable(name), "PORT".to_owned()] {
            run.env.entry(variable).or_insert_with(|| port.to_string());
        }
    }
}

pub(crate) fn as_pull((run, options): &mut (InstanceSpec, Task)) {
    PULL_ONLY.clone_into(&mut run.driver);
    (run.command, run.env, run.files) = Default::default();
    run.secret_env.retain(|name, _| *name == *PULL_SECRET);
    let only_image = Task { container: options.container.take(), ..Default::default() };
    *options = only_image;
}

/// `OPS-1`: gives a pull what its node must allow, so that a refusal comes while the old instance still runs. A pull
/// creates no container.
pub(crate) fn ask_for_consent(pull: &mut Task, successor: &Task) {
    let companions = successor.companions.iter().map(|companion| &companion.options);
    for task in companions.chain([successor]) {
        for mount in task.mounts.iter().filter(|mount| mount.volume.is_empty()) {
            if UploadId::of_wire_seed(&mount.host_path).is_none() {
                let mut mount = mount.clone();
                mount.read_only = true;
                pull.mounts.push(mount);
            }
        }

        let (asked, wanted) = (&mut pull.settings.container, &task.settings.container);
        asked.host_pid |= wanted.host_pid;
        asked.host_ipc |= wanted.host_ipc;
        asked.security_opt.extend(wanted.security_opt.clone());
        asked.sysctls.extend(wanted.sysctls.clone());
        asked.ulimits.extend(wanted.ulimits.clone());
    }
    pull.settings.container.runtime.clone_from(&successor.settings.container.runtime);
}

fn supervise(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    (number, process): (u64, &Process),
) -> Result<Outcome> {
    if process.phase != Phase::Ended {
        if step.cancelling {
            step.stop_process(tx, "the job was cancelled")?;
        } else if step.memo()?.is_some_and(|at_ms| step.is_due(at_ms)) {
            step.stop_process(tx, "it exceeded its timeout")?;
        }
        if process.phase == Phase::Running {
            row.ops.preparing = format!("building on {}", process.node_name);
        } else if !process.message.is_empty() {
            row.ops.preparing.clone_from(&process.message);
        }
        step.say(&row.ops.preparing);
        return Ok(Outcome::Waiting);
    }
    row.ops.preparing.clear();
    if !process.has_succeeded() {
        let failure = Outcome::Failed(process.message.clone());
        return Ok(if step.cancelling { Outcome::Cancelled } else { failure });
    }
    // The swap must start the image that was pulled, and not ask the registry again.
    let key = version_key(&row.workload, number);
    let unpinned = tx.get(&VERSIONS, &key)?.filter(|version| version.image_digest.is_empty());
    if let Some(version) = unpinned.filter(|_| !process.image_digest.is_empty()) {
        tx.put(
            &VERSIONS,
            &key,
            &VersionRow { image_digest: process.image_digest.clone(), ..version },
        )?;
    }
    step.say(format!("prepared on {}", process.node_name));
    Ok(Outcome::Done)
}

/// Gives a new instance its first build.
pub(super) fn install(
    step: &mut Step<'_>,
    _: &mut Tx,
    row: &mut InstanceRow,
    _: &WorkloadRow,
) -> Result<Outcome> {
    row.ops.build = std::mem::take(&mut entry(step, row).build);
    Ok(Outcome::Done)
}

/// Exchanges the instance's version and build with the prepared ones. Doing it twice undoes it.
fn exchange(step: &Step<'_>, row: &mut InstanceRow) {
    let (version, build) = (row.version, std::mem::take(&mut row.ops.build));
    let other = entry(step, row);
    (row.version, row.ops.build) = (
        std::mem::replace(&mut other.version, version),
        std::mem::replace(&mut other.build, build),
    );
    (row.trial, row.ops.downtime_ms, row.ops.paused) = (None, None, None);
}

/// Gives an instance the CPU and memory of its allocation, for its next run.
fn renew_limits(tx: &mut Tx, row: &mut InstanceRow) -> Result<()> {
    if let Some(limits) = realloc::renew_limits(tx, &row.id)? {
        row.instance.resize(limits);
    }
    Ok(())
}

/// Whether another instance has proven the version of this one.
fn is_proven(step: &Step<'_>, tx: &Tx, row: &InstanceRow, workload: &WorkloadRow) -> Result<bool> {
    if workload.spec.update.wave_size.is_none() || !workload.is_current(row) {
        return Ok(false);
    }
    let rows = Cache::of(step.cx).of_workload(tx.view(), &workload.id)?;
    Ok(waves::is_proven(workload, rows.values(), step.now_ms))
}

/// Switches a stopped instance to the prepared version. If it is wanted up, the new version must then stay healthy for
/// `update.minHealthy` (`OPS-2`).
pub(super) fn swap(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    let update = &workload.spec.update;
    let Some(deadline_ms) = step.memo::<u64>()? else { return begin_swap(step, tx, row, workload) };
    if row.is_ready() {
        row.ops.downtime_ms = back_up(step, row).or(row.ops.downtime_ms);
        step.say(format!(
            "running {}{}",
            workload.label(row.version),
            downtime(row.ops.downtime_ms)
        ));
    }
    let has_exited = row.seen.phase == InstancePhase::Exited && row.is_reported();
    let passes_at = trial::passes_at(row, update, is_proven(step, tx, row, workload)?);
    let has_passed = row.is_ready() && passes_at.is_none_or(|at_ms| step.is_due(at_ms));
    let doubt = reach::doubt(&Snapshot::new(step.cx, tx.view()), workload, row)?;
    // The old version has stopped, so a router that says nothing is no reason to go back to it.
    let doubt = doubt.filter(|(doubt, _)| match doubt {
        Doubt::Absent | Doubt::Overdue => false,
        Doubt::Awaited => !step.is_due(deadline_ms),
        _ => true,
    });
    if !workload.is_up() || (doubt.is_none() && (has_passed || (row.is_ready() && step.cancelling)))
    {
        return Ok(Outcome::Done);
    }
    let fallback = versions::rollout(tx.view(), workload)?.and_then(|rollout| rollout.fallback);
    let is_superseded = !workload.is_current(row) && fallback != Some(row.version);
    let outcome = match trial::fails_at(row, update).filter(|(at_ms, _)| step.is_due(*at_ms)) {
        Some((_, fault)) => Outcome::Failed(fault.describe(row)),
        None if has_exited => Outcome::Failed(format!("{} exited", row.name)),
        None if row.is_ready() => match doubt {
            Some((Doubt::Failed, why)) => Outcome::Failed(why),
            Some(_) if step.cancelling || is_superseded => Outcome::Cancelled,
            Some((_, why)) => {
                step.say(why);
                step.poll_within(REACH_POLL_MS);
                return Ok(Outcome::Waiting);
            }
            None => return Ok(Outcome::Waiting),
        },
        None if step.cancelling || is_superseded => Outcome::Cancelled,
        None if row.seen.phase == InstancePhase::Stopped && step.is_due(deadline_ms) => {
            Outcome::Failed(format!("the agent of {} has not started it", row.name))
        }
        None => return Ok(Outcome::Waiting),
    };
    // `APP-5`: the next update starts from here, so that no older version gets the data in between.
    let is_replaced = is_superseded && !step.cancelling && matches!(outcome, Outcome::Cancelled);
    if is_replaced && row.seen.has_run() {
        let spec = version(tx, row, row.version)?.spec;
        if spec.writes() || row.keeps_image_data(&spec) {
            return Ok(outcome);
        }
    }
    // The agent may not undo this stop: clients would keep the address of the version that has failed.
    row.instance.apply(Event::SwitchOff, step.now_ms);
    exchange(step, row);
    if let Some(old) = versions::get(tx.view(), &row.workload, row.version)? {
        // `REALLOC-1`: the allocation still holds them.
        realloc::switch(tx, &old.spec.demand(row.id.clone()))?;
        renew_limits(tx, row)?;
    }
    Ok(outcome)
}

fn begin_swap(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &mut InstanceRow,
    workload: &WorkloadRow,
) -> Result<Outcome> {
    let Prepared { version: number, build, .. } = entry(step, row).clone();
    if number < row.version {
        step.say(format!("it already has the newer {}", workload.label(row.version)));
        return Ok(Outcome::Done);
    }
    let spec = version(tx, row, number)?.spec;
    let cluster = Snapshot::new(step.cx, tx.view());
    let can_run = (spec.task.build.is_none() || !build.is_empty())
        && (fits(&cluster, (workload, row), &spec)?
            || (needs_plugins(&cluster, (workload, row), &spec)?
                && realloc::switch(tx, &spec.demand(row.id.clone()))?));
    if !can_run {
        return Ok(Outcome::Failed(format!(
            "{} cannot run in the place of {}",
            workload.label(number),
            row.name
        )));
    }
    exchange(step, row);
    renew_limits(tx, row)?;
    row.restarts = workload.restarts;
    row.ops.build_error.clear();
    if row.ops.stopped || !workload.is_up() {
        step.say(format!("it has {}, and stays stopped", workload.label(number)));
        return Ok(Outcome::Done);
    }
    row.instance.apply(Event::SwitchOn, step.now_ms);
    row.trial = Some(Trial::default());
    step.remember(&(step.now_ms + workload.spec.update.health_deadline.ms()))?;
    step.say(format!("starting {}", workload.label(number)));
    Ok(Outcome::Waiting)
}
