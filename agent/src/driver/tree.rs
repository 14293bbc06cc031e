//! Finds and signals all processes of an instance: the members of its cgroups, and the descendants
//! of its shim. The shim is a subreaper, so the second works where there are no cgroups.

use std::io;

use rustix::process::Signal;

use super::files::RunState;
use crate::system::cgroup;
pub(crate) use crate::system::descendants::{Member, descendants, leaves};

/// The live processes of a run, each once.
pub(crate) fn members(state: &RunState) -> Vec<Member> {
    if !state.process.this_boot() {
        return Vec::new();
    }
    // Read twice: an id that is still listed after its start time was read has not been reused.
    let listed = cgroup::members(&state.cgroups);
    let mut found: Vec<Member> = listed.into_iter().filter_map(Member::of).collect();
    let listed = cgroup::members(&state.cgroups);
    found.retain(|member| listed.contains(&member.id.pid));
    found.extend(Member::of(state.process.pid).filter(|member| member.id == state.process));
    // A shim that replaced another is not the parent of the main process.
    for root in [&state.shim, &state.process].into_iter().filter(|root| root.alive()) {
        found.extend(descendants(root.pid));
    }
    found.sort_by_key(|member| member.id.pid);
    found.dedup_by_key(|member| member.id.pid);
    found
}

/// Sends the signal once to every process of a run.
pub(crate) fn signal(state: &RunState, signal: Signal) -> io::Result<()> {
    let members = members(state);
    // The kernel signals a process group atomically, including children that are being forked.
    let group = state.process.signal_group(signal);
    let has_it =
        |member: &&Member| matches!(group, Ok(true)) && member.stat.pgrp == state.process.pid;
    let others: Vec<_> =
        members.iter().filter(|member| !has_it(member)).map(|one| one.id.signal(signal)).collect();
    others.into_iter().chain([group]).try_for_each(|sent| sent.map(drop))
}
