//! The `labels` of a service that its container gets in the engine.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{node::Node, service::Context, traefik, variables::Values};

/// The agent and Compose each find their own containers by these.
const RESERVED: [&str; 2] = ["palisade.", "com.docker.compose."];
/// The limits of `task.container.labels`.
const LABELS_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 4096;

/// The only labels that an app's containers may get.
#[derive(Clone, Debug)]
pub struct LabelLimit {
    /// Each with its value.
    pub allowed: BTreeSet<(String, String)>,
    /// Why, as a clause.
    pub reason: &'static str,
}

/// Whether a label holds password hashes. They become a route's secret, and viewers of the spec must not see them.
fn has_passwords(key: &str) -> bool {
    key.starts_with(traefik::PREFIX) && key.to_ascii_lowercase().ends_with("auth.users")
}

pub(crate) fn add_to_container(labels: &Values, node: &Node, context: &Context, task: &mut Value) {
    let limit = context.variables.options.label_limit.as_ref();
    let mut count = 0;
    for (key, value) in labels {
        if RESERVED.iter().any(|prefix| key.starts_with(prefix)) || has_passwords(key) {
            continue;
        }
        let label = (key.clone(), value.clone());
        if let Some(limit) = limit.filter(|limit| !limit.allowed.contains(&label)) {
            node.warn(format!("new ones do not reach the container, because {}", limit.reason));
        } else if key.len().max(value.len()) > TEXT_BYTES_MAX || key.contains(char::is_control) {
            node.warn(format!(
                "one does not reach the container: its key must be one line, and its value at most {TEXT_BYTES_MAX} bytes"
            ));
        } else if count == LABELS_MAX {
            node.warn(format!("only the first {LABELS_MAX} reach the container"));
        } else {
            task["container"]["labels"][key] = json!(value);
            count += 1;
        }
    }
}
