//! Volumes and host paths on a simulated machine.
//!
//! A real agent prepares mounts in the file system. So the simulator takes them out of a spec on its way to the agent,
//! and gives them back to the process when it starts. The agent's own refusal to mount a volume twice is thereby left
//! out, and cannot hide a control plane that asks for it.

use futures::{FutureExt, future::BoxFuture};
use palisade_agent::{commands::Executor, driver::Problem};
use palisade_proto::agent::{InstanceSpec, NodeSpec};
use serde_json::{Value, json};

use super::{driver::Rig, machine::Machine, rows::text};

impl Machine {
    /// Moves the mounts of a node's spec to the machine.
    pub(super) fn take_mounts(&self, spec: &mut NodeSpec) {
        for instance in &mut spec.instances {
            super::network::disguise(instance);
            if let Some(driver) = instance.driver.strip_suffix(".v2") {
                instance.driver = driver.to_owned();
            }
            // Templates are expanded with the mounts. The driver still gets the secrets that they name.
            instance.expand = false;
            let mounts = std::mem::take(&mut instance.mounts);
            if !mounts.is_empty() {
                self.state().mounts.insert(instance.id.clone(), mounts);
            }
        }
    }

    /// An instance's spec as the control plane sent it.
    pub(super) fn with_mounts(&self, spec: &InstanceSpec) -> InstanceSpec {
        let mounts = self.state().mounts.get(&spec.id).cloned().unwrap_or_default();
        InstanceSpec { mounts, ..spec.clone() }
    }

    /// The instance that runs with a volume.
    pub(super) fn user_of(&self, volume: &str) -> Option<String> {
        let state = self.state();
        let mut running = state.procs.iter().filter(|(_, proc)| proc.runs() || proc.is_starting());
        let user = running.find(|(_, proc)| proc.spec.mounts.iter().any(|m| m.volume == volume));
        user.map(|(id, _)| id.clone())
    }
}

/// Carries out the command `volume.delete`.
pub(super) struct VolumeDeleter(pub(super) Rig);

impl Executor for VolumeDeleter {
    fn kind(&self) -> &'static str {
        "volume.delete"
    }

    fn run(&self, payload: Value) -> BoxFuture<'static, Result<Value, Problem>> {
        let rig = self.0.clone();
        async move {
            if rig.is_gone() {
                return std::future::pending().await;
            }
            let (volume, name) = (text(&payload, "/volume"), &rig.machine.name);
            if let Some(user) = rig.machine.user_of(volume) {
                return Err(Problem::new("VOLUME_IN_USE", format!("{user} runs with it")));
            }
            let request = serde_json::from_value(payload.clone());
            rig.remove_volume(
                &request.map_err(|error| Problem::new("INVALID_PAYLOAD", error.to_string()))?,
            )?;
            rig.fleet.nodes.tell(|| format!("{name}: volume {volume} is deleted"));
            rig.fleet.checks().data.deleted(name, volume);
            Ok(json!({}))
        }
        .boxed()
    }
}
