//! The instances that use a volume, for the jobs that back it up, replace it or move it.
#![expect(
    clippy::missing_errors_doc,
    reason = "each function fails if a record cannot be read or written"
)]

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, Error, InstanceId, NodeId, Result, node::InstancePhase};
use palisade_instances::{
    InstanceData,
    volumes::{self, VolumeRow},
};
use palisade_jobs::{
    Edge, JobRequest, Outcome, Step, StepSpec,
    process::{Phase, Process, Site},
};
use palisade_node_config::wire::PULL_ONLY;
use palisade_state::{Tx, View};

use super::{
    delete::holders,
    policy::{instance_number, written_by},
};
pub use super::{
    delete::{discard_volume, wake_deletion},
    image_data::{Offer, give_to_next_instance, is_left_over, moves_in_drain},
    methods::find,
    policy::{Policy, is_opted_out, new_volume_warning, policy},
    trash::{authorize_purge, find_deleted, purge_deleted},
};
pub use crate::{
    adoption::Adoption,
    relocation::{Destination, Group, require_space},
    tenant_limits::require_volume_quota,
    written_files::announce_file,
};
use crate::{
    failover::images::Image,
    lookup::instances_of,
    ops::{self, templates},
    plan::can_run,
    records::{BY_NODE, INSTANCES, InstanceRow, RECONCILE_KIND, WORKLOADS},
    relocation::{candidates, next_version},
    spec::{BackupSpec, PREPARE_MS},
    store,
    task::OneOff,
    versions,
};

/// The instances of workloads that hold some volumes.
pub struct Users {
    rows: Vec<InstanceRow>,
    has_task: bool,
}

impl Users {
    /// As part of what the transaction has read.
    pub fn of(tx: &mut Tx, volumes: &[VolumeRow]) -> Result<Self> {
        let (mut rows, mut has_task) = (BTreeMap::new(), false);
        for volume in volumes {
            let found = holders(tx, volume)?;
            has_task |= volume.claimed_by.is_some() || found.len() < volume.users.len();
            rows.extend(found.into_iter().map(|row| (row.id.clone(), row)));
        }
        Ok(Self { rows: rows.into_values().collect(), has_task })
    }

    fn unfinished(&self) -> impl Iterator<Item = &InstanceRow> {
        self.rows.iter().filter(|row| !row.has_finished())
    }

    /// The ids of those that have not finished.
    #[must_use]
    pub fn ids(&self) -> Vec<InstanceId> {
        self.unfinished().map(|row| row.id.clone()).collect()
    }

    /// The names of those that a stop would interrupt.
    #[must_use]
    pub fn interrupted(&self) -> Vec<String> {
        let running = self.unfinished().filter(|row| row.is_live() && !row.ops.stopped);
        running.map(|row| row.name.clone()).collect()
    }

    /// Whether a batch task has one of the volumes.
    #[must_use]
    pub fn has_task(&self) -> bool {
        self.has_task
    }

    /// What must end before the users can be stopped.
    #[must_use]
    pub fn obstacle(&self) -> Option<String> {
        let busy = self.unfinished().find(|row| !row.is_live() || row.lease.is_some());
        match busy {
            _ if self.has_task => Some("a task that uses the volume".to_owned()),
            Some(row) if row.is_live() => Some(format!("the job that works on {}", row.name)),
            other => other.map(|row| format!("{}, which is stopping", row.name)),
        }
    }

    /// The id of a running instance of this workload.
    #[must_use]
    pub fn running(&self, workload: &str) -> Option<String> {
        let runs = |row: &&InstanceRow| row.is_live() && !row.is_off && row.seen.pid > 0;
        self.unfinished()
            .filter(runs)
            .find(|row| row.workload_name == workload)
            .map(|row| row.id.key())
    }

    /// Whether nothing can write to the volumes: this job has stopped every user, and their agent has confirmed that.
    #[must_use]
    pub fn are_stopped_by(&self, job: &str) -> bool {
        !self.has_task
            && self.unfinished().all(|row| {
                let has_stopped = row.place.is_none() || row.seen.phase == InstancePhase::Stopped;
                row.lease.as_deref() == Some(job) && row.is_off && has_stopped
            })
    }

