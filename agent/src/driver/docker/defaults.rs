//! What a new container gets where its spec is silent.
//!
//! These are added after the hash that decides whether a container is [reused](super::reuse). So a release can change them,
//! and a container from before that still keeps its files at its next restart.

use bollard::models::{ContainerCreateBody, ResourcesUlimits};
use palisade_node_config::network::default_host_name;
use palisade_proto::agent::InstanceSpec;
use rustix::process::{Resource, geteuid, getrlimit};

use super::connection::Connection;
use crate::driver::{Problem, network::Attachment};

/// The hard limit that systemd gives a service, and so one that an engine can grant even without privileges.
const OPEN_FILES: u64 = 524_288;
const ENGINE_SOCKETS: [&str; 2] = ["/docker.sock", "/podman.sock"];

impl Connection {
    pub(super) fn add_defaults(
        &self,
        spec: &InstanceSpec,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Problem> {
        // Podman raises the limit itself, and that of root says nothing about another user's engine.
        let has_other_limits = self.is_rootless && geteuid().is_root();
        if !self.is_podman && !has_other_limits {
            raise_open_files(body);
        }

        // A program with the engine's socket may find its own container by the host name, which the engine makes its id.
        let has_socket = spec
            .mounts
            .iter()
            .any(|mount| ENGINE_SOCKETS.iter().any(|socket| mount.host_path.ends_with(socket)));
        if let Some(attachment) = Attachment::of(spec)?.filter(|_| !has_socket) {
            body.hostname.get_or_insert_with(|| default_host_name(attachment.address));
        }
        Ok(())
    }
}

/// Docker 29 allows 1,024 by default. The agent's own hard limit shows what a restricted machine allows.
fn raise_open_files(body: &mut ContainerCreateBody) {
    let limits = body.host_config.get_or_insert_default().ulimits.get_or_insert_default();
    if limits.iter().any(|limit| limit.name.as_deref() == Some("nofile")) {
        return;
    }
    let allowed = getrlimit(Resource::Nofile).maximum.unwrap_or(OPEN_FILES);
    let most = i64::try_from(allowed.min(OPEN_FILES)).ok();
    limits.push(ResourcesUlimits { name: Some("nofile".to_owned()), soft: most, hard: most });
}
