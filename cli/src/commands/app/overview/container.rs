//! An instance, a sidecar or a one-off step, in the terms of a container engine.

use std::collections::BTreeMap;

use jiff::Timestamp;
use palisade_contract::node::{InstancePhase, RestartMode, Wanted};
use palisade_node_config::{released_text::Remarks, volume_names};
use palisade_workloads::{
    api::{InstanceCondition, InstanceResponse},
    spec::{MountEntry, NetworkKind, WorkloadSpec},
};
use serde::Serialize;

use crate::{
    commands::app::responses::{Member, Step},
    output::word,
};

/// How a container's process has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::commands::app) struct LastExit {
    code: i32,
    signal: i32,
    pub at: Option<Timestamp>,
}

impl LastExit {
    /// The exit code as a shell gives it. As in Docker, it is 255 if it is unknown.
    pub fn code(self) -> i32 {
        match (self.signal, self.code) {
            (1.., _) => self.signal.saturating_add(128),
            (_, 0..) => self.code,
            _ => 255,
        }
    }
}

pub(super) fn time(text: Option<&String>) -> Option<Timestamp> {
    text?.parse().ok()
}

/// The states that Docker has for a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::commands::app) enum State {
    #[default]
    Created,
    Running,
    Paused,
    Restarting,
    Removing,
    Exited,
    Dead,
}

impl State {
    pub fn word(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }

    /// Whether Docker lists such a container without `--all`.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }
}

/// What a container is to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::commands::app) enum Role {
    /// The main task of an instance.
    #[default]
    Main,
    /// The task of an instance that has the service's name. It is shown with the state of that instance.
    Sidecar,
    /// A task of a job, with the number of its attempts that have a log.
    Step { job: String, logs: u32 },
}

/// A port, with the field names of `docker compose ps --format json`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::commands::app) struct Publisher {
    #[serde(rename = "URL")]
    pub address: String,
    pub target_port: u16,
    /// 0 if it is not published.
    pub published_port: u16,
    pub protocol: String,
}

