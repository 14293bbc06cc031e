//! Which deploy of its app each version of a workload comes from. People see only the deploy's number.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::spec::WorkloadSpec;

/// More than the versions that a workload keeps.
const ORIGINS_MAX: usize = 64;

/// A deploy of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "DeployOrigin")]
pub struct Origin {
    /// In an app, the number of the deploy that last changed it. Absent if a release before 0.6.0 made that deploy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy: Option<u64>,
    /// The abbreviated commit of that deploy, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
}

/// A version, and those after it up to the next entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    version: u64,
    origin: Origin,
}

/// The origins of a workload's versions, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Origins(Vec<Entry>);

impl Origins {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, version: u64) -> Origin {
        let entry = self.0.iter().rfind(|entry| entry.version <= version);
        entry.map(|entry| entry.origin.clone()).unwrap_or_default()
    }

    pub fn deploy_of(&self, version: u64) -> Option<u64> {
        self.0.iter().rfind(|entry| entry.version <= version)?.origin.deploy
    }

    /// Records the origin of the newest version.
    pub fn set(&mut self, version: u64, origin: Origin) {
        if self.of(version) != origin {
            self.0.push(Entry { version, origin });
        }
        if self.0.len() > ORIGINS_MAX {
            self.0.remove(0);
        }
    }

    /// What messages call a version of the workload with this spec.
    pub fn label(&self, spec: &WorkloadSpec, version: u64) -> String {
        match self.of(version).deploy {
            Some(deploy) => format!("deploy {deploy}"),
            None if spec.app.is_some() => "an earlier deploy".to_owned(),
            None => format!("version {version}"),
        }
    }
}
