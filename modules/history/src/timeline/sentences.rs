//! What each event means, in words.

use serde_json::Value;

use super::{
    events::Decoded,
    exits::EXITED,
    fold::{Actor, Folding, Item, listed},
    response::Level::{self, Error, Info, Warning},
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
        "instance" => (Actor::Instance, of_instance(event)),
        "node" => (Actor::Node, of_node(event)),
        _ => (Actor::Included, of_workload(event)),
    };
    match event.kind.as_str() {
        "instance.failed" if EXIT_CODES.contains(&event.text("code")) => as_exit(event, &mut item),
        "instance.oom" => item.memory_limit = event.data["memoryLimitBytes"].as_u64(),
        "instance.healthy" if item.detail.starts_with("last exit: ") => item.detail.clear(),
        "workload.autoscaled" if item.detail.starts_with("scaled from") => {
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

fn of_instance(event: &Decoded) -> (Level, String) {
    let (level, what) = match event.kind.as_str() {
        "instance.placed" => (Info, "was placed"),
        "instance.healthy" => (Info, "became healthy"),
        "instance.unhealthy" => (Warning, "became unhealthy"),
        "instance.failed" => (Error, "failed"),
        "instance.lost" => (Error, "was lost, because the node stayed disconnected or was removed"),
        "instance.oom" => (Error, "lost a process for lack of memory"),
        "instance.check.failed" => (Warning, "failed its health check"),
        "instance.evicted" => (Warning, "was evicted"),
        "instance.preempted" => (Warning, "was preempted by work of a higher priority"),
        _ => return (Info, unknown(event)),
    };
    (level, what.to_owned())
}

fn of_node(event: &Decoded) -> (Level, String) {
    let (level, what) = match event.kind.as_str() {
        "node.joined" => (Info, "joined the cluster"),
        "node.ready" => (Info, "became ready"),
        "node.unhealthy" if event.text("code").is_empty() => (Warning, "disconnected"),
        "node.unhealthy" => (Warning, "could not start or stop instances"),
        "node.lost" => (Error, "was declared lost after the grace period"),
        "node.disk.low" => (Warning, "ran short of free space"),
        "node.disk.recovered" => (Info, "had enough disk space again"),
        "node.cordoned" => (Warning, "was cordoned"),
        "node.uncordoned" => (Info, "was uncordoned"),
        "node.removed" if event.data["forced"] == true => (Warning, "was removed by force"),
        "node.removed" => (Info, "was removed"),
        "node.readmitted" => {
            (Info, "returned, and replaced a certificate that was no longer valid")
        }
        "node.cloned" => (Warning, "had a copy that tried to use the same certificate"),
        "node.quarantined" => (Warning, "had a second agent, which was quarantined"),
        "node.labels.changed" => (Info, "got other labels"),
        "node.capacity.changed" => (Info, "got another capacity"),
        _ => return (Info, unknown(event)),
    };
    (level, what.to_owned())
}

fn of_workload(event: &Decoded) -> (Level, String) {
    let (name, version) = (event.text("name"), &event.data["version"]);
    let rollout = |what: &str| format!("The rollout of version {version} {what}");
    match event.kind.as_str() {
        "workload.applied" => (Info, applied(event)),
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

fn applied(event: &Decoded) -> String {
    let (name, version, count) = (event.text("name"), &event.data["version"], &event.data["count"]);
    // Events of 0.2.0 name no author.
    let by = match event.text("by") {
        "" => "Someone",
        "(control plane)" => "The control plane",
        by => by,
    };
    let reason = event.text("reason");
    match reason.split_once(" to ").unwrap_or((reason, "")) {
        _ if event.text("change") == "created" => format!("{by} created {name}"),
        ("scale", _) => format!("{by} scaled {name} to {count} (version {version})"),
        ("start", _) => format!("{by} started {name}"),
        ("stop", _) => format!("{by} stopped {name}"),
        ("restart", _) => format!("{by} restarted {name}"),
        ("remove", _) => format!("{by} asked to remove {name}"),
        ("tenant deleted", _) => format!("The deletion of its tenant began to remove {name}"),
        ("resume", _) => format!("{by} retried the halted rollout as version {version}"),
        ("rollback" | "autoRevert", to) => {
            format!("{by} rolled {name} back to version {to}, as version {version}")
        }
        _ => format!("{by} deployed version {version} of {name}"),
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
