//! Decides which data of a Compose project belongs in which volume of an app.

use std::collections::{BTreeMap, BTreeSet};

use palisade_node_config::{
    compose::{Data, Project},
    volume_names::{DIRECTORY_PREFIX, image_path, is_docker_name, of_shared_mount},
};
use palisade_workloads::{
    apps::take_over::volume_at,
    spec::{MountEntry, WorkloadSpec},
};

use crate::document::{VolumeEntry, slug};

/// An app, as far as its data is concerned.
pub(crate) struct Wanted<'a> {
    pub app: &'a str,
    pub specs: &'a [WorkloadSpec],
    pub entries: &'a [VolumeEntry],
    /// The names of the volumes that are not new: they have data, or the app has been deployed with them.
    pub existing: BTreeSet<String>,
    /// Those of them that a take-over leaves as they are.
    pub kept: BTreeSet<String>,
    /// No deploy of it has succeeded.
    pub is_new: bool,
}

/// What a take-over of one project would do.
#[derive(Default)]
pub(crate) struct Matched {
    /// See [`super::Choice::volumes`].
    pub volumes: BTreeMap<String, String>,
    /// Some of those volumes are new, so a plain deploy would start without their data.
    pub fills_new_volume: bool,
    pub warnings: BTreeSet<String>,
    /// The volumes for directories that would start empty, because no container shows where those are.
    pub unlocated: BTreeSet<String>,
}

fn is_directory(mount: &MountEntry) -> bool {
    mount.volume.as_ref().is_some_and(|name| name == "dir" || name.starts_with(DIRECTORY_PREFIX))
}

fn subpath_at<'s>(spec: &'s WorkloadSpec, path: &str) -> Option<&'s String> {
    spec.task.mounts.iter().find(|mount| mount.path == path)?.subpath.as_ref()
}

