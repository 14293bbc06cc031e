//! `init` and `sidecars`: the tasks that an instance runs besides its main task.
//!
//! Each is turned into a spec whose main task it is, so that the checks and conversions of a task apply to it.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Check, Problems, Result, SecretRef,
    instance_options::{Companion, Task},
};
use palisade_node_config::instance::Role;
use palisade_scheduler::placement::cpumem::{self, Request};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ContainerSettings, EnvValue, FileValue, FileVolume, IdentityTokenSpec, MountEntry, TaskSpec,
    WorkloadSpec,
    check::{at_most, name},
};

/// The most init tasks, and the most sidecars.
const COMPANIONS_MAX: usize = 8;

/// An init task or a sidecar. It shares the instance's node, volumes and ports, and in containers its network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CompanionSpec {
    /// Its name, unique among the init tasks and sidecars. `logs` and `exec` take it as `--task`.
    pub name: String,
    /// The container image. Default: that of the main task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The program and its first arguments. Optional in a container, where it replaces the entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Arguments appended to `command`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Environment variables, as in `task.env`. It does not inherit those of the main task.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, EnvValue>,
    /// The working directory. Default: that of its image, or a directory of its own for a process.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// The user to run as. Default: `task.user`, or the image's user if it has an `image` of its own.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Files, as in `task.files`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, FileValue>,
    /// The files that it may write to, as in `task.fileVolumes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_volumes: BTreeMap<String, FileVolume>,
    /// Container settings. Those of the network belong to the main task.
    #[serde(default, skip_serializing_if = "ContainerSettings::is_default")]
    pub container: ContainerSettings,
    /// Its mounts. A volume must be one of the main task's. Default: the main task's volumes, at the same paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mounts: Option<Vec<MountEntry>>,
    /// Expand references, as `task.expand` does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expand: bool,
    /// Identity tokens, as in `task.identity`. It does not inherit those of the main task.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub identity: BTreeMap<String, IdentityTokenSpec>,
    /// A sidecar's part of the instance's limits: `cpu-limit` and `memory-limit` of `cpumem`. The main task gets the rest.
    /// Each is required if the workload has that limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resources: BTreeMap<String, Value>,
}

fn limits(resources: &BTreeMap<String, Value>) -> Request {
    // They were checked when they were applied.
    cpumem::resources(resources, "", &mut Problems::default())
}

impl CompanionSpec {
    fn task(&self, main: &TaskSpec) -> TaskSpec {
        let volumes = || {
            let inherit = |mount: &MountEntry| MountEntry { from_image: false, ..mount.clone() };
            main.volume_mounts().map(inherit).collect()
        };
        let mut task = TaskSpec {
            image: self.image.clone().or_else(|| main.image.clone()),
            command: self.command.clone(),
            args: self.args.clone(),
            env: self.env.clone(),
            working_dir: self.working_dir.clone(),
            user: self.user.clone(),
            file_entries: self.files.clone(),
            file_volumes: self.file_volumes.clone(),
            container: self.container.clone(),
            mounts: self.mounts.clone().unwrap_or_else(volumes),
            expand: self.expand,
            identity: self.identity.clone(),
            ..TaskSpec::default()
        };
        if task.image == main.image {
            task.container.pull = main.container.pull;
            task.container.pull_secret.clone_from(&main.container.pull_secret);
        }
        if self.image.is_none() && self.user.is_empty() {
            task.user.clone_from(&main.user);
        }
        task
    }

    pub(super) fn make_canonical(&mut self) {
        self.container.make_canonical();
        self.identity.values_mut().for_each(IdentityTokenSpec::make_canonical);
        self.mounts.iter_mut().for_each(|mounts| mounts.sort_by(|a, b| a.path.cmp(&b.path)));
        let Request { cpu_limit_milli, memory_limit_bytes, .. } = limits(&self.resources);
        let size = Value::from([cpu_limit_milli, memory_limit_bytes]);
        self.resources = BTreeMap::from([(cpumem::NAME.to_owned(), size)]);
    }

