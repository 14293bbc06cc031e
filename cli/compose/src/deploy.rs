//! `deploy` and its short forms: replicas, resources, restarts, placement and updates.

use palisade_units::{cpus, duration, size};
use serde_json::{Value, json};

use crate::{keys::REMOVE, node::Node, service::labels, to_name};

const COUNT_MAX: u64 = 10_000;
const BACKOFF_MAX_MS: u64 = 60_000;
const NO_LIMIT: &str = "remove the limit: restarts go on, with growing delays";

pub(crate) fn convert(service: &Node, spec: &mut Value) {
    let deploy = service.child("deploy");
    deploy.keys(
        "mode replicas labels resources restart_policy placement update_config endpoint_mode",
        &[("rollback_config", "a rollback follows `update_config`")],
        &[],
    );
    if deploy.child("mode").choice(&[("replicated", false), ("global", true)]) == Some(true) {
        spec["mode"] = json!("perNode");
    }
    deploy.child("endpoint_mode").choice(&[("vip", ())]);
    let count = deploy.child("replicas").or(service.child("scale")).number(0..=COUNT_MAX);
    if let Some(count) = count {
        spec["count"] = json!(count);
    }
    labels(&deploy.child("labels"), spec);
    resources(service, &deploy.child("resources"), spec);
    restart(&service.child("restart"), &deploy.child("restart_policy"), spec);
    placement(&deploy.child("placement"), spec);
    update(&deploy.child("update_config"), spec);
}

fn resources(service: &Node, resources: &Node, spec: &mut Value) {
    resources.keys("limits reservations", &[], &[]);
    let (limits, requests) = (resources.child("limits"), resources.child("reservations"));
    limits.keys("cpus memory", &[], &[("pids", REMOVE)]);
    requests.keys("cpus memory", &[], &[("devices generic_resources", REMOVE)]);
    let cpu = |node: Node| {
        let zero = if node.text()?.starts_with('.') { "0" } else { "" };
        let milli = node.parse(|text| cpus::parse(&format!("{zero}{text}")))?;
        (milli > 0).then(|| cpus::exact(milli))
    };
    let memory = |node: Node| {
        let bytes = node.parse(size::parse)?;
        (bytes > 0).then(|| size::exact(bytes).replace(' ', ""))
    };
    for (field, amount) in [
        ("cpu-limit", cpu(limits.child("cpus").or(service.child("cpus")))),
        ("cpu-request", cpu(requests.child("cpus"))),
        ("memory-limit", memory(limits.child("memory").or(service.child("mem_limit")))),
        ("memory-request", memory(requests.child("memory").or(service.child("mem_reservation")))),
    ] {
        if let Some(amount) = amount {
            spec["resources"]["cpumem"][field] = json!(amount);
        }
    }
}

fn restart(short: &Node, policy: &Node, spec: &mut Value) {
    let mode = short.parse(|text| match text {
        "no" | "false" | "" => Ok("never"),
        "always" | "unless-stopped" => Ok("always"),
        "on-failure" => Ok("on-failure"),
        _ if text.starts_with("on-failure:") => Err(NO_LIMIT),
        _ => Err("must be no, always, unless-stopped or on-failure"),
    });
    spec["restart"]["mode"] = json!(mode.unwrap_or("never"));
    if !policy.is_set() {
        return;
    }
    if short.is_set() {
        short.warn("has no effect: `deploy.restart_policy` overrides it");
    }
    policy.keys(
        "condition delay",
        &[("window", "restarts are not limited")],
        &[("max_attempts", NO_LIMIT)],
    );
    let modes = [("none", "never"), ("on-failure", "on-failure"), ("any", "always")];
    spec["restart"]["mode"] = json!(policy.child("condition").choice(&modes).unwrap_or("always"));
    if let Some(ms) = policy.child("delay").duration().filter(|ms| *ms > 0) {
        spec["restart"]["backoffInitial"] = json!(duration::exact(ms));
        spec["restart"]["backoffMax"] = json!(duration::exact(ms.max(BACKOFF_MAX_MS)));
    }
}

fn placement(placement: &Node, spec: &mut Value) {
    placement.keys(
        "constraints",
        &[("preferences", "the scheduler chooses among the nodes")],
        &[("max_replicas_per_node", REMOVE)],
    );
    let mut excludes = Vec::new();
    for constraint in placement.child("constraints").items() {
        let Some(text) = constraint.text() else { continue };
        let sides = text.split_once("==").or_else(|| text.split_once("!=")).unwrap_or_default();
        let (subject, value, is_equal) = (sides.0.trim(), sides.1.trim(), text.contains("=="));
        let is_node = subject == "node.hostname" && !value.is_empty() && to_name(value) == value;
        let (slot, value) = match subject.strip_prefix("node.labels.") {
            Some(label) if is_equal && !label.is_empty() => {
                (&mut spec["placement"]["labels"][label], json!(value))
            }
            _ if is_node && is_equal => (&mut spec["placement"]["includes"], json!([value])),
            _ if is_node => {
                excludes.push(value);
                continue;
            }
            _ => {
                constraint.refuse(
                    "is not supported; use node.labels.KEY == VALUE, or node.hostname with == or \
                     != and a node's name",
                );
                continue;
            }
        };
        if !slot.is_null() && *slot != value {
            constraint.refuse("contradicts an earlier constraint; remove one of them");
        }
        *slot = value;
    }
    if !excludes.is_empty() {
        spec["placement"]["excludes"] = json!(excludes);
    }
}

fn update(config: &Node, spec: &mut Value) {
    if !config.is_set() {
        return;
    }
    config.keys(
        "parallelism order failure_action monitor delay",
        &[],
        &[("max_failure_ratio", "remove it: the first failure halts a rollout")],
    );
    let step = match config.child("parallelism").number(0..=COUNT_MAX) {
        Some(0) => COUNT_MAX,
        step => step.unwrap_or(1),
    };
    let orders = [("start-first", (step, 0)), ("stop-first", (0, step))];
    let (surge, unavailable) = config.child("order").choice(&orders).unwrap_or((0, step));
    spec["update"] = json!({"maxSurge": surge, "maxUnavailable": unavailable});
    let actions = [("pause", false), ("rollback", true)];
    if config.child("failure_action").choice(&actions) == Some(true) {
        spec["update"]["autoRevert"] = json!(true);
    }
    // Both are times for which a new instance runs before the next one is replaced.
    if let Some(ms) = config.child("monitor").duration().max(config.child("delay").duration()) {
        spec["update"]["minHealthy"] = json!(duration::exact(ms));
    }
}
