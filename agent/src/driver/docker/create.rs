//! Translates an instance's spec into a container. Only fields of Engine API 1.41 are used.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use bollard::models::{
    ContainerCreateBody, ContainerUpdateBody, DeviceMapping, HealthConfig, HostConfig,
    HostConfigLogConfig, Mount, MountType,
};
use palisade_node_config::{
    instance::{Role, Settings, device, instance_of},
    volume_names::image_path,
};
use palisade_proto::agent::{Container, InstanceSpec};

use super::{
    api::{Config, Image, Labels},
    disk_limits, idle, selinux,
    subpaths::Subpaths,
    tuning,
    volumes::{self, Volume},
};
use crate::{
    driver::{
        DriverContext, Problem, SignalName, Size, Start, isolated_uid,
        prepare::{misconfigured, put},
        secret, work,
    },
    environment,
    system::cgroup::shares,
};

pub(super) const LABEL_NODE: &str = "palisade.node";
pub(super) const LABEL_INSTANCE: &str = "palisade.instance";
pub(super) const LABEL_NAME: &str = "palisade.container";
pub(super) const LABEL_WORKLOAD: &str = "palisade.workload";
/// Its own id, `=`, and the id under which the volumes of its image are recorded.
pub(super) const LABEL_VOLUMES: &str = "palisade.volumes";
const CPU_PERIOD_US: i64 = 100_000;

/// The name of an instance's container.
pub(super) fn name(spec: &InstanceSpec) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    format!("palisade-{}-{}", spec.name.chars().map(plain).collect::<String>(), spec.id)
}

/// `DOCKER-1` The instance of a container that this node created. The name must match as well, because a container
/// inherits our labels if its image was committed from one of ours.
pub(super) fn owner<'a>(node_id: &str, name: &str, labels: &'a Labels) -> Option<&'a str> {
    let label = |key| labels.as_ref()?.get(key).map(String::as_str);
    let is_ours =
        label(LABEL_NODE)? == node_id && label(LABEL_NAME)? == name.trim_start_matches('/');
    label(LABEL_INSTANCE).filter(|_| is_ours)
}

/// Each port's name, its number on the node (0: not published), and its number in the container.
pub(super) fn ports<'a>(
    spec: &'a InstanceSpec,
    container: &'a Container,
) -> impl Iterator<Item = (&'a str, u16, u16)> {
    let number = |port: u32| u16::try_from(port).unwrap_or(0);
    let published = spec.ports.iter().map(move |port| {
        let inner = container.ports.get(&port.name).unwrap_or(&port.port);
        (port.name.as_str(), number(port.port), number(*inner))
    });
    let is_on_network = crate::driver::settings::is_attached(spec);
    let others = container.ports.iter().filter(move |(name, _)| {
        is_on_network && spec.ports.iter().all(|port| port.name != **name)
    });
    published.chain(others.map(move |(name, inner)| (name.as_str(), 0, number(*inner))))
}

fn set(value: u64) -> Option<i64> {
    i64::try_from(value).ok().filter(|value| *value > 0)
}

/// A size as the engine takes it.
pub(super) fn limits(size: &Size) -> ContainerUpdateBody {
    let quota = set(size.cpu_milli).map(|milli| milli.max(10).saturating_mul(100));
    let list = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    ContainerUpdateBody {
        memory: set(size.memory_bytes),
        memory_swap: set(size.memory_bytes),
        cpu_period: quota.map(|_| CPU_PERIOD_US),
        cpu_quota: quota,
        cpu_shares: set(size.weight_milli).and(set(shares(size.weight_milli))),
        cpuset_cpus: list(&size.cpus),
        cpuset_mems: list(&size.memory_nodes),
        ..ContainerUpdateBody::default()
    }
}

