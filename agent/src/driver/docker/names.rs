//! Gives running containers the names that their specs ask for, so that `docker exec NAME` finds them.
//!
//! A container is created under its own name, renamed while it runs, and renamed back when it stops. So a name never
//! makes a start fail, changes without a restart, and is free for a successor or for Compose.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use hyper::Method;
use palisade_history_wire::{APP_LABEL, TENANT_LABEL};
use palisade_node_config::instance::{CONTAINER_NAME_LABEL, companion_id, is_container_name};
use palisade_proto::agent::InstanceSpec;
use tokio::time::timeout;

use super::{
    Inner,
    api::{self, Listed},
    connection::Connection,
    create::{self, LABEL_NAME},
    lock,
};
use crate::{
    driver::{Problem, isolated_uid, prepare::io_problem},
    system::{blocking, if_found},
};

/// How long a start or a stop waits for the names. A sweep does what is left.
const WAIT_LIMIT: Duration = Duration::from_secs(3);
/// What the name of a stopped container of Compose ends with once its successor here has taken the name.
const SET_ASIDE: &str = "-before-palisade";
const LABEL_PROJECT: &str = "com.docker.compose.project";

/// The name that a task asks for.
#[derive(Clone, PartialEq, Eq)]
struct Claim {
    name: String,
    tenant: String,
    app: String,
}

/// By task id.
type Claims = BTreeMap<String, Claim>;

#[derive(Default)]
pub(super) struct Names {
    /// `None` until the node's spec is known.
    claims: Mutex<Option<Claims>>,
    renaming: tokio::sync::Mutex<()>,
}

fn claims(tasks: &[InstanceSpec]) -> Claims {
    let mut all = Claims::new();
    // An isolated tenant must not get what the node's scripts send to a name.
    for spec in tasks.iter().filter(|spec| isolated_uid(&spec.user).is_none()) {
        for (key, name) in &spec.labels {
            let id = match key.strip_prefix(CONTAINER_NAME_LABEL) {
                Some("") => spec.id.clone(),
                Some(rest) if rest.starts_with('.') => companion_id(&spec.id, &rest[1..]),
                _ => continue,
            };
            if is_container_name(name) {
                let [tenant, app] = [TENANT_LABEL, APP_LABEL]
                    .map(|key| spec.labels.get(key).cloned().unwrap_or_default());
                all.insert(id, Claim { name: name.clone(), tenant, app });
            }
        }
    }
    all
}

impl Listed {
    /// Docker also lists the names of links, which have a second slash.
    fn name(&self) -> &str {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or_default()
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Whether it is a stopped container of the Compose project that has become this app.
    fn is_replaced_by(&self, app: &str) -> bool {
        matches!(self.state.as_str(), "exited" | "created" | "stopped")
            && self.label(LABEL_PROJECT).is_some_and(|project| project.replace('_', "-") == app)
    }

    /// Returns whether it has the name now.
    async fn rename(&mut self, engine: &Connection, name: &str) -> Result<bool, Problem> {
        let path = format!("/containers/{}/rename?name={name}", self.id);
        let response = api::fetch(&engine.socket, Method::POST, &path).await;
        let (status, body) = response.map_err(api::unavailable)?;
        if status.is_success() {
            self.names = vec![name.to_owned()];
        } else {
            let why = api::shortened(&String::from_utf8_lossy(&body));
            tracing::warn!(container = self.id, name, why, "cannot rename a container");
        }
        Ok(status.is_success())
    }
}

fn write_marker(dir: &Path, container: &str) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::File::create(dir.join(container))?;
    fs::File::open(dir)?.sync_all()
}

fn remove_old_markers(dir: &Path, containers: &[Listed]) -> io::Result<()> {
    for marker in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        let marker = marker?;
        if containers.iter().all(|container| marker.file_name() != *container.id) {
            fs::remove_file(marker.path())?;
        }
    }
    Ok(())
}

impl Inner {
    /// It has an empty file for each container that may have been renamed.
    fn markers(&self) -> PathBuf {
        self.context.dir.join("renamed")
    }

    pub(super) fn was_renamed(&self, container: &str) -> bool {
        self.markers().join(container).exists()
    }

