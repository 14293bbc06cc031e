//! Sends an instance's init tasks and sidecars as instances of their own, and puts each one's settings into its label.

use palisade_contract::instance_options::{COMPANION_SECRET, Companion, Task};
use palisade_node_config::{
    container::DiskLimits,
    instance::{
        BINDING_LIMITS_LABEL, ContainerSettings, NETWORK, Role, Settings, TASK_LABEL, companion_id,
    },
    wire::settings_label,
};
use palisade_proto::agent as wire;

/// The tasks of an instance in the order in which they start. `main` is complete but for its settings.
pub(super) fn tasks(mut main: wire::InstanceSpec, options: &Task) -> Vec<wire::InstanceSpec> {
    let mut all: Vec<(wire::InstanceSpec, Settings)> = Vec::new();
    let mut settings = options.settings.clone();
    let has_own_network = main.container.as_ref().is_some_and(|one| !one.host_network);
    if !options.companions.is_empty() && has_own_network && !settings.host.no_network {
        all.push(network(&main, &settings));
        settings.network_of = Some(companion_id(&main.id, NETWORK));
    }
    all.extend(options.companions.iter().map(|one| companion(one, &main, &settings)));
    main.secret_env.retain(|key, _| !key.starts_with(COMPANION_SECRET));
    if let Some(resources) = &mut main.resources {
        for task in &options.companions {
            if !task.has_separate_cpu_limit {
                resources.cpu_limit_milli = rest(resources.cpu_limit_milli, task.cpu_limit_milli);
            }
            if !task.has_separate_memory_limit {
                resources.memory_limit_bytes =
                    rest(resources.memory_limit_bytes, task.memory_limit_bytes);
            }
        }
    }
    all.push((main, settings));
    let labelled = all.into_iter().enumerate().map(|(position, (mut spec, mut settings))| {
        settings.follows = position > 0;
        spec.labels.extend(settings_label(&spec.driver, &settings));
        spec
    });
    labelled.collect()
}

/// What a sidecar leaves of a limit. 0 means no limit, so a limit never becomes that.
fn rest(limit: u64, taken: u64) -> u64 {
    limit.saturating_sub(taken).max(limit.min(1))
}

/// A sidecar may lack a limit only if its workload does. The instance then has none either, or its pool's default.
fn sidecar_limits(task: &Companion, instance: wire::Resources) -> wire::Resources {
    let own_or = |own: u64, default: u64| if own > 0 { own } else { default };
    wire::Resources {
        cpu_limit_milli: own_or(task.cpu_limit_milli, instance.cpu_limit_milli),
        memory_limit_bytes: own_or(task.memory_limit_bytes, instance.memory_limit_bytes),
        pids_max: instance.pids_max,
        ..wire::Resources::default()
    }
}

/// What all tasks of an instance have in common.
fn common(main: &wire::InstanceSpec, name: &str, mode: wire::RestartMode) -> wire::InstanceSpec {
    let mut labels = main.labels.clone();
    labels.retain(|key, _| [BINDING_LIMITS_LABEL, TASK_LABEL].contains(&key.as_str()));
    wire::InstanceSpec {
        id: companion_id(&main.id, name),
        name: main.name.clone(),
        workload: main.workload.clone(),
        spec_version: main.spec_version,
        wanted: main.wanted,
        driver: main.driver.clone(),
        ports: main.ports.clone(),
        restart: Some(wire::RestartPolicy {
            mode: mode.into(),
            ..main.restart.unwrap_or_default()
        }),
        stop_grace_ms: main.stop_grace_ms,
        fence: main.fence,
        stop_after_ms: main.stop_after_ms,
        cpus: main.cpus.clone(),
        memory_nodes: main.memory_nodes.clone(),
        labels,
        ..wire::InstanceSpec::default()
    }
}

/// The container that holds the network. It uses the main task's image, but runs none of its programs.
fn network(main: &wire::InstanceSpec, of_main: &Settings) -> (wire::InstanceSpec, Settings) {
    let mut spec = common(main, NETWORK, wire::RestartMode::Always);
    let container = wire::Container {
        init: false,
        privileged: false,
        cap_add: Vec::new(),
        devices: Vec::new(),
        ..main.container.clone().unwrap_or_default()
    };
    let credentials = main.secret_env.get_key_value(&container.pull_secret);
    spec.secret_env.extend(credentials.map(|(key, secret)| (key.clone(), secret.clone())));
    (spec.container, spec.stop_signal) = (Some(container), "SIGKILL".to_owned());
    spec.user.clone_from(&main.user);
    let mut settings = of_main.clone();
    (settings.role, settings.container) = (Role::Network, ContainerSettings::default());
    settings.container.sysctls.clone_from(&of_main.container.sysctls);
    settings.mounts.clear();
    settings.identity = Default::default();
    (spec, settings)
}

