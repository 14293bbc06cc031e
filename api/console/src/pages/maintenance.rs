//! The maintenance pages that a rollback ends. The cluster keeps them only if no version is named, so the question says it.

use serde_json::Value;

use crate::format::{Fields as _, abridged};

/// The addresses of a spec's routes that are in maintenance.
pub(super) fn of(spec: &Value) -> Vec<String> {
    let address = |route: &Value| {
        route.text("/host").to_ascii_lowercase() + route.text("/path").trim_end_matches('/')
    };
    spec.items("/routes").iter().filter(|route| route["maintenance"] == true).map(address).collect()
}

/// A question, followed by the addresses of `now` that the `earlier` specs do not have in maintenance.
pub(super) fn question(question: String, now: &[String], earlier: &[Value]) -> String {
    let kept: Vec<_> = earlier.iter().flat_map(of).collect();
    let lost: Vec<_> = now.iter().filter(|one| !kept.contains(one)).map(String::as_str).collect();
    if lost.is_empty() {
        return question;
    }
    format!("{question} This ends the maintenance of {}.", abridged(&lost.join(", "), 400))
}