    /// `DOCKER-1` As [`create::owner`], also for a container that this driver has renamed.
    pub(super) fn owner_of<'a>(&self, container: &'a Listed) -> Option<&'a str> {
        let own_name = container.label(LABEL_NAME)?;
        create::owner(&self.context.node_id, own_name, &container.labels)
            .filter(|_| container.name() == own_name || self.was_renamed(&container.id))
    }

    pub(super) fn asks_for_name(&self, id: &str) -> bool {
        lock(&self.names.claims).as_ref().is_some_and(|claims| claims.contains_key(id))
    }

    pub(super) fn follow_names(self: &Arc<Self>, tasks: &[InstanceSpec]) {
        let new = claims(tasks);
        if lock(&self.names.claims).replace(new.clone()).unwrap_or_default() != new {
            let inner = self.clone();
            self.spawn(async move { inner.update_names().await });
        }
    }

    /// Renames what needs it. A failure affects no instance.
    pub(super) async fn update_names(&self) {
        let has_claims = lock(&self.names.claims).as_ref().is_some_and(|all| !all.is_empty());
        if !has_claims && !self.markers().exists() {
            return;
        }
        match timeout(WAIT_LIMIT, Box::pin(self.rename_all())).await {
            Ok(Ok(())) => {}
            Ok(Err(problem)) => tracing::warn!(%problem, "cannot update the names of containers"),
            Err(_) => tracing::warn!("the engine is slow to rename containers"),
        }
    }

    async fn rename_all(&self) -> Result<(), Problem> {
        let _renaming = self.names.renaming.lock().await;
        let engine = self.engine()?;
        let mut all = engine.containers().await?;
        let claims = lock(&self.names.claims).clone();

        for container in &mut all {
            let Some(task) = self.owner_of(container) else { continue };
            let own_name = container.label(LABEL_NAME).unwrap_or_default().to_owned();
            let is_claimed = claims.as_ref().is_none_or(|claims| {
                claims.get(task).is_some_and(|claim| claim.name == container.name())
            });
            if container.name() != own_name && !(is_claimed && container.is_running()) {
                container.rename(&engine, &own_name).await?;
            }
        }

        // Only one that runs again gets its name back. Otherwise `docker start NAME` would start the old version.
        for position in 0..all.len() {
            let old = &all[position];
            if let Some(name) = old.name().strip_suffix(SET_ASIDE).map(str::to_owned)
                && old.is_running()
                && self.was_renamed(&old.id)
                && self.owner_of(old).is_none()
                && all.iter().all(|other| other.name() != name)
            {
                all[position].rename(&engine, &name).await?;
            }
        }

        if let Some(claims) = &claims {
            for task in claims.keys() {
                self.give_name(&engine, &mut all, claims, task).await?;
            }
        }
        remove_old_markers(&self.markers(), &all)
            .map_err(|error| io_problem("cannot forget a renamed container", &error))
    }

    async fn give_name(
        &self,
        engine: &Connection,
        all: &mut [Listed],
        claims: &Claims,
        task: &str,
    ) -> Result<(), Problem> {
        let Some((claim, entry)) = claims.get(task).zip(self.entry(task)) else { return Ok(()) };
        let (name, record) = (&claim.name, entry.get());
        let is_own =
            |listed: &Listed| record.running_container() == Some(&listed.id) && listed.is_running();
        let Some(own) = all.iter().position(is_own) else { return Ok(()) };
        let holder = all.iter().position(|other| other.name() == name);
        let holding_task = holder.and_then(|holder| self.owner_of(&all[holder]));
        let is_of_same_app =
            |other: &Claim| (&other.tenant, &other.app) == (&claim.tenant, &claim.app);

        let obstacle = if holding_task.and_then(|id| claims.get(id)).is_some_and(is_of_same_app) {
            // That is itself, or a predecessor that will pass the name on.
            None
        } else if holding_task.is_some() || record.lost_name == *name {
            // It must not get the name later, while the other app's container restarts.
            if record.lost_name != *name {
                entry.store(|record| record.lost_name.clone_from(name)).await?;
            }
            Some("another app on its node had that name first")
        } else if holder.is_some_and(|holder| !all[holder].is_replaced_by(&claim.app)) {
            Some("another container on its node has that name")
        } else {
            if let Some(holder) = holder {
                self.mark_and_rename(engine, &mut all[holder], &format!("{name}{SET_ASIDE}"))
                    .await?;
            }
            let is_renamed = self.mark_and_rename(engine, &mut all[own], name).await?;
            (!is_renamed).then_some("the engine has refused that; see the agent's log")
        };

        let problem = obstacle.map(|why| {
            Problem::new(
                "CONTAINER_NOT_RENAMED",
                format!("its container is not named {name}: {why}"),
            )
        });
        entry.update(|record| record.name_problem = problem);
        Ok(())
    }

    async fn mark_and_rename(
        &self,
        engine: &Connection,
        container: &mut Listed,
        name: &str,
    ) -> Result<bool, Problem> {
        let (dir, id) = (self.markers(), container.id.clone());
        let written = blocking(move || write_marker(&dir, &id)).await.flatten();
        written.map_err(|error| io_problem("cannot record a renamed container", &error))?;
        container.rename(engine, name).await
    }
}
