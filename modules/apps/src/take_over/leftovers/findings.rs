//! Decides which of a node's volumes and directories can be mistaken for an app's data, and what to do about them.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Open, Result, node::Node, time::rfc3339};
use palisade_instances::volumes::VOLUMES;
use palisade_node_config::{
    compose::{Leftover, Leftovers},
    volume_names::{is_aside, is_docker_name, shared, shared_scope},
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{records::AppRow, take_over::Completed};

/// What was found.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppLeftoverKind")]
pub enum Kind {
    /// The engine has a volume with Compose's name for one of the app's.
    EngineVolume,
    /// The volumes and directories that a take-over has copied.
    OldCopy,
    /// The containers that a take-over has stopped.
    OldContainers,
}

/// Something on a node that looks like a part of an app, and is not.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppLeftover {
    /// What it is.
    pub kind: Open<Kind>,
    /// The app's name.
    pub app: String,
    /// The app's tenant.
    pub tenant: String,
    /// The name of the node.
    pub node_name: String,
    /// What can go wrong.
    pub message: String,
    /// What to use in its place.
    pub hint: String,
    /// Always empty: a take-over sets the old copy aside itself.
    pub commands: Vec<String>,
}

/// By tenant, the names of the live shared volumes. Only those have names under Compose.
pub(crate) fn shared_volumes(view: &View) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut all = BTreeMap::<String, BTreeSet<String>>::new();
    for (_, row) in VOLUMES.all(view)? {
        let volume = row.value;
        if volume.deletion.is_none()
            && !is_aside(&volume.name)
            && shared_scope(&volume.name).is_some()
        {
            all.entry(volume.tenant).or_default().insert(volume.name);
        }
    }
    Ok(all)
}

/// An app whose leftovers are wanted.
pub(crate) struct Subject {
    pub app: AppRow,
    pub taken_over: Option<Completed>,
    volumes: BTreeSet<String>,
}

impl Subject {
    pub(crate) fn new(
        taken_over: Option<Completed>,
        app: AppRow,
        shared_volumes: &BTreeMap<String, BTreeSet<String>>,
    ) -> Self {
        let mut volumes = BTreeSet::new();
        if let Some(all) = shared_volumes.get(&app.tenant) {
            let prefix = shared(&app.name, "");
            let own = all.range(prefix.clone()..).take_while(|name| name.starts_with(&prefix));
            let named = app.named.iter().filter_map(|entry| all.get(&entry.volume));
            volumes.extend(own.chain(named).filter(|name| app.has_volume(name)).cloned());
        }
        Self { app, taken_over, volumes }
    }

    pub(crate) fn has_volumes(&self) -> bool {
        !self.volumes.is_empty()
    }

    pub(crate) fn findings(
        &self,
        answers: &[(Node, Leftovers)],
        is_visible: impl Fn(&Node) -> bool,
    ) -> Vec<AppLeftover> {
        // The nodes of `palisade dev` share an engine, and a volume of the old copy needs no finding of its own.
        let (mut found, mut reported) = (Vec::new(), BTreeSet::new());
        if let Some(taken) = &self.taken_over
            && let Some((node, there)) =
                answers.iter().find(|(node, _)| node.id.key() == taken.choice.node)
        {
            let old = old_copy(taken, there);
            reported.extend(old.iter().map(|data| (&there.engine, &data.source)));
            found.extend(self.of_take_over(taken, node, there, &old));
        }

        for (node, there) in answers.iter().filter(|(node, _)| is_visible(node)) {
            for Leftover { source, .. } in &there.data {
                if let Some(volume) = self.volume_named(source)
                    && reported.insert((&there.engine, source))
                {
                    found.push(self.of_engine_volume(node, source, volume));
                }
            }
        }
        found
    }

    /// The app's volume for which Compose would use the engine's volume of this name.
    fn volume_named(&self, source: &str) -> Option<&String> {
        let entry = self.app.named.iter().find(|entry| entry.name == source);
        let by_entry = entry.and_then(|entry| self.volumes.get(&entry.volume));
        by_entry.or_else(|| self.volumes.iter().find(|volume| is_docker_name(source, volume)))
    }

