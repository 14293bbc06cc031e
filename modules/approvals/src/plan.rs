//! The plan of a batch: how many approvals its effects need, and whether it still holds (`QUO-7`).

use std::collections::BTreeMap;

use palisade_contract::{
    Code, Error, Result,
    effects::{Effect, stale},
};

use crate::records::{BatchRow, PolicyRow};

/// The most bytes of a new batch. The rest of its row is for the approvals.
const BYTES_MAX: usize = 448 * 1024;

/// How many must approve what a plan destroys.
pub(crate) fn required(policy: &PolicyRow, plan: &[Effect]) -> u32 {
    let mut sizes = BTreeMap::<&str, u32>::new();
    for effect in
        plan.iter().filter(|one| !one.counts_as.is_empty() && policy.covers(&one.counts_as))
    {
        *sizes.entry(&effect.counts_as).or_default() += 1;
    }
    policy.required_of(sizes.into_values().max().unwrap_or(0))
}

/// Refuses a batch that cannot be stored whole, because approvers must see all of it.
pub(crate) fn check_size(row: &BatchRow) -> Result<()> {
    if serde_json::to_vec(row).map_err(Error::internal)?.len() <= BYTES_MAX {
        return Ok(());
    }
    let detail = format!(
        "the plan for the approvers exceeds {} KiB; make the change in smaller parts",
        BYTES_MAX / 1024
    );
    Err(Error::new(Code::TooLarge, detail))
}

/// Fails unless a batch would do what its approvers saw. The message has no values, because events carry it.
pub(crate) fn check(row: &BatchRow, now: &[Effect]) -> Result<()> {
    let why = match &row.plan {
        Some(then) => difference(then, now),
        None => unlisted_loss(row, now),
    };
    why.map_or(Ok(()), |why| Err(stale(&why)))
}

fn difference(then: &[Effect], now: &[Effect]) -> Option<String> {
    let binding =
        |plan: &[Effect]| Vec::from_iter(plan.iter().map(|one| one.clone().noting(String::new())));
    let (then, now) = (binding(then), binding(now));
    if then == now {
        return None;
    }
    if let Some(new) = now.iter().find(|one| !then.contains(one)) {
        return Some(match then.iter().any(|old| old.subject == new.subject) {
            true => format!("{} was changed after approval was requested", new.subject),
            false => format!("it would now also {} {}", new.action, new.subject),
        });
    }
    let gone = then.iter().find(|one| !now.contains(one));
    Some(gone.map_or("its effects have changed".to_owned(), |gone| {
        format!("it would no longer {} {}", gone.action, gone.subject)
    }))
}

/// A batch of release 0.3.0 has no plan. It may destroy only the targets of its calls, which are pinned.
fn unlisted_loss(row: &BatchRow, now: &[Effect]) -> Option<String> {
    let mut calls = Vec::from_iter(row.calls.iter().map(|call| &call.method));
    for loss in now.iter().filter(|one| !one.counts_as.is_empty()) {
        let Some(call) = calls.iter().position(|method| **method == loss.counts_as) else {
            return Some(format!(
                "an earlier release recorded none, and it would {} {}",
                loss.action, loss.subject
            ));
        };
        calls.swap_remove(call);
    }
    None
}
