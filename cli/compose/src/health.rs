//! `healthcheck`.

use palisade_units::duration::exact;
use serde_json::{Value, json};

use crate::node::Node;

/// Compose's default interval and timeout.
const DEFAULT_MS: u64 = 30_000;
/// The default of `update.healthDeadline`.
const DEADLINE_MS: u64 = 300_000;
const START_MS_MAX: u64 = 24 * 60 * 60 * 1000;

pub(crate) fn convert(check: &Node, spec: &mut Value) {
    check.keys(
        "test interval timeout retries start_period disable",
        &[("start_interval", "checks always run more often just after a start")],
        &[],
    );
    if !check.value.is_object() || check.child("disable").flag() == Some(true) {
        return;
    }
    let test = check.child("test");
    let words = test.value.as_str().map_or_else(|| test.texts(), |line| vec!["CMD-SHELL", line]);
    let command = match words.as_slice() {
        ["NONE", ..] => return,
        ["CMD", command @ ..] if command.first().is_some_and(|word| !word.is_empty()) => {
            json!(command)
        }
        ["CMD-SHELL", line @ ..] if !line.is_empty() => json!(["/bin/sh", "-c", line.join(" ")]),
        [] => return test.refuse("is required, because the image's HEALTHCHECK is not run"),
        _ => return test.refuse("must be a string, or CMD or CMD-SHELL followed by a command"),
    };
    let time = |key: &str, least: u64| match check.child(key).duration() {
        None | Some(0) => DEFAULT_MS,
        Some(ms) => {
            if ms < least {
                check.child(key).refuse(format!("must be at least {least}ms"));
            }
            ms
        }
    };
    let (interval, timeout) = (time("interval", 100), time("timeout", 10));
    let retries = check.child("retries").number(0..=100).filter(|count| *count > 0).unwrap_or(3);
    // The agent checks more often after a start, so it would use up the retries sooner than Docker does.
    let start = check.child("start_period").duration().unwrap_or(0) + interval * retries;
    let start = start.min(START_MS_MAX);
    spec["health"] = json!({
        "exec": {"command": command}, "interval": exact(interval), "timeout": exact(timeout),
        "startPeriod": exact(start), "unhealthyThreshold": retries,
    });
    if start > DEADLINE_MS {
        spec["update"]["healthDeadline"] = json!(exact(start));
    }
}