    fn finding(&self, kind: Kind, node: &Node, message: String, hint: String) -> AppLeftover {
        let (app, tenant) = (self.app.name.clone(), self.app.tenant.clone());
        AppLeftover {
            kind: kind.into(),
            app,
            tenant,
            node_name: node.name.clone(),
            message,
            hint,
            commands: Vec::new(),
        }
    }

    fn how_to_save(&self, volume: &str) -> String {
        let tenant = match self.app.tenant.as_str() {
            "" => String::new(),
            tenant => format!(" --tenant {tenant}"),
        };
        format!("`palisade volume cp {volume}: NEW-DIRECTORY{tenant}` saves the app's data")
    }

    fn of_engine_volume(&self, node: &Node, source: &str, volume: &str) -> AppLeftover {
        let message = format!(
            "node {} has Docker's volume {source}, which app {} does not use, so a script with `docker run -v \
             {source}:…` neither saves nor restores its data",
            node.name, self.app.name
        );
        let hint = format!(
            "{}; if Docker's volume has nothing that you need, remove it there",
            self.how_to_save(volume)
        );
        self.finding(Kind::EngineVolume, node, message, hint)
    }

    fn of_take_over(
        &self,
        taken: &Completed,
        node: &Node,
        there: &Leftovers,
        old: &[&Leftover],
    ) -> Vec<AppLeftover> {
        let (app, project, at) = (&self.app.name, &taken.choice.project, rfc3339(taken.at_ms));
        let day = at.split('T').next().unwrap_or_default();
        let has_containers = there.projects.contains(project);
        let has_data = old.iter().any(|data| !self.is_project(taken, data));

        let mut found = Vec::new();
        // The project's own directory never goes, so it alone keeps no finding alive.
        if has_data || (has_containers && !old.is_empty()) {
            let names = old.iter().map(|data| match data.source.as_str() {
                path if path.starts_with('/') => path.to_owned(),
                name => format!("Docker's volume {name}"),
            });
            let message = format!(
                "node {} still has the data of the Compose project {project} as it was on {day}, and a script that \
                 reads it gets nothing that app {app} has written since: {}",
                node.name,
                Vec::from_iter(names).join(", ")
            );
            let mut hint = self.how_to_save("VOLUME");
            if has_data {
                hint += "; see docs/guides/compose.md#old-scripts";
            } else {
                hint += "; the project's own directory stays, and this ends when you remove the old containers";
            }
            found.push(self.finding(Kind::OldCopy, node, message, hint));
        }

        if has_containers {
            let message = format!(
                "the old containers of the Compose project {project} on node {} have no data from after {day}, so \
                 `docker compose up` would fail or serve old data",
                node.name
            );
            let hint = format!("before you return to Compose, {}", self.how_to_save("VOLUME"));
            found.push(self.finding(Kind::OldContainers, node, message, hint));
        }
        found
    }

    /// Whether a source is the project's own directory, or has that in it. The volume of `.` is `dir`, and that of `..`
    /// is `dir-up`.
    fn is_project(&self, taken: &Completed, data: &Leftover) -> bool {
        let own = shared(&self.app.name, "dir");
        let mut volumes = taken.choice.volumes.iter().filter(|(_, source)| **source == data.source);
        data.is_project || volumes.any(|(volume, _)| volume.trim_end_matches("-up") == own)
    }
}

/// The sources of a take-over that still exist. A directory that was created afterwards is another one, unless it is
/// empty: Docker creates such a one when a script mounts a directory that was set aside.
fn old_copy<'a>(taken: &Completed, there: &'a Leftovers) -> Vec<&'a Leftover> {
    let is_source =
        |data: &Leftover| taken.choice.volumes.values().any(|source| *source == data.source);
    let is_old = |data: &Leftover| data.is_empty || data.created_at_ms <= taken.at_ms;
    there.data.iter().filter(|data| is_source(data) && is_old(data)).collect()
}
