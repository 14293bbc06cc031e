//! An app's snapshots, as the cluster reports them.

use std::collections::BTreeSet;

use jiff::Timestamp;
use palisade_client::{Answer, Call, Client};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;

use crate::{
    commands::app::{responses::parse, target::Target},
    output::{Failure, Outcome},
};

/// The response of `apps.snapshots`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands::app) struct AppSnapshots {
    #[serde(skip)]
    pub json: Value,
    pub before_deploy: String,
    pub hourly: bool,
    /// The newest first.
    pub snapshots: Vec<AppSnapshot>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands::app) struct AppSnapshot {
    pub id: String,
    #[serde(deserialize_with = "timestamp")]
    pub created_at: Timestamp,
    pub created_by: String,
    cause: String,
    message: String,
    pub deploy: u64,
    before_deploy: Option<u64>,
    pub bytes: u64,
    pub pause_ms: u64,
    pub test: Value,
    pub volumes: Vec<SnapshotVolume>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands::app) struct SnapshotVolume {
    pub name: String,
    node: Option<String>,
    store: Option<String>,
    /// The id of its backup in that store.
    pub backup: Option<String>,
}

fn timestamp<'de, D: Deserializer<'de>>(from: D) -> Result<Timestamp, D::Error> {
    String::deserialize(from)?.parse::<Timestamp>().map_err(Error::custom)
}

/// Makes a call about an app's snapshots, and tells a missing app from an older cluster.
pub(super) async fn call(client: &Client, target: &Target, call: Call) -> Outcome<Answer> {
    match client.call(target.whose.say(call)).await {
        Err(error) if error.is("NOT_FOUND") => {
            target.read(client).await?;
            Err(Failure::from(error).hint("snapshots need release 0.6.0 on all replicas"))
        }
        response => Ok(response?),
    }
}

impl AppSnapshots {
    pub fn new(json: Value) -> Outcome<Self> {
        let fields: Self = parse(&json)?;
        Ok(Self { json, ..fields })
    }

    pub async fn read(client: &Client, target: &Target) -> Outcome<Self> {
        let path = format!("{}/snapshots", target.own_path(client).await?);
        Self::new(call(client, target, Call::get(path)).await?.body)
    }
}

impl AppSnapshot {
    /// Why it was taken, with its creator's note.
    pub fn occasion(&self) -> String {
        let cause = match (self.cause.as_str(), self.before_deploy) {
            ("deploy", Some(number)) => format!("before deploy {number}"),
            ("restore", _) => "before a restore".to_owned(),
            (cause, _) => cause.to_owned(),
        };
        if self.message.is_empty() { cause } else { format!("{cause}: {}", self.message) }
    }

    /// The nodes and the stores that have it, with a count if they lack some of its volumes.
    pub fn places(&self) -> String {
        let nodes = Vec::from_iter(self.volumes.iter().filter_map(|volume| volume.node.as_deref()));
        let stores =
            Vec::from_iter(self.volumes.iter().filter_map(|volume| volume.store.as_deref()));

        let mut places = Vec::new();
        for (prefix, names) in [("", nodes), ("store ", stores)] {
            let (count, total) = (names.len(), self.volumes.len());
            let names = Vec::from_iter(BTreeSet::from_iter(names)).join(", ");
            if count == total {
                places.push(format!("{prefix}{names}"));
            } else if count > 0 {
                places.push(format!("{prefix}{names} ({count} of {total})"));
            }
        }
        places.join("; ")
    }
}
