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

/// Who did what to a workload, from the data of `workload.applied`.
#[must_use]
pub fn applied(data: &Value) -> String {
    let (name, version, count) = (text(data, "name"), &data["version"], &data["count"]);
    // Events of 0.2.0 name no author.
    let by = match text(data, "by") {
        "" => "Someone",
        "(control plane)" => "The control plane",
        by => by,
    };
    let reason = text(data, "reason");
    match reason.split_once(" to ").unwrap_or((reason, "")) {
        _ if text(data, "change") == "created" => format!("{by} created {name}"),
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