impl Publisher {
    /// `ADDRESS:PORT`, if it is published.
    pub fn endpoint(&self) -> Option<String> {
        match (self.published_port, &self.address) {
            (0, _) => None,
            (port, address) if address.contains(':') => Some(format!("[{address}]:{port}")),
            (port, address) => Some(format!("{address}:{port}")),
        }
    }
}

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub(in crate::commands::app) struct Container {
    pub service: String,
    /// Its name without that of the app, such as `web-1`.
    pub name: String,
    pub number: u32,
    /// For a step, `JOB.STEP`.
    pub instance_id: String,
    pub role: Role,
    pub state: State,
    /// Set once it has ended and will not restart.
    pub exit_code: Option<i32>,
    pub last_exit: Option<LastExit>,
    /// `starting`, `healthy` or `unhealthy` while it runs, and otherwise empty.
    pub health: &'static str,
    pub has_health_check: bool,
    pub created_at: Option<Timestamp>,
    pub started_at: Option<Timestamp>,
    pub node: String,
    /// Empty for a process.
    pub image: String,
    pub image_digest: Option<String>,
    pub command: String,
    pub ports: Vec<Publisher>,
    pub volumes: Vec<String>,
    pub networks: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

impl Container {
    /// The main task of an instance that runs `spec`, and its sidecars.
    pub(super) fn of_instance(
        app: &str,
        service: &str,
        instance: &InstanceResponse,
        spec: &WorkloadSpec,
        wanted: Wanted,
    ) -> Vec<Self> {
        let status = &instance.status;
        let suffix = instance.name.strip_prefix(&instance.workload).unwrap_or_default();
        let has_ended = has_ended(status, spec, wanted);
        let last_exit = status.last_exit.as_ref().map(|exit| LastExit {
            code: exit.code,
            signal: exit.signal,
            at: time(Some(&exit.at)),
        });
        let main = Self {
            service: service.to_owned(),
            name: format!("{service}{suffix}"),
            number: suffix.trim_start_matches('-').parse().unwrap_or(1),
            instance_id: instance.id.to_string(),
            role: Role::Main,
            state: state(status, has_ended),
            exit_code: has_ended.then(|| last_exit.map_or(0, LastExit::code)),
            last_exit,
            health: match status.phase.known() {
                Some(InstancePhase::Starting) => "starting",
                Some(InstancePhase::Healthy) => "healthy",
                Some(InstancePhase::Unhealthy) => "unhealthy",
                _ => "",
            },
            has_health_check: spec.health.is_some(),
            created_at: time(Some(&instance.created_at)),
            started_at: time(status.started_at.as_ref()),
            node: instance.node_name.clone(),
            image: spec.task.image.clone().unwrap_or_default(),
            image_digest: status.image_digest.clone(),
            command: command(&spec.task.command, &spec.task.args),
            ports: if has_ended { Vec::new() } else { publishers(instance, spec) },
            volumes: volumes(app, instance, &spec.task.mounts),
            networks: spec.networks.keys().cloned().collect(),
            labels: spec.labels.clone(),
        };

        let mut all = Vec::new();
        for task in &spec.sidecars {
            all.push(Self {
                service: task.name.clone(),
                name: format!("{}{suffix}", task.name),
                role: Role::Sidecar,
                has_health_check: false,
                image: task.image.clone().unwrap_or_else(|| main.image.clone()),
                image_digest: None,
                command: command(&task.command, &task.args),
                ports: Vec::new(),
                volumes: volumes(app, instance, task.mounts.as_deref().unwrap_or_default()),
                ..main.clone()
            });
        }
        all.push(main);
        all
    }

    /// The last run of a one-off step. There is no `step` if its job is no longer kept.
    pub(super) fn of_step(member: &Member, job: &str, step: Option<&Step>) -> Self {
        let logs = step.map_or(0, |step| step.logs as u32);
        let started_at = step.and_then(|step| time(step.started_at.as_ref()));
        let finished_at = step.and_then(|step| time(step.finished_at.as_ref()));
        let reported =
            step.and_then(|step| i32::try_from(step.output.get("exitCode")?.as_i64()?).ok());
        let exit_code = match member.state.as_str() {
            "running" => None,
            "done" => Some(0),
            _ => Some(reported.filter(|code| *code != 0).unwrap_or(1)),
        };
        Self {
            service: member.service.clone(),
            name: format!("{}-1", member.service),
            number: 1,
            instance_id: format!("{job}.{}", member.service),
            role: Role::Step { job: job.to_owned(), logs },
            state: match (exit_code, logs) {
                (Some(_), _) => State::Exited,
                (None, 0) => State::Created,
                (None, _) => State::Running,
            },
            exit_code,
            last_exit: exit_code.map(|code| LastExit { code, signal: 0, at: finished_at }),
            created_at: started_at,
            started_at: started_at.filter(|_| logs > 0),
            node: step.and_then(|step| step.node.clone()).unwrap_or_default(),
            image: member.image.clone().unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Identifies it among all containers, past and present.
    pub fn id(&self) -> String {
        match self.task() {
            Some(task) => palisade_node_config::instance::companion_id(&self.instance_id, task),
            None => self.instance_id.clone(),
        }
    }

    /// What the API takes as `task` for it.
    pub fn task(&self) -> Option<&str> {
        (self.role == Role::Sidecar).then_some(self.service.as_str())
    }

    pub(crate) fn is_step(&self) -> bool {
        matches!(self.role, Role::Step { .. })
    }
}

/// Whether only a user's command would start it again.
fn has_ended(status: &InstanceCondition, spec: &WorkloadSpec, wanted: Wanted) -> bool {
    let is_last_run = spec.restart.mode == RestartMode::Never
        || spec.max_restarts.is_some_and(|limit| status.restarts >= limit);
    match status.phase.known() {
        Some(InstancePhase::Exited) => true,
        Some(InstancePhase::Failed) => is_last_run && status.last_exit.is_some(),
        // A restart, an update in place and a backup also stop it, for a moment.
        Some(InstancePhase::Stopped) => {
            wanted == Wanted::Offline || status.code == "INSTANCE_STOPPED"
        }
        _ => false,
    }
}

fn state(status: &InstanceCondition, has_ended: bool) -> State {
    use InstancePhase::{Exited, Healthy, Lost, Starting, Stopping, Unhealthy};
    match status.phase.known() {
        Some(Starting | Healthy | Unhealthy) => State::Running,
        Some(Stopping) if status.started_at.is_some() => State::Running,
        Some(Stopping) => State::Removing,
        Some(Lost) => State::Dead,
        Some(Exited) => State::Exited,
        _ if status.last_exit.is_none() => State::Created,
        // The exit is that of an init task.
        _ if Remarks::parse(&status.code, &status.message).init_task.is_some() => State::Created,
        _ if has_ended => State::Exited,
        _ => State::Restarting,
    }
}

fn command(command: &[String], args: &[String]) -> String {
    [command, args].concat().join(" ")
}

/// The full names of the volumes that a task mounts.
fn volumes(app: &str, instance: &InstanceResponse, mounts: &[MountEntry]) -> Vec<String> {
    let mut names = Vec::new();
    for mount in mounts {
        match &mount.volume {
            Some(volume) if !mount.shared => names.push(volume_names::own(&instance.name, volume)),
            Some(volume) => names.push(volume_names::of_shared_mount(app, volume)),
            None => {}
        }
    }
    names
}

fn publishers(instance: &InstanceResponse, spec: &WorkloadSpec) -> Vec<Publisher> {
    let mut all = Vec::new();
    for port in &spec.ports {
        let on_node = instance.ports.get(&port.name).copied();
        let Some(target_port) = port.container_port.or(on_node) else { continue };
        let at = |address: &str, published_port: u16| Publisher {
            address: address.to_owned(),
            target_port,
            published_port,
            protocol: word(&port.protocol),
        };

        let count_before = all.len();
        for route in &spec.routes {
            if let Some(number) = route.tcp
                && (route.port == port.name || route.port.is_empty())
            {
                // Every ingress node serves it.
                all.push(at("0.0.0.0", number));
            }
        }
        let is_on_node =
            spec.network != NetworkKind::Cluster || port.port.is_some() || port.publish;
        if let Some(number) = on_node
            && is_on_node
            && !port.private
        {
            let address =
                port.address.map_or_else(|| instance.address.clone(), |own| own.to_string());
            all.push(at(&address, number));
        } else if all.len() == count_before {
            all.push(at("", 0));
        }
    }
    all
}