impl Wanted<'_> {
    /// Each mount of a volume, with the name that it has for the first instance.
    pub(crate) fn mounts(&self) -> impl Iterator<Item = (String, &MountEntry)> {
        self.specs.iter().flat_map(|spec| {
            let mounts = spec.task.mounts.iter();
            mounts.filter_map(|mount| Some((volume_at(spec, 1, &mount.path)?, mount)))
        })
    }

    /// Whether its deploy may create a volume.
    pub(crate) fn lacks_data(&self) -> bool {
        self.is_new || self.mounts().any(|(name, _)| !self.existing.contains(&name))
    }

    /// The engine's volume that Compose would mount for the same files.
    fn by_name<'p>(&self, volume: &str, project: &'p Project) -> Option<&'p Data> {
        let mut named = self.entries.iter().filter(|entry| !entry.name.is_empty());
        let entry = named.find(|entry| of_shared_mount(self.app, &entry.volume) == volume);
        project.volumes.iter().find(|data| match entry {
            Some(entry) => data.source == entry.name,
            None => is_docker_name(&data.source, volume),
        })
    }

    fn spec_of(&self, service: &str) -> Option<&WorkloadSpec> {
        self.specs
            .iter()
            .find(|spec| spec.app.iter().any(|own| slug(&own.service) == slug(service)))
    }

    /// Whether a project has the app's name. Otherwise a node has found it by its directory.
    pub(crate) fn has_name_of(&self, project: &str) -> bool {
        project.replace('_', "-").trim_matches('-') == self.app
    }

    /// Whether a project can be the app's. Another one can have a directory of the same name.
    pub(crate) fn resembles(&self, project: &Project) -> bool {
        let mut services = project.containers.iter().map(|container| &container.service);
        self.has_name_of(&project.name) || services.any(|service| self.spec_of(service).is_some())
    }

    /// A volume gets the data of its name, or else what its service has at the same path.
    pub(crate) fn match_with(&self, project: &Project) -> Matched {
        let mut sources: BTreeMap<String, &Data> = BTreeMap::new();
        for (name, _) in self.mounts() {
            sources.extend(self.by_name(&name, project).map(|data| (name, data)));
        }
        for container in &project.containers {
            let Some(spec) = self.spec_of(&container.service) else { continue };
            for data in &container.mounts {
                // A part comes with the directory that it is in.
                if subpath_at(spec, &data.path).is_none()
                    && let Some(name) = volume_at(spec, container.number, &data.path)
                    && (image_path(&name).is_none() || (data.is_anonymous && self.is_new))
                {
                    sources.entry(name).or_insert(data);
                }
            }
        }
        sources.retain(|_, data| data.directory.is_some());

        let mut matched =
            Matched { warnings: self.left_behind(project, &sources), ..Matched::default() };
        for (name, mount) in self.mounts() {
            if sources.contains_key(&name) || self.kept.contains(&name) {
                continue;
            } else if self.existing.contains(&name) {
                matched
                    .warnings
                    .insert(format!("no data was found for {name}, which stays as it is"));
            } else if is_directory(mount) && mount.seed.is_none() && project.containers.is_empty() {
                matched.unlocated.insert(name);
            } else {
                let start = if mount.seed.is_some() { "with your local files" } else { "empty" };
                matched
                    .warnings
                    .insert(format!("no data was found for {name}, which starts {start}"));
            }
        }
        for (name, Data { source, .. }) in sources {
            if self.kept.contains(&name) {
                matched.warnings.insert(format!(
                    "{source} is not copied, because the cluster has the volume {name} already"
                ));
            } else {
                matched.fills_new_volume |= !self.existing.contains(&name);
                matched.volumes.insert(name, source.clone());
            }
        }
        matched
    }

    /// Names the neighbours, the services and the data that the app will not have.
    fn left_behind(
        &self,
        project: &Project,
        sources: &BTreeMap<String, &Data>,
    ) -> BTreeSet<String> {
        let mut warnings = BTreeSet::new();
        if !project.neighbours.is_empty() {
            warnings.insert(format!(
                "the app's services will lose their network with {}, which Docker runs; take those over too, or connect \
                 them through published ports",
                project.neighbours.join(", ")
            ));
        }
        for container in &project.containers {
            let (service, spec) = (&container.service, self.spec_of(&container.service));
            let mut sidecars = self.specs.iter().flat_map(|spec| &spec.sidecars);
            if container.is_running
                && spec.is_none()
                && sidecars.all(|own| own.name != slug(service))
            {
                warnings
                    .insert(format!("{service} is stopped too, and the app has no such service"));
            }

            for Data { source, path, is_writable, .. } in &container.mounts {
                let mut mounts = spec.iter().flat_map(|spec| &spec.task.mounts);
                let stays = mounts.any(|mount| {
                    mount.path == *path && (mount.host_path.is_some() || mount.remote.is_some())
                });
                // This is what a read-only directory becomes if the user's machine lacks it.
                let is_empty =
                    spec.is_some_and(|spec| spec.task.container.tmpfs.contains_key(path));
                let subpath = spec.and_then(|spec| subpath_at(spec, path));
                let is_copied = sources.values().any(|data| {
                    data.source == *source
                        || subpath.is_some_and(|part| format!("{}/{part}", data.source) == *source)
                });
                if (*is_writable || is_empty) && !stays && !is_copied {
                    warnings
                        .insert(format!("{source}, which {service} has at {path}, is not copied"));
                }
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn matched(containers: &Value, existing: &[&str]) -> Matched {
        let shared =
            |volume: &str| json!({"volume": volume, "shared": true, "path": format!("/{volume}")});
        let mut mounts = Vec::from(["db-data", "_media", "dir-data"].map(shared));
        mounts.push(
            json!({"volume": "dir-data", "shared": true, "path": "/a-part", "subpath": "logs"}),
        );
        let spec = json!({
            "name": "my-shop-db", "app": {"name": "my-shop", "service": "db"},
            "task": {"image": "db", "mounts": mounts},
        });
        let volumes = ["my_shop_db_data", "media", "my_shop_unused"];
        let volumes = volumes.map(|name| json!({"source": name, "directory": "/v"}));
        let wanted = Wanted {
            app: "my-shop",
            specs: &[from_value(spec).unwrap()],
            entries: &[from_value(json!({"volume": "_media", "name": "media"})).unwrap()],
            existing: existing.iter().map(|name| (*name).to_owned()).collect(),
            kept: existing.iter().map(|name| (*name).to_owned()).collect(),
            is_new: true,
        };
        wanted
            .match_with(&from_value(json!({"volumes": volumes, "containers": containers})).unwrap())
    }

    #[test]
    fn a_project_that_is_down_has_its_named_volumes_and_no_known_directory() {
        let found = matched(&json!([]), &[]);
        assert_eq!(
            json!(found.volumes),
            json!({"my-shop_db-data": "my_shop_db_data", "_media": "media"})
        );
        assert_eq!(json!(found.unlocated), json!(["my-shop_dir-data"]));
    }

    #[test]
    fn a_directory_within_another_comes_with_that() {
        let bind = |source: &str, path: &str| json!({"source": source, "directory": source, "path": path, "isWritable": true});
        let mounts = [bind("/srv/data/logs", "/a-part"), bind("/srv/data", "/dir-data")];
        let found = matched(&json!([{"service": "db", "number": 1, "mounts": mounts}]), &[]);
        assert_eq!(found.volumes["my-shop_dir-data"], "/srv/data");
        assert!(found.warnings.is_empty(), "{:?}", found.warnings);
    }

    #[test]
    fn what_is_not_copied_is_named() {
        let file = json!({"source": "/srv/file", "path": "/dir-data", "isWritable": true});
        let containers = json!([
            {"service": "db", "number": 1, "mounts": [file]},
            {"service": "old", "isRunning": true},
        ]);
        let found = matched(&containers, &["_media"]);
        assert_eq!(Vec::from_iter(found.volumes.keys()), ["my-shop_db-data"]);
        for start in ["/srv/file, which", "media is not copied", "old is stopped"] {
            assert!(found.warnings.iter().any(|text| text.starts_with(start)), "{start}");
        }
    }
}
