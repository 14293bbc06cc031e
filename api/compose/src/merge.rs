//! The rules by which a later file, or a service with `extends`, changes what came before.

use std::collections::BTreeMap;

use palisade_document::{OVERRIDE_TAG, RESET_TAG};
use serde_json::{Map, Value, json};

use crate::paths;

fn has_tag(value: &Value, tag: &str) -> bool {
    value.as_object().is_some_and(|map| map.len() == 1 && map.contains_key(tag))
}

/// The value without its `!override`.
pub(crate) fn untagged(value: &mut Value) -> &mut Value {
    if has_tag(value, OVERRIDE_TAG) { &mut value[OVERRIDE_TAG] } else { value }
}

/// Removes what has `!reset`, and the tag of what has `!override`.
pub(crate) fn apply_tags(value: &mut Value) {
    if has_tag(value, OVERRIDE_TAG) {
        *value = value[OVERRIDE_TAG].take();
    }
    match value {
        Value::Array(items) => {
            items.retain(|item| !has_tag(item, RESET_TAG));
            items.iter_mut().for_each(apply_tags);
        }
        Value::Object(map) => {
            map.retain(|_, item| !has_tag(item, RESET_TAG));
            map.values_mut().for_each(apply_tags);
        }
        _ => {}
    }
}

/// Merges `later` into `base`, which has no tags. `path` is where both are in a file. A tagged value keeps its tag, so
/// that it applies both to an extended service and to earlier files.
pub(crate) fn merge(base: &mut Value, mut later: Value, path: &[&str]) {
    if has_tag(&later, RESET_TAG) || has_tag(&later, OVERRIDE_TAG) {
        *base = later;
        return;
    }
    let in_service = if let ["services", _, rest @ ..] = path { rest } else { &[] };
    let normalize: fn(&mut Value) = match in_service {
        ["command" | "entrypoint"]
        | ["healthcheck", "test"]
        | ["ulimits" | "environment" | "labels" | "annotations" | "sysctls", _]
        | ["build", "args" | "labels", _]
        | ["deploy", "labels", _] => return *base = later,
        ["environment" | "labels" | "annotations" | "sysctls" | "networks"]
        | ["build", "args" | "labels" | "additional_contexts"]
        | ["deploy", "labels"] => pairs_as_mapping,
        ["depends_on"] => dependencies_as_mapping,
        ["build"] => build_as_mapping,
        ["dns" | "dns_opt" | "dns_search" | "env_file" | "label_file" | "tmpfs"]
        | ["extra_hosts"] => as_list,
        _ => |_| {},
    };
    normalize(base);
    normalize(&mut later);
    match (base, later) {
        (_, Value::Null) => {}
        (Value::Object(base), Value::Object(later)) => {
            for (key, value) in later {
                match base.get_mut(&key) {
                    Some(earlier) => merge(earlier, value, &[path, &[key.as_str()]].concat()),
                    None => _ = base.insert(key, value),
                }
            }
        }
        (Value::Array(base), Value::Array(later)) if !is_ours(in_service) => base.extend(later),
        (base, later) => *base = later,
    }
}

/// Below `x-palisade` a later list replaces an earlier one.
fn is_ours(in_service: &[&str]) -> bool {
    in_service.first() == Some(&crate::extension::KEY)
}

/// Turns a list of texts into a mapping. Another value is left for the conversion to refuse.
fn list_as_mapping(value: &mut Value, entry: fn(&str) -> (&str, Value)) {
    let Some(items) = value.as_array() else { return };
    let entries = items.iter().map(|item| item.as_str().map(entry));
    let entries = entries.map(|one| one.map(|(key, value)| (key.to_owned(), value)));
    if let Some(map) = entries.collect::<Option<Map<_, _>>>() {
        *value = Value::Object(map);
    }
}

pub(crate) fn pairs_as_mapping(value: &mut Value) {
    list_as_mapping(value, |text| {
        text.split_once('=').map_or((text, Value::Null), |(key, value)| (key, json!(value)))
    });
}

fn dependencies_as_mapping(value: &mut Value) {
    list_as_mapping(value, |name| {
        (name, json!({"condition": "service_started", "required": "true"}))
    });
}

fn build_as_mapping(value: &mut Value) {
    if value.is_string() {
        *value = json!({"context": value.take()});
    }
}

fn as_list(value: &mut Value) {
    match &*value {
        Value::String(text) => *value = json!([text]),
        Value::Object(map) if map.values().all(Value::is_string) => {
            let pair = |(key, value): (&String, &Value)| Some(format!("{key}={}", value.as_str()?));
            *value = map.iter().filter_map(pair).collect();
        }
        _ => {}
    }
}

/// Of the entries of a service's list that mean the same place, keeps the last, in the position of the first.
pub(crate) fn remove_repeats(document: &mut Value) {
    let lists = "volumes devices configs secrets ports expose env_file cap_add cap_drop dns dns_opt \
                 dns_search extra_hosts group_add links security_opt tmpfs volumes_from";
    for service in paths::children(document, "services") {
        for list in lists.split_whitespace() {
            let Some(Value::Array(items)) = service.get_mut(list) else { continue };
            let mut positions = BTreeMap::new();
            for item in std::mem::take(items) {
                let position = *positions.entry(identity(list, &item)).or_insert(items.len());
                match items.get_mut(position) {
                    Some(earlier) => *earlier = item,
                    None => items.push(item),
                }
            }
        }
    }
}

fn identity(list: &str, item: &Value) -> String {
    let short = item.as_str();
    let place = match list {
        "volumes" | "devices" => {
            let target = short.map(|text| text.split(':').nth(1).unwrap_or(text));
            target
                .or(item["target"].as_str())
                .filter(|path| path.starts_with('/'))
                .map(paths::clean)
        }
        "configs" | "secrets" => {
            let target = short.or(item["target"].as_str()).or(item["source"].as_str());
            let directory = if list == "secrets" { "/run/secrets" } else { "/" };
            target.map(|target| paths::join(directory, target))
        }
        "env_file" => short.or(item["path"].as_str()).map(paths::clean),
        _ => None,
    };
    place.unwrap_or_else(|| item.to_string())
}
