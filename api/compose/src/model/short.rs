//! Rewrites the short syntax of a key as its long syntax. Every scalar stays text.

use std::{net::IpAddr, ops::RangeInclusive};

use serde_json::{Value, json};

use super::set_default;
use crate::{files, node::Node, paths};

const MODE_MAX: u32 = 0o7777;

type Expanded = Result<Vec<Value>, &'static str>;

pub(super) fn source(text: &str) -> Expanded {
    Ok(vec![json!({"source": text})])
}

pub(super) fn path(text: &str) -> Expanded {
    Ok(vec![json!({"path": text})])
}

pub(super) fn device(text: &str) -> Expanded {
    let (source, target, permissions) = match Vec::from_iter(text.split(':'))[..] {
        [source] => (source, source, "rwm"),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => return Err("must be SOURCE[:TARGET[:PERMISSIONS]]"),
    };
    Ok(vec![json!({"source": source, "target": target, "permissions": permissions})])
}

/// `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, as one entry for each target.
pub(super) fn ports(text: &str) -> Expanded {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        return Err("must be a TCP, UDP or SCTP port");
    }
    let mut parts = ports.rsplitn(3, ':');
    let [targets, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let address = address.trim_matches(['[', ']']);
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return Err("must have an IP address before its ports");
    }

    let entry = |target: u16, published: &str| json!({"host_ip": address, "target": target.to_string(), "published": published, "protocol": protocol});
    let targets = port_range(targets)?;
    if published.is_empty() {
        return Ok(targets.map(|target| entry(target, "")).collect());
    }
    let numbers = port_range(published)?;
    if targets.len() == 1 {
        return Ok(vec![entry(*targets.start(), published)]);
    } else if targets.len() != numbers.len() {
        return Err("needs as many published ports as container ports");
    }
    Ok(targets.zip(numbers).map(|(target, number)| entry(target, &number.to_string())).collect())
}

fn port_range(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err("must have ports of at most 65535, as in 8080:80 or 7000-7002"),
    }
}

/// `[SOURCE:]TARGET[:OPTIONS]`
pub(super) fn mount(text: &str) -> Expanded {
    let parts = Vec::from_iter(text.split(':'));
    if parts.contains(&"") {
        return Err("has an empty part; is a variable not set?");
    }
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err("must be [SOURCE:]TARGET[:OPTIONS]"),
    };

    let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
    let mut mount = json!({"type": kind, "source": source, "target": target});
    mount[kind] = json!({});
    for option in options.split(',') {
        match option {
            "ro" => mount["read_only"] = json!("true"),
            "rw" => mount["read_only"] = json!("false"),
            "nocopy" => mount["volume"]["nocopy"] = json!("true"),
            "z" | "Z" => mount["bind"]["selinux"] = json!(option),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                mount["bind"]["propagation"] = json!(option);
            }
            // Compose drops the others, such as `cached`.
            _ => {}
        }
    }
    Ok(vec![mount])
}

pub(super) fn clean_target(node: &Node) -> Option<Value> {
    let target = node.value.as_str().filter(|target| target.starts_with('/'))?;
    Some(json!(paths::clean(target)))
}

pub(super) fn build(node: &Node) -> Option<Value> {
    node.value.as_str().map(|context| json!({"context": context}))
}

pub(super) fn shell_test(node: &Node) -> Option<Value> {
    node.value.as_str().map(|command| json!(["CMD-SHELL", command]))
}

pub(super) fn dependencies(node: &Node) -> Option<Value> {
    let mut all = json!({});
    for (name, settings) in node.named() {
        all[name] = if settings.is_set() { settings.value.clone() } else { json!({}) };
    }
    Some(all)
}

pub(super) fn secret_target(node: &Node) -> Option<Value> {
    let target = format!("/run/secrets/{}", node.value["source"].as_str()?);
    let mut secret = node.value.clone();
    set_default(&mut secret, "target", json!(target));
    Some(secret)
}

pub(super) fn octal_mode(node: &Node) -> Option<Value> {
    files::mode(node, MODE_MAX).map(|mode| json!(format!("0{mode:o}")))
}

pub(super) fn decimal_mode(node: &Node) -> Option<Value> {
    files::mode(node, MODE_MAX).map(|mode| json!(mode.to_string()))
}

/// A request for all devices has the count -1.
pub(super) fn device_count(node: &Node) -> Option<Value> {
    if *node.value == "all" {
        return Some(json!({"count": "-1"}));
    }
    let mut request = node.value.as_object()?.clone();
    if node.value["count"] == "all" || !(node.has("count") || node.has("device_ids")) {
        request.insert("count".to_owned(), json!("-1"));
    }
    Some(Value::Object(request))
}

/// `external: {name: NAME}`, from the first versions of the format.
pub(super) fn external(node: &Node) -> Option<Value> {
    let name = node.value["external"].as_object()?.get("name");
    let mut resource = node.value.clone();
    resource["external"] = json!("true");
    set_default(&mut resource, "name", json!(name));
    Some(resource)
}

pub(super) fn ssh_keys(node: &Node) -> Option<Value> {
    let keys = node.pairs().into_iter().map(|(id, path, _)| match path {
        Some(path) => format!("{id}={path}"),
        None => id.to_owned(),
    });
    Some(keys.collect())
}

/// A sorted list of `NAME=ADDRESS`.
pub(super) fn hosts(node: &Node) -> Option<Value> {
    let mut all = Vec::new();
    for (key, item) in node.named() {
        let (name, addresses) = match key.split_once('=').or(key.split_once(':')) {
            _ if item.is_set() => {
                (key, Vec::from_iter(item.one_or_more().iter().filter_map(Node::text)))
            }
            Some((name, addresses)) if !name.contains('$') => {
                (name, addresses.split(',').collect())
            }
            _ => return item.refuse_with("must be NAME=ADDRESS"),
        };
        for address in addresses {
            all.push(format!("{name}={}", address.trim_matches(['[', ']'])));
        }
    }
    all.sort();
    Some(json!(all))
}
