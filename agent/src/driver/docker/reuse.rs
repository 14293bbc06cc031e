//! Starts the container of the previous run again, so that a restart keeps its files.
//!
//! A label holds a hash of all that a container was created from. The next run gets the container if it would create the
//! same one. The hash covers secrets, so it is only in the engine, which has their values anyway (`SEC-12`).

use bollard::models::ContainerCreateBody;
use palisade_node_config::instance::{NETWORK, Role, Settings, instance_of};
use palisade_proto::agent::InstanceSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{
    ENGINE_UNAVAILABLE, Inner,
    api::{self, Inspected},
    connection::Connection,
    create,
    record::{Entry, Record},
};
use crate::driver::{Problem, Size};

const LABEL_CONFIG: &str = "palisade.config";

/// What the engine said of a container's previous run. It keeps saying that until the next one has started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Earlier {
    pub(super) started_at: String,
    pub(super) oom_killed: bool,
}

/// Whether a task's container outlives its run.
pub(super) fn is_wanted(settings: &Settings) -> bool {
    !settings.container.fresh_on_restart && settings.role != Role::Init && settings.attach.is_none()
}

/// A request without its order, and without the values that the engine can change later. It cannot remove a limit.
fn fixed_part(body: &ContainerCreateBody) -> ContainerCreateBody {
    let mut body = body.clone();
    body.exposed_ports.iter_mut().for_each(|all| all.sort());
    let host = body.host_config.get_or_insert_default();
    host.mounts.iter_mut().for_each(|all| all.sort_by_key(|one| one.target.clone()));
    host.binds.iter_mut().for_each(|all| all.sort());
    for limit in [&mut host.memory, &mut host.memory_swap, &mut host.cpu_quota] {
        *limit = limit.and(Some(1));
    }
    (host.cpu_shares, host.cpuset_cpus, host.cpuset_mems) = (None, None, None);
    body
}

impl Connection {
    /// Adds the hash to a complete request.
    pub(super) async fn label_config(
        &self,
        spec: &InstanceSpec,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Problem> {
        // A container cannot start on a network that was removed and created again.
        let mut network = Value::Null;
        let mode = body.host_config.as_ref().and_then(|host| host.network_mode.as_ref());
        if let Some(name) = mode.filter(|_| body.networking_config.is_some()) {
            network =
                api::get(&self.socket, &format!("/networks/{name}")).await?.unwrap_or_default();
        }
        let links = Vec::from_iter(spec.file_entries.iter().map(|one| (&one.path, &one.content)));
        let mut all = json!([fixed_part(body), links, network["Id"]]);
        all.sort_all_objects();
        let hash = hex::encode(Sha256::digest(all.to_string()));
        body.labels.get_or_insert_default().insert(LABEL_CONFIG.to_owned(), hash);
        Ok(())
    }

    /// The container of the previous run with the spec's limits, if it is the one that `body` would create.
    pub(super) async fn reusable(
        &self,
        last: &Record,
        spec: &InstanceSpec,
        body: &ContainerCreateBody,
    ) -> Result<Option<Inspected>, Problem> {
        let Some(id) = &last.kept else { return Ok(None) };
        let wanted = body.labels.as_ref().and_then(|all| all.get(LABEL_CONFIG));
        let is_same = |found: &Inspected| {
            found.config.labels.as_ref().and_then(|all| all.get(LABEL_CONFIG)) == wanted
                && !found.state.is_being_removed()
        };
        let Some(found) = self.inspect(id).await?.filter(is_same) else { return Ok(None) };
        match self.resize(id, &Size::of(spec), None).await {
            Ok(()) => Ok(Some(found)),
            Err(problem) if problem.code == ENGINE_UNAVAILABLE => Err(problem),
            Err(problem) => {
                tracing::warn!(instance = spec.id, %problem, "its new limits need a new container");
                Ok(None)
            }
        }
    }
}

impl Inner {
    /// Removes the container that an instance keeps for its next run. Without an engine, a later sweep does that.
    pub(super) async fn discard_kept(&self, entry: &Entry) {
        let kept = entry.read(|record| record.kept.clone().filter(|_| !record.is_running()));
        if let Some((container, engine)) = kept.zip(self.engine().ok()) {
            self.discard(&engine, &container).await;
        }
    }

    /// The stopped containers that share the network of this one. Podman does not remove it before them.
    pub(super) async fn dependents(
        &self,
        engine: &Connection,
        found: &Inspected,
    ) -> Result<Vec<String>, Problem> {
        let node = &self.context.node_id;
        let task = create::owner(node, &found.name, &found.config.labels);
        let Some(task) = task.filter(|id| engine.is_podman && id.ends_with(NETWORK)) else {
            return Ok(Vec::new());
        };
        let mut all = engine.containers().await?;
        all.retain(|one| {
            let other = one.names.iter().find_map(|name| create::owner(node, name, &one.labels));
            other.is_some_and(|other| other != task && instance_of(other) == instance_of(task))
                && !one.is_running()
        });
        Ok(all.into_iter().map(|one| one.id).collect())
    }
}