fn companion(
    task: &Companion,
    main: &wire::InstanceSpec,
    of_main: &Settings,
) -> (wire::InstanceSpec, Settings) {
    let mut settings = task.options.settings.clone();
    (settings.host, settings.ports) = (of_main.host.clone(), of_main.ports.clone());
    settings.network_of.clone_from(&of_main.network_of);
    let mode = match (settings.role, main.restart.unwrap_or_default().mode()) {
        (Role::Init, wire::RestartMode::Never) => wire::RestartMode::Never,
        (Role::Init, _) => wire::RestartMode::OnFailure,
        _ => wire::RestartMode::Always,
    };
    let prefix = Companion::secret_key(&task.name, "");
    let own = |(key, secret): (&String, &wire::SecretUse)| {
        Some((key.strip_prefix(&prefix)?.to_owned(), secret.clone()))
    };
    let files = task.files.iter().map(|(path, text)| (path.clone(), text.clone().into_bytes()));
    let mut spec = wire::InstanceSpec {
        command: task.command.clone(),
        env: task.env.clone().into_iter().collect(),
        secret_env: main.secret_env.iter().filter_map(own).collect(),
        working_dir: task.working_dir.clone(),
        user: task.user.clone(),
        files: files.collect(),
        // An init task runs alone, so it can use all that the instance has.
        resources: main.resources,
        pinned: main.pinned && settings.role == Role::Init,
        ..common(main, &task.name, mode)
    };
    if settings.role == Role::Sidecar {
        spec.resources = Some(sidecar_limits(task, main.resources.unwrap_or_default()));
    }
    if let Some(limits) = main.labels.get(DiskLimits::LABEL) {
        spec.labels.insert(DiskLimits::LABEL.to_owned(), limits.clone());
    }
    super::instance_options::apply(&task.options, &mut spec);
    spec.stop_after_ms = main.stop_after_ms;
    if let Some((own, shared)) = spec.container.as_mut().zip(main.container.as_ref()) {
        (own.host_network, own.ports) = (shared.host_network, shared.ports.clone());
    }
    for mount in &mut spec.mounts {
        let source = task.volumes.get(&mount.path);
        if let Some(shared) = main.mounts.iter().find(|one| Some(&one.path) == source) {
            let (path, read_only) = (mount.path.clone(), mount.read_only);
            *mount = wire::Mount { path, read_only, ..shared.clone() };
        }
    }
    (spec, settings)
}

#[cfg(test)]
mod tests {
    use palisade_node_config::wire::LABEL;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pools_default_limit_applies_to_each_task_without_its_own() {
        let main = wire::InstanceSpec {
            resources: Some(wire::Resources { memory_limit_bytes: 100, ..Default::default() }),
            ..wire::InstanceSpec::default()
        };
        let sidecar = json!({"settings": {"role": "sidecar"}});
        let options = json!({"companions": [
            {"name": "large", "memoryLimitBytes": 300, "hasSeparateMemoryLimit": true, "options": sidecar},
            {"name": "plain", "options": sidecar},
        ]});

        let all = tasks(main, &serde_json::from_value(options).unwrap());
        let limits = all.iter().map(|task| task.resources.unwrap().memory_limit_bytes);
        assert_eq!(limits.collect::<Vec<u64>>(), [300, 100, 100]);
    }

    #[test]
    fn each_task_gets_its_own_secrets_and_limits_and_the_instances_volumes() {
        let keys = ["DB", "=task:proxy:KEY"];
        let main = wire::InstanceSpec {
            id: "a".into(),
            driver: "docker.v4".into(),
            container: Some(wire::Container::default()),
            secret_env: keys.map(|key| (key.to_owned(), wire::SecretUse::default())).into(),
            resources: Some(wire::Resources { memory_limit_bytes: 100, ..Default::default() }),
            mounts: vec![wire::Mount {
                volume: "v".into(),
                path: "/a".into(),
                ..Default::default()
            }],
            labels: [(LABEL.to_owned(), "a user's text".to_owned())].into(),
            ..wire::InstanceSpec::default()
        };
        let options = json!({"companions": [
            {"name": "first", "options": {"settings": {"role": "init"}}},
            {"name": "proxy", "memoryLimitBytes": 30, "volumes": {"/b": "/a"},
             "options": {"settings": {"role": "sidecar"}, "mounts": [{"path": "/b", "readOnly": true}]}},
        ]});
        let all = tasks(main, &serde_json::from_value(options).unwrap());
        let summary = |one: &wire::InstanceSpec| {
            let secrets: String = one.secret_env.keys().map(String::as_str).collect();
            format!("{} {} {secrets}", one.id, one.resources.unwrap_or_default().memory_limit_bytes)
        };
        let summaries: Vec<String> = all.iter().map(summary).collect();
        assert_eq!(summaries, ["a._network 0 ", "a.first 100 ", "a.proxy 30 KEY", "a 70 DB"]);
        let mount = &all[2].mounts[0];
        assert_eq!((&*mount.volume, &*mount.path, mount.read_only), ("v", "/b", true));
        assert_eq!(all[3].labels[LABEL], r#"{"networkOf":"a._network","follows":true}"#);
    }
}
