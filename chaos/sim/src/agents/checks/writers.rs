//! `SAFE-1` and `A4`: what may run only once does not start while its predecessor runs.

use palisade_proto::agent::Mount;

use super::{
    super::{super::observer::Observer, programs::variable},
    AT_MOST, Process, names,
};

/// Checks a process that has just started. `running` includes it.
pub(super) fn check(eyes: &Observer, new: &Process, running: &[Process]) {
    let has_one_writer =
        |mount: &&Mount| !mount.read_only && !mount.volume_name.ends_with(super::OVERLAPPED);
    for mount in new.spec.mounts.iter().filter(has_one_writer) {
        let writes = |one: &&Process| {
            let is_same = |other: &Mount| match mount.volume.as_str() {
                "" => other.host_path == mount.host_path && one.machine == new.machine,
                volume => other.volume == volume,
            };
            // The control plane cannot wait for what it has given up. The agent does, in code that is not simulated.
            let is_left_to_agent =
                one.is_abandoned && one.machine == new.machine && one.spec.id != new.spec.id;
            !is_left_to_agent
                && one.spec.mounts.iter().any(|other| !other.read_only && is_same(other))
        };
        let writers: Vec<&Process> = running.iter().filter(writes).collect();
        eyes.verify("SAFE-1", writers.len() == 1, || {
            format!("{}{} has two writers: {}", mount.host_path, mount.volume_name, names(writers))
        });
    }
    let Ok(most) = variable(&new.spec, AT_MOST).parse::<usize>() else { return };
    let is_exclusive = new.spec.stop_after_ms > 0;
    // The manual states one exception for exclusive instances: a restore from a backup that lacks one.
    let is_excused = |one: &Process| if is_exclusive { one.is_forgotten } else { one.is_abandoned };
    let counts = |one: &&Process| one.key() == new.key() && !is_excused(one);
    let copies: Vec<&Process> = running.iter().filter(counts).collect();
    let (check, what) = if is_exclusive { ("A4", "exclusive") } else { ("SAFE-1", "stop-first") };
    eyes.verify(check, copies.len() <= most, || {
        format!("more than {most} instances of one {what} workload run: {}", names(copies))
    });
}