/// Removes these variables of the image, unless `env` sets them. Docker does so for a name without `=`. Podman could
/// fill such a name from its own environment, so it gets an empty value.
fn unset_variables(env: &mut Vec<String>, names: &[String], image: &Config, is_podman: bool) {
    for name in image.variable_names.iter().filter(|name| names.contains(name)) {
        let empty = format!("{name}=");
        if !env.iter().any(|entry| entry.starts_with(&empty)) {
            env.push(if is_podman { empty } else { name.clone() });
        }
    }
}

/// What a container is made of.
pub(super) struct Plan<'a> {
    pub(super) context: &'a DriverContext,
    pub(super) start: &'a Start,
    pub(super) container: &'a Container,
    pub(super) image: &'a Image,
    /// The engine volumes of the instance's earlier runs and of its predecessors.
    pub(super) volumes: Vec<Volume>,
    pub(super) volume_owner: &'a str,
    pub(super) has_selinux: bool,
    pub(super) is_podman: bool,
    pub(super) settings: &'a Settings,
    /// The id of the container whose network it joins.
    pub(super) joined: Option<String>,
    /// How long the engine waits for the container when the engine itself stops it, as at a reboot.
    pub(super) stop_grace_ms: u64,
}

impl Plan<'_> {
    /// Writes the spec's files below `dir`, and returns the request that creates the container.
    pub(super) fn body(&self, dir: &Path) -> Result<ContainerCreateBody, Problem> {
        let (spec, config) = (&self.start.spec, self.image.config.clone().unwrap_or_default());
        let is_idle = self.settings.role == Role::Network;
        let entrypoint = match is_idle {
            true => vec![idle::PROGRAM.to_owned()],
            false => command(&spec.command, self.container.entrypoint_len, &config)?,
        };
        let labels = [
            ("palisade.cluster", self.context.cluster.clone()),
            (LABEL_NODE, self.context.node_id.clone()),
            (LABEL_INSTANCE, spec.id.clone()),
            (LABEL_NAME, name(spec)),
            (LABEL_VOLUMES, format!("{}={}", spec.id, self.volume_owner)),
            (LABEL_WORKLOAD, spec.workload.clone()),
        ];
        let mut host = self.host_config()?;
        disk_limits::apply(spec, &mut host)?;
        host.mounts = Some(self.mounts(dir, &config)?);
        if self.has_selinux {
            selinux::label_mounts(&mut host, spec, &self.subpaths())?;
        }
        // For the default signal, the image's own applies.
        let signal = SignalName::parse(&spec.stop_signal).filter(|one| *one != SignalName::Term);
        let exposed = host.port_bindings.iter().flat_map(|ports| ports.keys().cloned());
        let user = isolated_uid(&spec.user).map_or(spec.user.clone(), |uid| format!("{uid}:{uid}"));
        let mut body = ContainerCreateBody {
            image: Some(self.image.id.clone()),
            entrypoint: Some(entrypoint),
            cmd: Some(Vec::new()),
            env: Some(self.variables()?),
            user: Some(user).filter(|user| !user.is_empty()),
            working_dir: Some(spec.working_dir.clone()).filter(|dir| !dir.is_empty()),
            labels: Some(labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()),
            exposed_ports: Some(exposed.collect()),
            stop_signal: signal.map(|signal| signal.signal().as_raw().to_string()),
            stop_timeout: set(self.stop_grace_ms.div_ceil(1000)),
            healthcheck: Some(HealthConfig {
                test: Some(vec!["NONE".into()]),
                ..Default::default()
            }),
            host_config: Some(host),
            ..ContainerCreateBody::default()
        };
        let unset = &self.settings.container.unset_env;
        unset_variables(body.env.get_or_insert_default(), unset, &config, self.is_podman);
        tuning::apply(&mut body, self.settings, self.joined.as_deref(), self.is_podman);
        if is_idle {
            idle::restrict(&mut body);
        }
        Ok(body)
    }

    fn variables(&self) -> Result<Vec<String>, Problem> {
        let spec = &self.start.spec;
        let mut env = BTreeMap::from([
            ("PALISADE_NODE".to_owned(), self.start.node.clone()),
            ("PALISADE_INSTANCE".to_owned(), instance_of(&spec.id).to_owned()),
            ("PALISADE_INSTANCE_NAME".to_owned(), spec.name.clone()),
            ("PALISADE_WORKLOAD".to_owned(), spec.workload.clone()),
        ]);
        let count = ports(spec, self.container).count();
        let has_ports = !self.settings.container.omits_port_variables;
        for (name, on_node, inner) in ports(spec, self.container).filter(|_| has_ports) {
            let upper =
                |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
            let name: String = name.chars().map(upper).collect();
            env.insert(format!("PORT_{name}"), inner.to_string());
            env.extend((on_node > 0).then(|| (format!("HOST_PORT_{name}"), on_node.to_string())));
            if count == 1 {
                env.insert("PORT".to_owned(), inner.to_string());
            }
        }
        env.extend(spec.env.clone());
        let mut secrets = self.start.secrets.clone();
        secrets.retain(|name, _| !name.contains('='));
        secret::check(&secrets)?;
        for (name, value) in secrets {
            let text = String::from_utf8(value.reveal().to_vec()).map_err(|_| {
                let why = format!(
                    "the secret for {name} is not UTF-8, which a container's environment must be"
                );
                Problem::new("SECRET_NOT_USABLE", why)
            })?;
            env.insert(name, text);
        }
        Ok(env.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
    }

    fn host_config(&self) -> Result<HostConfig, Problem> {
        let (spec, container) = (&self.start.spec, self.container);
        let resources = spec.resources.unwrap_or_default();
        let limits = limits(&Size::of(spec));
        let pids = match resources.pids_max {
            0 => environment::pids_default().map_err(misconfigured)?,
            count => count,
        };
        let device = |text: &String| {
            let (source, target, access) = device(text);
            DeviceMapping {
                path_on_host: Some(source.to_owned()),
                path_in_container: Some(target.to_owned()),
                cgroup_permissions: Some(access.to_owned()),
            }
        };
        let assigned_files = super::devices::files(&spec.assigned_devices);
        let files = super::log_files::FILES_MAX.to_string();
        let log = [("max-size", "10m"), ("max-file", &files)].map(|(k, v)| (k.into(), v.into()));
        let is_isolated = isolated_uid(&spec.user).is_some();
        Ok(HostConfig {
            memory: limits.memory,
            memory_swap: limits.memory_swap,
            cpu_period: limits.cpu_period,
            cpu_quota: limits.cpu_quota,
            cpu_shares: limits.cpu_shares,
            cpuset_cpus: limits.cpuset_cpus,
            cpuset_mems: limits.cpuset_mems,
            pids_limit: set(pids.into()),
            oom_score_adj: crate::driver::settings::task(spec)
                .map(|task| task.oom_score_adj.into()),
            network_mode: Some(if container.host_network { "host" } else { "bridge" }.to_owned()),
            port_bindings: (!container.host_network).then(|| {
                super::ports::bindings((spec, container), self.settings, &self.context.address)
            }),
            log_config: Some(HostConfigLogConfig {
                typ: Some("json-file".into()),
                config: Some(log.into()),
            }),
            init: Some(container.init),
            privileged: Some(container.privileged),
            cap_add: Some(container.cap_add.clone()),
            cap_drop: is_isolated.then(|| vec!["ALL".to_owned()]),
            security_opt: is_isolated.then(|| vec!["no-new-privileges".to_owned()]),
            devices: Some(container.devices.iter().chain(&assigned_files).map(device).collect()),
            ..HostConfig::default()
        })
    }

    fn subpaths(&self) -> Subpaths {
        Subpaths::of(&self.context.dir, &self.start.spec, self.settings)
    }

    fn mounts(&self, dir: &Path, config: &Config) -> Result<Vec<Mount>, Problem> {
        let spec = &self.start.spec;
        let working_dir =
            [&spec.working_dir, &config.working_dir].into_iter().find(|dir| !dir.is_empty());
        let working_dir = Path::new(working_dir.map_or("/", String::as_str));
        let bind = |source: &Path, target: &Path, read_only: bool| Mount {
            typ: Some(MountType::BIND),
            source: Some(source.display().to_string()),
            target: Some(working_dir.join(target).display().to_string()),
            read_only: Some(read_only),
            ..Mount::default()
        };
        let mut mounts = Vec::new();
        // A volume for a `VOLUME` is mounted only as long as the image declares that.
        let (of_image, named): (Vec<_>, Vec<_>) =
            spec.mounts.iter().partition(|mount| image_path(&mount.volume_name).is_some());
        let subpaths = self.subpaths();
        for mount in named {
            mounts.push(bind(&subpaths.source_of(mount), Path::new(&mount.path), mount.read_only));
        }
        for (name, content) in &spec.files {
            put(name, |path| work::write(dir, path, content, None, None))?;
            mounts.push(bind(&dir.join(name), Path::new(name), true));
        }
        for path in config.volumes.iter().flat_map(BTreeMap::keys) {
            let path: PathBuf = Path::new("/").join(path).components().collect();
            let is_tmpfs = self.settings.container.tmpfs.keys().any(|one| Path::new(one) == path);
            let own = path.to_str().and_then(|path| self.settings.mounts.get(path));
            let is_remote = own.is_some_and(|mount| mount.remote.is_some());
            if !is_tmpfs
                && !is_remote
                && !mounts.iter().any(|mount| mount.target.as_deref().map(Path::new) == Some(&path))
            {
                let Some(held) = of_image.iter().find(|mount| Path::new(&mount.path) == path)
                else {
                    volumes::admit(spec, &path, &self.volumes)?;
                    mounts.push(volumes::mount(&name(spec), &path, &self.volumes));
                    continue;
                };
                let data = Path::new(&held.host_path);
                mounts.push(
                    volumes::linked_mount(data, &path)?.unwrap_or_else(|| bind(data, &path, false)),
                );
            }
        }
        Ok(mounts)
    }
}