    /// A job that drains and stops the users, and then runs `step`. However it ends, those that are left start again.
    /// With `awaits_start`, the job waits for that.
    pub fn stop_for(
        &self,
        view: &View,
        name: (&'static str, &str),
        step: StepSpec,
        awaits_start: bool,
    ) -> Result<JobRequest> {
        self.job(view, name, step, (awaits_start, false))
    }

    /// As [`Users::stop_for`], for a step that only reads. An agent that loses the control plane starts the users again.
    pub fn pause_for(
        &self,
        view: &View,
        name: (&'static str, &str),
        step: StepSpec,
    ) -> Result<JobRequest> {
        self.job(view, name, step, (true, true))
    }

    fn job(
        &self,
        view: &View,
        (template, subject): (&'static str, &str),
        mut step: StepSpec,
        (awaits_start, resumes): (bool, bool),
    ) -> Result<JobRequest> {
        let mut steps = Vec::new();
        let mut later = Vec::new();
        let middle = step.id().to_owned();
        for row in self.unfinished() {
            let workload = WORKLOADS.get(view, &row.workload.key())?;
            let workload =
                workload.ok_or_else(|| Error::not_found("workload", &row.workload_name))?.value;

            let chain = templates::Chain::new(view, row, &workload, None)?;
            let stop = if resumes { chain.pause_resumably().steps } else { chain.pause().steps };
            if let Some(last) = stop.last() {
                step = step.after(last.id(), Edge::AfterOk);
            }
            steps.extend(stop);

            let start = templates::Chain::new(view, row, &workload, None)?.reconcile().steps;
            later.extend(start.into_iter().map(|start| start.after(&middle, Edge::AfterAny)));
        }

        steps.push(step);
        if awaits_start {
            steps.extend(later);
        }
        templates::job(template, subject, steps, &self.rows)
    }

    /// Lets exclusive users on a lost node be replaced at once, because the lease of their volumes has stopped them.
    pub fn end_exclusive_wait(&self, cx: &Context, tx: &mut Tx) -> Result<()> {
        for row in self.unfinished().filter(|row| row.stops_within_ms.is_some()) {
            let mut data = InstanceData::from(row.instance.clone());
            data.stops_within_ms = None;
            store::save(cx, tx, row, Some(&InstanceRow { instance: data.into(), ..row.clone() }))?;
        }
        Ok(())
    }

    /// Has the users replaced, because `volume` is on another node than they were to run on.
    pub fn displace(&self, tx: &mut Tx, volume: &mut VolumeRow) -> Result<()> {
        volume.upkeep.displaced = self.ids();
        for row in self.unfinished() {
            tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
        }
        Ok(())
    }

    /// Has the users replaced, because `volume` is being set aside. One that has finished only gives the volume up, so that
    /// it does not run again (`WL-4`).
    pub fn release(&self, cx: &Context, tx: &mut Tx, volume: &mut VolumeRow) -> Result<()> {
        let held: Vec<_> = self.rows.iter().filter(|row| volume.is_held_by(row)).collect();
        for row in held {
            tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
            store::invalidate_all(tx, std::slice::from_ref(row))?;
            if row.has_finished() {
                let (mut after, mut held) = (row.clone(), row.volumes.clone());
                held.retain(|_, id| *id != volume.id);
                after.instance.set_volumes(held);
                store::save(cx, tx, row, Some(&after))?;
                volume.users.remove(&row.id);
            }
        }
        Ok(())
    }
}

impl Group {
    /// Why the instances do not serve from the group's volumes yet, if they do not.
    pub fn awaited(&self, view: &View) -> Result<Option<String>> {
        for user in self.users.values() {
            let (workload, mut count) = (&user.workload, 0);
            let is_shared = !workload.spec.shared_volumes().is_empty();
            for row in instances_of(view, &workload.id)? {
                if !row.is_counted() || !(is_shared || user.numbers.contains(&row.number)) {
                    continue;
                }
                let is_off = row.ops.stopped || !workload.is_up();
                let is_fine = is_off || row.is_ready() || row.has_finished();
                let is_awaited = |volume: &VolumeRow| {
                    volume.is_of_image()
                        && volume.instance() == row.name
                        && !volume.is_held_by(&row)
                };
                let lacks_volume = !row.has_finished() && self.volumes.iter().any(is_awaited);
                if !is_fine
                    || lacks_volume
                    || volumes::of(view, &row)?.iter().any(VolumeRow::is_aside)
                {
                    let why = Some(&row.seen.message).filter(|message| !message.is_empty());
                    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
                    return Ok(Some(format!("{} is not healthy{why}", row.name)));
                }
                count += 1;
            }
            if count < user.numbers.len() {
                return Ok(Some(format!("{} has not started its instances", workload.spec.name)));
            }
        }
        Ok(None)
    }

    /// How long the instances must stay healthy.
    #[must_use]
    pub fn min_healthy_ms(&self) -> u64 {
        self.users
            .values()
            .map(|user| user.workload.spec.update.min_healthy.ms())
            .max()
            .unwrap_or(0)
    }

    /// How long the instances may take to become healthy.
    #[must_use]
    pub fn health_deadline_ms(&self) -> u64 {
        let deadlines =
            self.users.values().map(|user| user.workload.spec.update.health_deadline.ms());
        deadlines.max().unwrap_or(0)
    }
}

/// The other volumes that an instance without `backup` writes to together with this one.
pub fn written_with(view: &View, volume: &VolumeRow) -> Result<Vec<VolumeRow>> {
    let mut names = BTreeSet::new();
    for row in candidates(view, &volume.tenant, &volume.name)? {
        let mut own = written_by(&row.spec, instance_number(volume));
        if row.spec.backed_up().next().is_none() && own.remove(&volume.name) {
            names.extend(own);
        }
    }

    let mut all = Vec::new();
    for name in names {
        all.extend(volumes::find(view, &volume.tenant, &name)?.filter(|other| other.used));
    }
    Ok(all)
}

/// The tenant and the name of each instance on a node that keeps data in a `VOLUME` of its image, and in no volume.
pub fn with_image_data(view: &View, node: &NodeId) -> Result<Vec<(String, String)>> {
    let mut all = Vec::new();
    for (_, row) in INSTANCES.by_index(view, BY_NODE, node.as_str())? {
        let workload = WORKLOADS.get(view, &row.value.workload.key())?;
        if workload.is_some_and(|own| row.value.keeps_loose_image_data(&own.value.spec)) {
            all.push((row.value.tenant, row.value.name));
        }
    }
    Ok(all)
}

/// The `backup` that prunes a volume's backups, or will once its workload is scaled up again.
pub fn retention(view: &View, volume: &VolumeRow) -> Result<Option<BackupSpec>> {
    let all = candidates(view, &volume.tenant, &volume.name)?;
    Ok(all.iter().find_map(|row| crate::effects::rules(&row.spec, &volume.name)).cloned())
}

/// Whether one of the instances that share a volume belongs to a workload with `backup`. It is cheaper than [`policy`].
pub fn has_user_with_backup(view: &View, volume: &VolumeRow) -> Result<bool> {
    let mut workloads = BTreeSet::new();
    for id in &volume.users {
        workloads.extend(INSTANCES.get(view, &id.key())?.map(|row| row.value.workload.key()));
    }
    for id in workloads {
        if WORKLOADS.get(view, &id)?.is_some_and(|row| row.value.spec.backup.is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Polls a step that has the node in its target pull the image of the workload whose id is its input.
pub fn pull(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let image = Image { workload: step.input()?, companion: None };
    pull_image(step, tx, &image)
}

/// As [`pull`], for a step whose input is an [`Image`].
pub(crate) fn pull_ahead(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let image: Image = step.input()?;
    pull_image(step, tx, &image)
}

/// The step's memo is the pull's deadline.
pub(crate) fn follow_pull(step: &mut Step<'_>, tx: &mut Tx, process: Process) -> Result<Outcome> {
    Ok(match process.phase {
        Phase::Ended if step.cancelling => Outcome::Cancelled,
        Phase::Ended if process.has_succeeded() => Outcome::Done,
        Phase::Ended => Outcome::Failed(process.message),
        _ if step.cancelling || step.memo()?.is_some_and(|at_ms| step.is_due(at_ms)) => {
            step.stop_process(tx, "the pull was stopped")?;
            Outcome::Waiting
        }
        _ => Outcome::Waiting,
    })
}

fn pull_image(step: &mut Step<'_>, tx: &mut Tx, image: &Image) -> Result<Outcome> {
    if let Some(process) = step.process(tx)? {
        return follow_pull(step, tx, process);
    }

    let view = tx.view().clone();
    let node = step.cx.ports.nodes.get()?.find(&view, &step.spec.target)?;
    let Some((node, stored)) = node.zip(WORKLOADS.get(&view, &image.workload)?) else {
        return Ok(Outcome::Done);
    };
    let workload = next_version(&view, stored.value)?;
    let spec = workload.spec.without_network();
    if !can_run(&node, &spec) || !node.capabilities().has_driver(PULL_ONLY) {
        return Ok(Outcome::Done);
    }

    let digest =
        versions::get(&view, &workload.id, workload.version)?.map(|version| version.image_digest);
    let companion = image.companion.and_then(|position| spec.companion_specs().nth(position));
    let (spec, digest) = companion.map_or((spec, digest), |companion| (companion, None));
    let name = format!("{}.pull", spec.name);
    let mut run =
        OneOff::new(&spec).instance(step.cx, &view, &name, &digest.unwrap_or_default())?;
    ops::as_pull(&mut run);

    step.remember(&(step.now_ms + PREPARE_MS))?;
    step.poll_within(PREPARE_MS);
    step.say(format!("node {} pulls the image of {}", node.name, spec.name));
    step.start_process(tx, run, Site::Node(&node))?;
    Ok(Outcome::Waiting)
}
