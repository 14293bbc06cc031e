//! What each event means, in words.

use palisade_contract::events::wording;
use serde_json::Value;

use super::{
    events::Decoded,
    exits::EXITED,
    fold::{Actor, Folding, Item, listed},
    response::Level::{self, Error, Info, Warning},
    stored,
};

/// The codes of failures that are the exit of a process.
const EXIT_CODES: [&str; 3] = ["EXIT_CODE", "SIGNALED", "OUT_OF_MEMORY"];

/// The item of an event. `instance` and `node` are names, or empty.
pub(super) fn item(event: &Decoded, instance: &str, node: &str) -> Item {
    let mut item = Item {
        at_ms: event.at_ms,
        kind: event.kind.clone(),
        instance: instance.to_owned(),
        node: node.to_owned(),
        detail: event.text("message").to_owned(),
        ..Item::default()
    };
    (item.actor, (item.level, item.what)) = match event.about.as_str() {
        "instance" => (Actor::Instance, of_instance_or_node(event)),
        "node" => (Actor::Node, of_instance_or_node(event)),
        _ => (Actor::Included, of_workload(event)),
    };
    match event.kind.as_str() {
        "instance.failed" if EXIT_CODES.contains(&event.text("code")) => as_exit(event, &mut item),
        "instance.oom" => item.memory_limit = event.data["memoryLimitBytes"].as_u64(),
        "instance.healthy" if stored::repeats_last_exit(&item.detail) => item.detail.clear(),
        "workload.autoscaled" => {
            item.what = format!("The autoscaler {}", std::mem::take(&mut item.detail));
            item.folding = Folding::Never;
        }
        "workload.applied" => (item.folding, item.detail) = (Folding::Divides, changed(event)),
        "workload.running" | "workload.degraded" | "workload.pending" | "workload.stopped" => {}
        _ if item.actor == Actor::Included => item.folding = Folding::Never,
        _ => {}
    }
    item
}

/// Words an exit as a node does, so that the two are folded together.
fn as_exit(event: &Decoded, item: &mut Item) {
    let message = std::mem::take(&mut item.detail);
    item.what = match event.text("code") {
        "OUT_OF_MEMORY" => "was killed for lack of memory".to_owned(),
        "SIGNALED" => format!("was {message}"),
        _ => message,
    };
    EXITED.clone_into(&mut item.kind);
    item.at_ms = event.data["exitedAtMs"].as_u64().unwrap_or(event.at_ms);
    item.memory_limit = event.data["memoryLimitBytes"].as_u64();
}

fn unknown(event: &Decoded) -> String {
    format!("had the event {}", event.kind)
}

fn of_instance_or_node(event: &Decoded) -> (Level, String) {
    let level = match event.kind.as_str() {
        "instance.failed" | "instance.lost" | "instance.oom" | "node.lost" => Error,
        "instance.unhealthy"
        | "instance.check.failed"
        | "instance.evicted"
        | "instance.preempted"
        | "node.unhealthy"
        | "node.disk.low"
        | "node.tasks.failing"
        | "node.cordoned"
        | "node.cloned"
        | "node.quarantined" => Warning,
        "node.removed" if event.data["forced"] == true => Warning,
        _ => Info,
    };
    let what = wording::predicate(&event.kind, &event.data);
    (level, what.map_or_else(|| unknown(event), str::to_owned))
}

fn of_workload(event: &Decoded) -> (Level, String) {
    let (name, version) = (event.text("name"), wording::version(&event.data));
    let rollout = |what: &str| format!("The rollout of {version} {what}");
    match event.kind.as_str() {
        "workload.applied" => (Info, wording::applied(&event.data)),
        "workload.running" => (Info, format!("All instances of {name} were healthy")),
        "workload.pending" => (Warning, format!("{name} was waiting for a node")),
        "workload.degraded" => (Warning, format!("{name} was degraded")),
        "workload.stopped" => (Info, format!("{name} had no running instances")),
        "workload.autoscale.limited" => (Warning, "The autoscaler reached a limit".to_owned()),
        "workload.removed" => (Info, format!("{name} was removed")),
        "workload.rollout.completed" => (Info, rollout("completed")),
        "workload.rollout.halted" => (Warning, rollout("halted")),
        "workload.rollout.paused" => (Info, rollout("was paused")),
        "workload.rollout.resumed" => (Info, rollout("was resumed")),
        "workload.rollout.promoted" => (Info, rollout("was promoted")),
        _ => (Info, format!("{name} {}", unknown(event))),
    }
}

/// What a deploy changed.
fn changed(event: &Decoded) -> String {
    let fields = event.data["changed"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let (fields, image): (Vec<&str>, _) = (fields.collect(), event.text("image"));
    if ["scale", "start", "stop"].contains(&event.text("reason")) {
        return String::new();
    }
    let mut parts = Vec::new();
    if !fields.is_empty() {
        parts.push(format!("it changed {}", listed(fields.iter().copied())));
    }
    if !image.is_empty() && (event.text("change") == "created" || fields.contains(&"task.image")) {
        parts.push(format!("the image is {image}"));
    }
    parts.join("; ")
}
