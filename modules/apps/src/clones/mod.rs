//! Clones: copies of an app that start with the data of one of its snapshots.
//!
//! `create` makes the first deploy, with the secrets of `inputs` and the names of `volumes`, and `refresh` brings newer data.
//! `rights` says who may do that, and `checks` refuses what would break an invariant. The table in `copies` says what a
//! clone keeps of each spec, and what its limits change.
//!
//! # Invariants
//! - `CLONE-1` A clone mounts and replaces no volume that existed outside it.
//! - `CLONE-2` Each deploy and command of a clone has every limit that its owner has not lifted.
//! - `CLONE-3` A step with `onlyIn` runs in no other app, and a clone has no route until its own have succeeded.

pub mod checks;
pub mod create;
pub mod inputs;
pub mod password;
pub mod refresh;
pub mod rights;
pub mod volumes;

use std::collections::BTreeSet;

use palisade_contract::Open;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Something that a clone may not do until its owner permits it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ClonePermit")]
pub enum Permit {
    /// Connect to anything outside the app.
    Network,
    /// Run its schedules.
    Schedules,
    /// Serve its routes without the generated password.
    Routes,
    /// Publish ports, which no password protects.
    Ports,
    /// Run privileged containers, and use the node's sockets, devices and namespaces.
    Node,
}

/// The limits of a clone that are lifted.
pub type Permits = BTreeSet<Permit>;

impl Permit {
    /// As the value of `--permit`.
    pub fn list(permits: &Permits) -> String {
        let name = |permit: &Self| match permit {
            Self::Network => "network",
            Self::Schedules => "schedules",
            Self::Routes => "routes",
            Self::Ports => "ports",
            Self::Node => "node",
        };
        Vec::from_iter(permits.iter().map(name)).join(",")
    }
}

/// The only kind of app in which a step runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppStepOnlyIn")]
pub enum OnlyIn {
    /// Once in each clone, before the services with routes or published ports start.
    Clone,
    /// In each test of a backup, once the services with volumes are healthy. The test fails if the step does.
    Verify,
}

/// What makes an app a clone. Its source is its `original`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Cloned {
    /// The id of the source's snapshot.
    pub snapshot: String,
    pub permits: Permits,
    /// The secret with the password of its routes.
    pub password_secret: String,
    /// The secret with its hash, for the ingress.
    pub users_secret: String,
    /// The steps with `onlyIn` that have yet to succeed.
    pub pending_steps: BTreeSet<String>,
    /// Present if it only exists to test a backup.
    pub trial: Option<Trial>,
    #[serde(skip_serializing_if = "rights::Sources::is_empty")]
    pub sources: rights::Sources,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_refresh: Option<refresh::BeforeRefresh>,
    /// The ids of the volumes that its last refresh has moved to the trash.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trashed: Vec<String>,
}

/// The test of a backup that a clone exists for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Trial {
    pub job: String,
    /// No user has asked for it.
    pub is_weekly: bool,
}

impl Cloned {
    pub(crate) fn forbids(&self, permit: Permit) -> bool {
        !self.permits.contains(&permit)
    }
}

/// What an app that is a clone has started from, and what it may do.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppClone")]
pub struct CloneRecord {
    /// The id of the snapshot of the app in `copyOf`.
    pub snapshot: String,
    /// The limits that are lifted.
    pub permits: BTreeSet<Open<Permit>>,
}

impl From<&Cloned> for CloneRecord {
    fn from(cloned: &Cloned) -> Self {
        let permits = cloned.permits.iter().copied().map(Open::Known).collect();
        Self { snapshot: cloned.snapshot.clone(), permits }
    }
}
