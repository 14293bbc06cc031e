//! What a rollback takes from routes. The cluster does not refuse one that names its version, so the question says it.

use serde_json::Value;

use crate::format::{Fields as _, abridged};

const FIELDS: [&str; 4] = ["allow", "basicAuth", "forwardAuth", "maintenance"];

/// The protections of a spec's routes, such as `basicAuth on example.com/admin`.
pub(super) fn of(spec: &Value) -> Vec<String> {
    let mut all = vec![];
    for route in spec.items("/routes") {
        let address = match route["tcp"].as_u64() {
            Some(port) => format!("port {port}"),
            None => {
                route.text("/host").to_ascii_lowercase() + route.text("/path").trim_end_matches('/')
            }
        };
        let set = FIELDS
            .iter()
            .filter(|field| !matches!(route[**field], Value::Null | Value::Bool(false)));
        all.extend(set.map(|field| format!("{field} on {address}")));
    }
    all
}

/// A question, followed by the protections of `now` that the `earlier` specs lack.
pub(super) fn question(question: String, now: &[String], earlier: &[Value]) -> String {
    let kept: Vec<_> = earlier.iter().flat_map(of).collect();
    let lost: Vec<_> = now.iter().filter(|one| !kept.contains(one)).map(String::as_str).collect();
    if lost.is_empty() {
        return question;
    }
    format!("{question} This removes protection: {}.", abridged(&lost.join(", "), 400))
}
