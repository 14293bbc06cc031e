//! The sections of a NodeSpec that configure the agent itself, as they are sent.

use palisade_contract::node_spec::NodeSpecPart;
use serde_json::{Map, Value, json};

/// A JSON object of the sections that have content, or nothing if none has.
pub(super) fn to_wire(spec: &NodeSpecPart) -> Vec<u8> {
    // Every merged spec has an inactive `site.boot`, and the plan has a field of its own.
    let inactive = json!({ "active": false });
    let is_content = |section: &str, key: &str, value: &Value| match (section, key) {
        ("site", "boot") => *value != inactive,
        ("hostConfig", palisade_node_config::KEY) => false,
        _ => true,
    };
    let mut sections = Map::new();
    for (name, section) in [
        ("access", &spec.access),
        ("telemetry", &spec.telemetry),
        ("site", &spec.site),
        ("hostConfig", &spec.host_config),
    ] {
        let content = section.iter().filter(|(key, value)| is_content(name, key, value));
        let content: Map<_, _> = content.map(|(key, value)| (key.clone(), value.clone())).collect();
        if !content.is_empty() {
            sections.insert(name.to_owned(), content.into());
        }
    }
    sections.extend(spec.daemon.clone().map(|daemon| ("daemon".to_owned(), daemon)));
    if sections.is_empty() { vec![] } else { Value::from(sections).to_string().into_bytes() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sections_with_content_are_sent() {
        let mut spec = NodeSpecPart::merged([]);
        spec.host_config.insert(palisade_node_config::KEY.to_owned(), json!({}));
        assert!(to_wire(&spec).is_empty());
        spec.telemetry.insert("logLevel".to_owned(), json!("debug"));
        spec.daemon = Some(json!({ "sha256": "00" }));
        let sent: Value = serde_json::from_slice(&to_wire(&spec)).unwrap();
        assert_eq!(
            sent,
            json!({ "telemetry": { "logLevel": "debug" }, "daemon": { "sha256": "00" } })
        );
    }
}
