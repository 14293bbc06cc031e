//! The programs that simulated machines can run, and how each ends by itself.

use std::time::Duration;

use palisade_proto::agent::InstanceSpec;

/// Runs until it is stopped.
pub(super) const SERVE: &str = "/bin/run";
/// Crashes after two seconds.
pub(super) const CRASH: &str = "/bin/crash";
/// Succeeds after half a second.
pub(super) const FINISH: &str = "/bin/finish";
/// A task that succeeds after 50 ms, so that a runner is granted several.
pub(super) const QUICK: &str = "/bin/quick";
/// Succeeds after three seconds.
pub(super) const WORK: &str = "/bin/work";
/// A task that succeeds after two to five seconds, depending on its index.
pub(super) const VARIED: &str = "/bin/varied";
/// A task whose first attempt fails.
pub(super) const RETRIED: &str = "/bin/retried";

/// The variable with the name of a machine on which the program crashes at once.
pub(super) const BAD_MACHINE: &str = "SIM_BAD_MACHINE";

/// An environment variable of a process; empty if it has none of that name.
pub(super) fn variable<'a>(spec: &'a InstanceSpec, name: &str) -> &'a str {
    spec.env.get(name).map_or("", String::as_str)
}

/// After how long a process ends by itself, and with which signal. Signal 0 is a success.
pub(super) fn own_end(spec: &InstanceSpec, machine: &str) -> Option<(Duration, i32)> {
    let (millis, signal) = match spec.command.first().map_or("", String::as_str) {
        _ if spec.driver == palisade_node_config::wire::PULL_ONLY => (200, 0),
        _ if variable(spec, BAD_MACHINE) == machine => (1, 11),
        CRASH => (2_000, 11),
        QUICK => (50, 0),
        WORK => (3_000, 0),
        VARIED => {
            let index: u64 = variable(spec, "PALISADE_TASK_INDEX").parse().unwrap_or(0);
            (2_000 + index * 1_130 % 3_000, 0)
        }
        RETRIED if variable(spec, "PALISADE_ATTEMPT") == "1" => (500, 11),
        FINISH | RETRIED => (500, 0),
        _ => return None,
    };
    Some((Duration::from_millis(millis), signal))
}
