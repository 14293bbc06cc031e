//! The parts of a Compose project's canonical form that the commands for apps decide by.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::commands::responses::lenient;

/// A text that the files leave out is empty here.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ComposeModel {
    pub name: Option<String>,
    pub services: BTreeMap<String, Service>,
    pub volumes: BTreeMap<String, Volume>,
    pub configs: BTreeMap<String, Config>,
    pub secrets: BTreeMap<String, Config>,
}

impl ComposeModel {
    /// Reads the result of [`super::project::ProjectFlags::model`], which can contain invalid values.
    pub fn of(json: &Value) -> Self {
        lenient::read(json)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub configs: Vec<Mount>,
    pub volumes: Vec<Mount>,
    pub volumes_from: Vec<String>,
    pub profiles: Vec<String>,
    pub restart: String,
    pub depends_on: BTreeMap<String, Dependency>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Mount {
    #[serde(rename = "type")]
    pub kind: String,
    pub source: String,
    pub target: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Dependency {
    pub restart: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Volume {
    pub driver_opts: DriverOptions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct DriverOptions {
    pub device: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    pub file: String,
}
