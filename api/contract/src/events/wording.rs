//! The words for events that `palisade why` and the console share.

use serde_json::Value;

fn text<'a>(data: &'a Value, field: &str) -> &'a str {
    data[field].as_str().unwrap_or_default()
}

/// What happened to an instance or a node, to follow its name. `None` for other kinds of events.
#[must_use]
pub fn predicate(kind: &str, data: &Value) -> Option<&'static str> {
    Some(match kind {
        "instance.placed" => "was placed",
        "instance.healthy" => "became healthy",
        "instance.unhealthy" => "became unhealthy",
        "instance.failed" => "failed",
        "instance.lost" => "was lost, because the node stayed disconnected or was removed",
        "instance.oom" => "lost a process for lack of memory",
        "instance.check.failed" => "failed its health check",
        "instance.evicted" => "was evicted",
        "instance.preempted" => "was preempted by work of a higher priority",
        "node.joined" => "joined the cluster",
        "node.ready" => "became ready",
        "node.unhealthy" if text(data, "code").is_empty() => "disconnected",
        "node.unhealthy" => "could not start or stop instances",
        "node.lost" => "was declared lost after the grace period",
        "node.disk.low" => "ran short of free space",
        "node.disk.recovered" => "had enough disk space again",
        "node.tasks.failing" => "failed tasks that other nodes ran",
        "node.cordoned" => "was cordoned",
        "node.uncordoned" => "was uncordoned",
        "node.removed" if data["forced"] == true => "was removed by force",
        "node.removed" => "was removed",
        "node.readmitted" => "returned, and replaced a certificate that was no longer valid",
        "node.cloned" => "had a copy that tried to use the same certificate",
        "node.quarantined" => "had a second agent, which was quarantined",
        "node.labels.changed" => "got other labels",
        "node.capacity.changed" => "got another capacity",
        _ => return None,
    })
}

/// What people call the version in the data of a workload's event. In an app, that is its deploy.
#[must_use]
pub fn version(data: &Value) -> String {
    match data["deploy"].as_u64() {
        Some(deploy) => format!("deploy {deploy}"),
        None if data["app"].is_string() => "an earlier deploy".to_owned(),
        None => format!("version {}", data["version"]),
    }
}

/// Who did what to a workload, from the data of `workload.applied`.
#[must_use]
pub fn applied(data: &Value) -> String {
    let (name, version, count) = (text(data, "name"), version(data), &data["count"]);
    let is_in_app = data["app"].is_string();
    // Events of 0.2.0 name no author.
    let by = match text(data, "by") {
        "" => "Someone",
        "(control plane)" => "The control plane",
        by => by,
    };
    match crate::released_text::applied_reason(text(data, "reason")) {
        _ if text(data, "change") == "created" => format!("{by} created {name}"),
        ("scale", _) if is_in_app => format!("{by} scaled {name} to {count}"),
        ("scale", _) => format!("{by} scaled {name} to {count} ({version})"),
        ("start", _) => format!("{by} started {name}"),
        ("stop", _) => format!("{by} stopped {name}"),
        ("restart", _) => format!("{by} restarted {name}"),
        ("remove", _) => format!("{by} asked to remove {name}"),
        ("tenantDeleted", _) => format!("The deletion of its tenant began to remove {name}"),
        ("resume", _) => format!("{by} retried the halted rollout as {version}"),
        ("rollback" | "autoRevert", _) if is_in_app => {
            format!("{by} rolled {name} back to {version}")
        }
        ("rollback" | "autoRevert", to) => {
            format!("{by} rolled {name} back to version {to}, as {version}")
        }
        ("up", _) if is_in_app => format!("{by} updated {name} in {version}"),
        _ if is_in_app => format!("{by} changed {name} outside the app's deploys"),
        _ => format!("{by} deployed {version} of {name}"),
    }
}
