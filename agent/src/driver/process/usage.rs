//! Measures what the processes of a run use.

use std::time::Duration;

use crate::{
    driver::{
        RunState, Usage,
        access::Counters,
        meter::disk_of_processes,
        tree::{Member, members},
    },
    system::{cgroup, pid::Stat},
};

/// What the processes of a run use together.
pub(super) fn usage(state: &RunState) -> Option<Usage> {
    usage_of(state, &members(state))
}

fn usage_of(state: &RunState, members: &[Member]) -> Option<Usage> {
    members.first()?;
    let sum = |of: fn(&Stat) -> u64| members.iter().map(|member| of(&member.stat)).sum::<u64>();
    let (cpu, memory_bytes) = cgroup::usage(&state.cgroups);
    let ticks_hz = rustix::param::clock_ticks_per_second().max(1);
    let page = u64::try_from(rustix::param::page_size()).unwrap_or(4096);
    Some(Usage {
        cpu: cpu.unwrap_or_else(|| Duration::from_millis(sum(|s| s.cpu_ticks) * 1000 / ticks_hz)),
        memory_bytes: memory_bytes.unwrap_or_else(|| sum(|stat| stat.rss_pages) * page),
    })
}

/// As [`usage`], with disk traffic. There are no network counters, because a process shares the node's network.
pub(super) fn counters(state: &RunState) -> Option<Counters> {
    let members = members(state);
    let disk = disk_of_processes(members.iter().map(|member| member.id.pid), &mut Vec::new());
    Some(Counters { disk, ..usage_of(state, &members)?.into() })
}
