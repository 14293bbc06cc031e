//! The parts of the API's responses that describe an app's containers.

use std::collections::BTreeMap;

use jiff::Timestamp;
use palisade_contract::node::{InstancePhase, RestartMode, Wanted};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;

use crate::commands::{
    app::responses::Member,
    responses::{Volume, document::Mount},
};

fn time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Timestamp>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    text.map(|text| text.parse::<Timestamp>().map_err(D::Error::custom)).transpose()
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands::app) struct App {
    pub name: String,
    pub state: String,
    pub deploy: Deploy,
    pub members: Vec<Member>,
    pub instances: Vec<Instance>,
    pub volumes: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands::app) struct Deploy {
    pub job: String,
    pub state: String,
    pub steps: Vec<Step>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::commands::app) struct Instance {
    pub id: String,
    pub name: String,
    pub workload: String,
    pub node_name: String,
    pub address: String,
    pub ports: BTreeMap<String, u16>,
    pub version: u64,
    #[serde(default, deserialize_with = "time")]
    pub created_at: Option<Timestamp>,
    pub status: InstanceStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::commands::app) struct InstanceStatus {
    pub phase: InstancePhase,
    #[serde(default)]
    pub restarts: u32,
    #[serde(default)]
    pub code: String,
    #[serde(default)]
    pub message: String,
    #[serde(default, deserialize_with = "time")]
    pub started_at: Option<Timestamp>,
    pub last_exit: Option<LastExit>,
    pub image_digest: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(in crate::commands::app) struct LastExit {
    pub(super) code: i32,
    pub(super) signal: i32,
    #[serde(deserialize_with = "time")]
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

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands::app) struct Step {
    pub name: String,
    /// How many of its attempts have a log.
    pub logs: u32,
    pub node: Option<String>,
    pub output: StepOutput,
    #[serde(deserialize_with = "time")]
    pub started_at: Option<Timestamp>,
    #[serde(deserialize_with = "time")]
    pub finished_at: Option<Timestamp>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands::app) struct StepOutput {
    pub exit_code: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Job {
    pub id: String,
    pub template: String,
    pub subject: String,
    #[serde(deserialize_with = "time")]
    pub created_at: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Workload {
    pub wanted: Wanted,
    pub count: u32,
    pub spec: Spec,
    pub status: WorkloadStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct WorkloadStatus {
    pub instances: u32,
    pub up_to_date: u32,
}

#[derive(Default, Deserialize)]
pub(super) struct Versions {
    pub items: Vec<Version>,
}

#[derive(Deserialize)]
pub(super) struct Version {
    pub version: u64,
    pub spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Spec {
    pub task: Task,
    pub sidecars: Vec<Task>,
    pub labels: BTreeMap<String, String>,
    pub network: String,
    pub networks: BTreeMap<String, Value>,
    pub ports: Vec<Port>,
    pub routes: Vec<Route>,
    pub health: Option<Value>,
    pub restart: Restart,
    pub max_restarts: Option<u32>,
}

#[derive(Default, Deserialize)]
pub(super) struct Restart {
    pub mode: Option<RestartMode>,
}

/// The main task, or a sidecar.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Task {
    pub name: String,
    pub image: Option<String>,
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub mounts: Option<Vec<Mount>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Port {
    pub name: String,
    pub port: Option<u16>,
    pub container_port: Option<u16>,
    pub protocol: Option<String>,
    pub address: Option<String>,
    pub publish: bool,
    pub private: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Route {
    pub tcp: Option<u16>,
    /// The name or the number of a port. Null means the workload's only one.
    pub port: Value,
}
