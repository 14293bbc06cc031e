//! Which credential commands a node runs now, and for how long.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use palisade_contract::InstanceId;
use palisade_state::View;

use crate::records::{Credential, Deadline};

/// Commands that a node runs at a time, in addition to one for each tenant.
const SHARED: usize = 3;

/// The time limit of a first attempt. It doubles with each attempt, so that a command that is only slow can finish.
const FIRST_MINUTES: u64 = 1;
const MINUTES_MAX: u64 = 60;

/// Those of a node's waiting commands that run. Providers take turns, and commands that have failed come last.
pub(crate) fn running(mut waiting: Vec<(String, Credential)>) -> Vec<(String, Credential)> {
    let failures = |row: &Credential| (!row.message.is_empty(), row.timeouts);
    waiting.sort_by_key(|(_, row)| (failures(row), row.serial));
    let (mut turns, mut queue) = (BTreeMap::new(), Vec::new());
    for (id, row) in waiting {
        let turn = turns.entry((row.tenant.clone(), row.provider.name.clone())).or_insert(0_usize);
        *turn += 1;
        queue.push((*turn, id, row));
    }
    queue.sort_by_key(|(turn, _, row)| (failures(row), *turn));
    let (mut tenants, mut shared) = (BTreeSet::new(), 0..SHARED);
    queue.retain(|(_, _, row)| tenants.insert(row.tenant.clone()) || shared.next().is_some());
    queue.into_iter().map(|(_, id, row)| (id, row)).collect()
}

fn minutes(row: &Credential) -> u64 {
    2_u64.saturating_pow(row.timeouts).saturating_mul(FIRST_MINUTES).min(MINUTES_MAX)
}

/// The deadline of a command that its node reports.
pub(crate) fn deadline(view: &View, row: &Credential, instance: InstanceId) -> Deadline {
    let known = row.deadline.clone().filter(|known| known.instance == instance);
    known.unwrap_or(Deadline { instance, at_ms: view.clock().now_ms + minutes(row) * 60_000 })
}

/// Ends the attempt of the instance `current` if its time is up. Otherwise returns the time that it has left.
pub(crate) fn expire(
    row: &mut Credential,
    current: Option<&InstanceId>,
    now_ms: u64,
) -> Option<Duration> {
    row.deadline.take_if(|deadline| Some(&deadline.instance) != current);
    let left_ms = row.deadline.as_ref()?.at_ms.saturating_sub(now_ms);
    if left_ms > 0 {
        return Some(Duration::from_millis(left_ms));
    }
    if !row.has_failed() {
        row.message = format!("the provider's command timed out after {} min", minutes(row));
    }
    (row.deadline, row.timeouts) = (None, row.timeouts.saturating_add(1));
    None
}
