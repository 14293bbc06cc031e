//! The volumes that the steps of a pipeline mount with `shared: true`.
//!
//! Admission writes their full names into the steps. A short name is left only in an app's steps, where it means the
//! app's volume, and in what release 0.7.0 could have stored, where it means a volume that is named after the step.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Problems, Result,
    harms::{self, Harm, HarmKind},
};
use palisade_node_config::volume_names::{self, FULL_NAME_BYTES_MAX};
use palisade_state::{Tx, View};
use palisade_workloads::{
    spec::{MountEntry, TaskSpec},
    task_volumes,
};

use crate::{Pipeline, schedule::SCHEDULES};

/// The volume of a shared mount, unless it has a full name.
fn short_name(mount: &MountEntry) -> Option<&str> {
    mount
        .volume
        .as_deref()
        .filter(|name| mount.shared && volume_names::shared_scope(name).is_none())
}

impl Pipeline {
    /// The shared mounts of its steps, each after the name of its step.
    fn shared_mounts(&self) -> impl Iterator<Item = (&str, &MountEntry)> {
        self.steps.iter().flat_map(|step| {
            let mounts = step.task.iter().flat_map(|task| &task.mounts);
            mounts.filter(|mount| mount.shared).map(|mount| (step.name.as_str(), mount))
        })
    }

    /// The volumes that its short names stand for if they are stored as they are.
    fn volumes_of_steps(&self) -> BTreeSet<String> {
        let name = |(step, mount)| Some(volume_names::shared(step, short_name(mount)?));
        self.shared_mounts().filter_map(name).collect()
    }

    /// A task with the full names of the volumes that it shares within this pipeline.
    pub(crate) fn with_full_names(&self, mut task: TaskSpec) -> TaskSpec {
        for mount in &mut task.mounts {
            if let Some(name) = short_name(mount) {
                mount.volume = Some(volume_names::of_pipeline(&self.name, name));
            }
        }
        task
    }

    /// Gives the shared volumes their full names. A pipeline with the name and the mounts of a stored schedule keeps
    /// that schedule's volumes.
    pub(crate) fn name_shared_volumes(&mut self, view: &View) -> Result<()> {
        let schedule = SCHEDULES.get(view, &self.key())?.map(|row| row.value.pipeline);
        let schedule = schedule.filter(|stored| stored.app().is_none());
        let keeps_volumes = self.app().is_some()
            || schedule.is_some_and(|stored| stored.volumes_of_steps() == self.volumes_of_steps());
        if keeps_volumes {
            return Ok(());
        }

        let mut problems = Problems::default();
        for position in 0..self.steps.len() {
            let Some(task) = self.steps[position].task.take() else { continue };
            let task = self.with_full_names(task);
            for (at, mount) in task.mounts.iter().enumerate() {
                if let Some(name) = &mount.volume
                    && name.len() > FULL_NAME_BYTES_MAX
                {
                    problems.add(
                        format!("/steps/{position}/task/mounts/{at}/volume"),
                        format!(
                            "its full name {name} must have at most {FULL_NAME_BYTES_MAX} bytes"
                        ),
                    );
                }
            }
            self.steps[position].task = Some(task);
        }
        problems.into_result()
    }

    /// `HARM-1`: refuses to give a step a new volume in place of one with data that is named after the step. `schedule` is
    /// the stored pipeline of the same name.
    pub(crate) fn admit_shared_volumes(
        &self,
        cx: &Context,
        tx: &mut Tx,
        schedule: Option<&Self>,
    ) -> Result<()> {
        let prefix = volume_names::of_pipeline(&self.name, "");
        let old_in_schedule = schedule.map(Self::volumes_of_steps).unwrap_or_default();
        let mut found = Vec::new();
        for (step, mount) in self.shared_mounts() {
            let Some(new) = &mount.volume else { continue };
            let Some(name) = new.strip_prefix(&prefix) else { continue };
            let old = volume_names::shared(step, name);
            if !task_volumes::may_have_data(tx, &self.tenant, &old)? {
                continue;
            }

            // The new volume exists or is stored only if a user has decided for it.
            let mut stored = schedule.into_iter().flat_map(Self::shared_mounts);
            let is_decided = stored.any(|(_, other)| other.volume == mount.volume)
                || task_volumes::exists(tx, &self.tenant, new)?;
            if is_decided && !old_in_schedule.contains(&old) {
                continue;
            }

            let path = &mount.path;
            let message =
                format!("step {step} gets the volume {new} at {path}, but its data is in {old}");
            let hint = format!(
                "`shared: true` now shares a volume within the pipeline; to keep that data, replace \
                 `volume: {name}` with `volume: {old}` in each step that needs it"
            );
            found
                .push(Harm::new(HarmKind::StrandData, format!("volume/{old}"), message).hint(hint));
        }
        harms::admit(cx, tx, found)
    }
}
