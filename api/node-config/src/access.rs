//! Tunnels into an instance that can have more rights than the instance. The control plane grants them by their transfer.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// What the client of a tunnel may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer<'a> {
    /// Run a command. The client sends an [`Environment`] after its `start`.
    Exec {
        /// The task.
        instance: &'a str,
        /// The command's user. Empty: the task's.
        user: &'a str,
    },
    /// Read and write the files of this task's container as root.
    Files(&'a str),
}

impl<'a> Transfer<'a> {
    /// Reads what it displays as.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        match text.split_once(':')? {
            ("exec", rest) => {
                rest.split_once(':').map(|(instance, user)| Self::Exec { instance, user })
            }
            ("container-files", instance) => Some(Self::Files(instance)),
            _ => None,
        }
    }

    /// The task that it leads to.
    #[must_use]
    pub fn instance(self) -> &'a str {
        let (Self::Exec { instance, .. } | Self::Files(instance)) = self;
        instance
    }
}

impl fmt::Display for Transfer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exec { instance, user } => write!(f, "exec:{instance}:{user}"),
            Self::Files(instance) => write!(f, "container-files:{instance}"),
        }
    }
}

/// What a client changes for its command. It travels in the tunnel, so that no URL or audit record holds the values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Environment {
    /// Variables that are added to the task's, or replace them.
    pub env: BTreeMap<String, String>,
    /// The working directory. Empty: the task's.
    pub working_dir: String,
    /// The tunnel ends once the command has started, and its output is discarded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub detach: bool,
}
