//! What an agent reports about its instances as fields, beside the messages that are for people.
//!
//! They travel in one condition of the node. It is not masked: it must hold no output of a program, and no other text
//! that could quote a secret.

use serde::{Deserialize, Serialize};

/// The code of that condition. Its message is a JSON object with the [`Facts`] of each instance that has a message, by id.
pub const CONDITION: &str = "INSTANCE_FACTS";

/// The facts about one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Facts {
    /// The `VOLUME` paths of its image at which the main task has data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_paths: Vec<String>,
    /// Those of its sidecars.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sidecar_image_paths: Vec<String>,
    /// Its new CPU or memory is not in force.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resizing: bool,
    /// The last attempt to apply them failed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resize_failed: bool,
    /// How many processes of its current run the kernel has killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oom_kills: Option<u64>,
    /// It was restarted because it failed its health check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failed_check: bool,
    /// The init task that its main task waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init_task: Option<String>,
    /// The port that another program uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub taken_port: Option<u16>,
}