    /// Checks what only a companion can get wrong.
    fn check_against(&self, main: &TaskSpec, at: &str, problems: &mut Problems) {
        if self.image.is_some() && main.image.is_none() {
            problems.add(
                format!("{at}/image"),
                "needs task.image: a process has only processes beside it",
            );
        }
        let own = &self.container;
        let of_main = [
            ("hostNetwork", own.host_network),
            ("noNetwork", own.no_network),
            ("hostname", !own.hostname.is_empty()),
            ("domainName", !own.domain_name.is_empty()),
            ("extraHosts", !own.extra_hosts.is_empty()),
            ("dns", !own.dns.is_empty()),
            ("dnsSearch", !own.dns_search.is_empty()),
            ("dnsOptions", !own.dns_options.is_empty()),
            ("sysctls", own.sets_network_sysctl()),
            ("imageHealthCheck", own.image_health_check),
            ("keepImageVolumes", own.keeps_image_volumes()),
        ];
        for (field, _) in of_main.into_iter().filter(|(_, is_set)| *is_set) {
            let message = "applies to the whole instance; set it in task.container";
            problems.add(format!("{at}/container/{field}"), message);
        }
        // Placement and updates protect the data that the main task writes.
        for (position, mount) in self.mounts.iter().flatten().enumerate() {
            let alone = TaskSpec { mounts: vec![mount.clone()], ..TaskSpec::default() };
            let is_same = |one: &&MountEntry| {
                (&one.volume, &one.host_path) == (&mount.volume, &mount.host_path)
            };
            let mut same = main.mounts.iter().filter(is_same).peekable();
            let message = if mount.volume.is_some() && same.peek().is_none() {
                "must name a volume that task.mounts has too"
            } else if (mount.volume.is_some() && !mount.read_only
                || alone.written_host_path().is_some())
                && same.all(|one| one.read_only)
            {
                "must be read-only, unless task.mounts has it writable too"
            } else {
                continue;
            };
            problems.add(format!("{at}/mounts/{position}"), message);
        }
    }
}

impl WorkloadSpec {
    pub(crate) fn has_companions(&self) -> bool {
        !self.init.is_empty() || !self.sidecars.is_empty()
    }

    /// Each companion in the order in which they start, with its pointer and its role.
    fn companions(&self) -> impl Iterator<Item = (String, Role, &CompanionSpec)> {
        let lists = [("init", Role::Init, &self.init), ("sidecars", Role::Sidecar, &self.sidecars)];
        lists.into_iter().flat_map(|(field, role, list)| {
            let entries = list.iter().take(COMPANIONS_MAX).enumerate();
            entries.map(move |(position, one)| (format!("/{field}/{position}"), role, one))
        })
    }

    /// The names of its init tasks and sidecars.
    pub(crate) fn companion_names(&self) -> Vec<String> {
        self.companions().map(|(_, _, one)| one.name.clone()).collect()
    }

    /// A spec whose only task is the companion.
    fn with_only(&self, companion: &CompanionSpec) -> Self {
        let task = companion.task(&self.task);
        Self { task, init: Vec::new(), sidecars: Vec::new(), health: None, ..self.clone() }
    }

    /// A spec for each companion, whose only task it is.
    pub(crate) fn companion_specs(&self) -> impl Iterator<Item = Self> {
        self.companions().map(|(_, _, one)| self.with_only(one))
    }

