//! Fills an empty volume with the files that the image has at its path.
//!
//! An engine does that only for volumes of its own, and it alone knows the files' owners. So it gets a volume that is bound
//! to a directory of the agent, in a container that never runs.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bollard::{
    models::{ContainerCreateBody, HostConfig, VolumeCreateRequest},
    query_parameters::CreateContainerOptions,
};
use hyper::Method;
use palisade_node_config::instance::Settings;
use palisade_proto::agent::{InstanceSpec, Mount};
use tokio::time::timeout;

use super::{
    api::{self, Image},
    connection::Connection,
    create::{LABEL_INSTANCE, LABEL_NAME, LABEL_NODE},
    idle,
    volumes::engine_mount,
};
use crate::{
    driver::{Problem, content::Filling, isolated_uid, prepare::io_problem},
    system::blocking,
};

/// Starts the names of the containers and engine volumes that this module creates.
pub(super) const PREFIX: &str = "palisade-fill-";
/// A copy fails once it has written nothing for so long.
const STALL_LIMIT: Duration = Duration::from_secs(120);
/// The engine responds only after the whole copy, and bollard needs some limit.
const REQUEST_LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);

impl Connection {
    /// Fills those of a spec's volumes that ask for it. The caller holds their locks.
    pub(super) async fn fill_volumes(
        &self,
        node_id: &str,
        (spec, settings): (&InstanceSpec, &Settings),
        image: &Image,
    ) -> Result<(), Problem> {
        let asks = |mount: &&Mount| {
            !mount.volume.is_empty()
                && settings.mounts.get(&mount.path).is_some_and(|own| own.from_image)
        };
        for mount in spec.mounts.iter().filter(asks) {
            let what = format!("cannot fill volume {} from the image", mount.volume_name);
            let fail = |error| io_problem(&what, &error);
            let (data, owner) = (mount.host_path.clone(), isolated_uid(&spec.user));
            let begun = blocking(move || Filling::begin(Path::new(&data), owner)).await;
            let Some(filling) = begun.flatten().map_err(fail)? else { continue };
            let name = format!("{PREFIX}{}", mount.volume);
            let labels = [(LABEL_NODE, node_id), (LABEL_INSTANCE, &spec.id), (LABEL_NAME, &name)];
            let body = ContainerCreateBody {
                labels: Some(labels.iter().map(|&(key, text)| (key.into(), text.into())).collect()),
                ..container(&name, &mount.path, image)
            };
            // An agent that ended in the middle of this has left both.
            self.remove_both(&name).await?;
            let copy = Box::pin(self.copy(&name, &filling.target, body));
            let copied = while_growing(&filling.target, STALL_LIMIT, copy).await;
            self.remove_both(&name).await?;
            let Some(copied) = copied else {
                let seconds = STALL_LIMIT.as_secs();
                let why = format!("{what}: the engine has copied nothing for {seconds} s");
                return Err(Problem::new("ENGINE_ERROR", why));
            };
            copied.map_err(|error| api::problem(&what, &error))?;
            blocking(move || filling.finish()).await.flatten().map_err(fail)?;
        }
        Ok(())
    }

    async fn copy(
        &self,
        name: &str,
        target: &Path,
        body: ContainerCreateBody,
    ) -> Result<(), bollard::errors::Error> {
        let device = target.display().to_string();
        let options = [("type", "none"), ("o", "bind"), ("device", &device)];
        let volume = VolumeCreateRequest {
            name: Some(name.to_owned()),
            driver: Some("local".to_owned()),
            driver_opts: Some(
                options.iter().map(|&(key, text)| (key.into(), text.into())).collect(),
            ),
            ..VolumeCreateRequest::default()
        };
        self.docker.create_volume(volume).await?;
        let options = CreateContainerOptions { name: Some(name.to_owned()), ..Default::default() };
        let docker = self.docker.clone().with_timeout(REQUEST_LIMIT);
        docker.create_container(Some(options), body).await?;
        if self.is_podman {
            // Podman fills volumes when it initialises a container. That then fails for lack of the command.
            let init = format!("/v4.0.0/libpod/containers/{name}/init");
            api::fetch(&self.socket, Method::POST, &init).await.map_err(std::io::Error::other)?;
        }
        Ok(())
    }

    async fn remove_both(&self, name: &str) -> Result<(), Problem> {
        self.remove(name).await?;
        self.remove_volume(name).await
    }
}

/// Awaits work that writes to a directory; `None` if the directory stays the same for `limit`.
async fn while_growing<F: Future + Unpin>(
    dir: &Path,
    limit: Duration,
    mut work: F,
) -> Option<F::Output> {
    let mut before = None;
    loop {
        if let Ok(output) = timeout(limit, &mut work).await {
            return Some(output);
        }

        let dir = dir.to_owned();
        let now = blocking(move || progress(dir)).await.ok()?;
        if before.replace(now) == Some(now) {
            return None;
        }
    }
}

/// A number that grows with each file and byte below a directory. It skips what the agent's user cannot read.
fn progress(root: PathBuf) -> u64 {
    let mut total = 0_u64;
    let mut dirs = vec![root];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            total = total.wrapping_add(1 + metadata.len());
            if metadata.is_dir() {
                dirs.push(entry.path());
            }
        }
    }
    total
}

fn container(volume: &str, path: &str, image: &Image) -> ContainerCreateBody {
    let declared = image.config.iter().flat_map(|config| &config.volumes).flat_map(BTreeMap::keys);
    let declared = declared.map(|other| Path::new("/").join(other));
    let others = declared.filter(|other| other != Path::new(path));
    let mut mounts = vec![engine_mount(volume.to_owned(), Path::new(path))];
    mounts.extend(others.map(|other| idle::in_memory(other.display().to_string())));
    ContainerCreateBody {
        image: Some(image.id.clone()),
        entrypoint: Some(vec![idle::PROGRAM.to_owned()]),
        host_config: Some(HostConfig {
            mounts: Some(mounts),
            network_mode: Some("none".to_owned()),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

#[cfg(test)]
mod tests {
    use std::{future, task::Poll};

    use super::*;

    #[tokio::test]
    async fn a_copy_may_outlast_the_limit_only_while_it_writes() {
        let (dir, limit) = (tempfile::tempdir().unwrap(), Duration::from_millis(1));
        fs::create_dir(dir.path().join("nested")).unwrap();

        // Only the limit's timer wakes it, so it needs several periods.
        let mut bytes = 0;
        let slow = future::poll_fn(|_| {
            bytes += 1;
            fs::write(dir.path().join("nested/file"), vec![0_u8; bytes]).unwrap();
            if bytes < 20 { Poll::Pending } else { Poll::Ready(()) }
        });
        assert_eq!(while_growing(dir.path(), limit, slow).await, Some(()));
        assert_eq!(while_growing(dir.path(), limit, future::pending::<()>()).await, None);
    }
}