/// The whole command line, by the rules of Kubernetes. It is passed as the entrypoint, so that the engine adds nothing.
fn command(argv: &[String], entrypoint_len: u32, image: &Config) -> Result<Vec<String>, Problem> {
    let of_image = |part: &Option<Vec<String>>| part.clone().unwrap_or_default();
    let all = match (entrypoint_len, argv) {
        (0, []) => [of_image(&image.entrypoint), of_image(&image.cmd)].concat(),
        (0, args) => [of_image(&image.entrypoint), args.to_vec()].concat(),
        (_, argv) => argv.to_vec(),
    };
    if all.is_empty() {
        return Err(Problem::new(
            "COMMAND_NOT_FOUND",
            "the image has no command; set task.command",
        ));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_that_comes_from_the_image_is_unset() {
        let image: Config = serde_json::from_str(r#"{"Env": ["A=1", "B=1", "KEPT=1"]}"#).unwrap();
        for (is_podman, removal) in [(false, "A"), (true, "A=")] {
            let mut env = vec!["B=own".to_owned()];
            unset_variables(&mut env, &["A", "B", "C"].map(str::to_owned), &image, is_podman);
            assert_eq!(env, ["B=own", removal]);
        }
    }

    #[test]
    fn command_and_args_override_the_image_as_in_kubernetes() {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let image = Config {
            entrypoint: Some(words("entry")),
            cmd: Some(words("cmd")),
            ..Config::default()
        };
        for (argv, len, all) in [
            ("", 0, "entry cmd"),
            ("arg", 0, "entry arg"),
            ("own", 1, "own"),
            ("own arg", 1, "own arg"),
        ] {
            assert_eq!(command(&words(argv), len, &image).unwrap(), words(all));
        }
        assert!(command(&[], 0, &Config::default()).is_err());
    }
}