    /// Runs a check of a spec for each companion, and reports the problems that it finds in `task` at the companion.
    pub(crate) fn check_each_companion(
        &self,
        at: &str,
        problems: &mut Problems,
        mut check: impl FnMut(&Self, &mut Problems) -> Result<()>,
    ) -> Result<()> {
        for (place, _, companion) in self.companions() {
            let mut found = Problems::default();
            check(&self.with_only(companion), &mut found)?;
            for one in found.into_result().err().into_iter().flat_map(|error| error.problems) {
                if let Some(rest) = one.pointer.strip_prefix("/task") {
                    problems.add(format!("{at}{place}{rest}"), one.message);
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_companions(&self, at: &str, problems: &mut Problems) {
        at_most(problems, format!("{at}/init"), self.init.len(), COMPANIONS_MAX);
        at_most(problems, format!("{at}/sidecars"), self.sidecars.len(), COMPANIONS_MAX);
        let mut names = BTreeSet::new();
        for (place, role, companion) in self.companions() {
            let here = format!("{at}{place}");
            name(problems, format!("{here}/name"), &companion.name);
            if !names.insert(&companion.name) {
                problems.add(format!("{here}/name"), "another init task or sidecar has this name");
            }
            companion.check_against(&self.task, &here, problems);
            let here = format!("{here}/resources");
            let is_limit = |field: &String| field == "cpu-limit" || field == "memory-limit";
            let has_only_limits = |(plugin, value): (&String, &Value)| {
                plugin == cpumem::NAME
                    && value.as_object().is_none_or(|all| all.keys().all(is_limit))
            };
            if role == Role::Init && !companion.resources.is_empty() {
                problems.add(here, "is only for sidecars; an init task has the instance's limits");
            } else if !companion.resources.iter().all(has_only_limits) {
                let message = "can only have cpu-limit and memory-limit of cpumem; the workload makes the requests";
                problems.add(here, message);
            } else {
                cpumem::resources(&companion.resources, &here, problems);
            }
        }
        let checked = self.check_each_companion(at, problems, |alone, found| {
            alone.task.check("/task", found);
            alone.check_container("", found);
            alone.check_mounts("", found);
            alone.check_settings("", found);
            alone.check_references("/task", found);
            Ok(())
        });
        debug_assert!(checked.is_ok(), "these checks only report problems");
    }

    /// The sidecars' limits are part of the instance's. Call this once the tenant's default limits have been added.
    pub(crate) fn check_sidecar_limits(&self, problems: &mut Problems) {
        type Read = fn(Request) -> u64;
        let kinds: [(&str, Read); 2] = [
            ("cpu-limit", |all| all.cpu_limit_milli),
            ("memory-limit", |all| all.memory_limit_bytes),
        ];
        for (field, read) in kinds {
            let mut left = read(limits(&self.resources));
            let limited = if left == 0 { &[][..] } else { &self.sidecars };
            for (position, sidecar) in limited.iter().enumerate() {
                let own = read(limits(&sidecar.resources));
                let message = if own == 0 {
                    format!(
                        "is required, because the sidecars and the main task share the workload's {field}"
                    )
                } else if own >= left {
                    format!(
                        "leaves nothing for the main task; lower it, or raise the workload's {field}"
                    )
                } else {
                    left -= own;
                    continue;
                };
                problems.add(format!("/sidecars/{position}/resources/cpumem/{field}"), message);
            }
        }
    }

    /// The secrets of all its tasks, by their keys in an instance's `secret_env`.
    pub(crate) fn all_secrets(&self) -> Vec<(String, SecretRef)> {
        let mut all = self.task.all_secrets();
        for (_, _, one) in self.companions() {
            let own = one.task(&self.task).all_secrets().into_iter();
            all.extend(own.map(|(key, secret)| (Companion::secret_key(&one.name, &key), secret)));
        }
        all
    }

    /// Its companions as agents get them. `digest` pins the main task's image, and `user` decides whom a task runs as.
    pub(crate) fn companion_options(
        &self,
        digest: &str,
        mut user: impl FnMut(&Self) -> Result<String>,
    ) -> Result<Vec<Companion>> {
        let mut all = Vec::new();
        for (_, role, written) in self.companions() {
            let alone = self.with_only(written);
            let (task, mut one) = (&alone.task, Companion::default());
            (one.name, one.user) = (written.name.clone(), user(&alone)?);
            (one.command, one.env, one.files) = (alone.argv(), task.texts(), task.plain_files());
            one.working_dir.clone_from(&task.working_dir);
            let source = |mount: &MountEntry| {
                let source = self.task.volume_mounts().find(|one| one.volume == mount.volume)?;
                Some((mount.path.clone(), source.path.clone()))
            };
            one.volumes = task.volume_mounts().filter_map(source).collect();
            let of_workload = limits(&self.resources);
            let limits = limits(&written.resources);
            one.has_separate_cpu_limit =
                limits.cpu_limit_milli > 0 && of_workload.cpu_limit_milli == 0;
            one.has_separate_memory_limit =
                limits.memory_limit_bytes > 0 && of_workload.memory_limit_bytes == 0;
            (one.cpu_limit_milli, one.memory_limit_bytes) =
                (limits.cpu_limit_milli, limits.memory_limit_bytes);
            let mut options: Task = alone.shared_options();
            options.container =
                alone.container_options(if task.image == self.task.image { digest } else { "" });
            options.mounts = alone.mounts("", &BTreeMap::new());
            options.settings.role = role;
            one.options = options;
            all.push(one);
        }
        Ok(all)
    }
}
