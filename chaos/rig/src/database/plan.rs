//! The steps of a database run. The seed alone decides them.

use palisade_chaos_common::random::Random;

use crate::fault::Fault;

pub(super) const OPERATIONS: [Fault; 4] =
    [Fault::Update, Fault::Resize, Fault::Restart, Fault::DrainNode];
pub(super) const KILLS: [Fault; 3] = [Fault::KillAgent, Fault::KillEngine, Fault::KillLeader];

/// An operation on all servers, a kill, or both at once.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Step {
    pub(super) operation: Option<Fault>,
    pub(super) kill: Option<Kill>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Kill {
    pub(super) fault: Fault,
    /// From the start of the step.
    pub(super) after_ms: u64,
    /// Until the killed process is started again.
    pub(super) down_ms: u64,
    /// Whether a killed engine keeps its containers when it starts again.
    pub(super) live_restore: bool,
}

/// The steps during which the spare node is cordoned, so that a server can only stay on its node, where two could overlap.
pub(super) fn without_a_spare() -> [Step; 2] {
    [Fault::Update, Fault::Recreate].map(|fault| Step { operation: Some(fault), kill: None })
}

/// Each operation and each kill alone.
pub(super) fn singles() -> impl Iterator<Item = Step> {
    let kill = |fault| Kill { fault, after_ms: 0, down_ms: 1000, live_restore: false };
    let operations = OPERATIONS.map(|fault| Step { operation: Some(fault), kill: None });
    operations
        .into_iter()
        .chain(KILLS.map(|fault| Step { operation: None, kill: Some(kill(fault)) }))
}

/// Kills during operations, without end. Each round has every pair once.
pub(super) fn combinations(seed: u64) -> impl Iterator<Item = Step> {
    let mut random = Random::part(seed, "database");
    let round = move || {
        let mut steps = Vec::new();
        for operation in OPERATIONS {
            for fault in KILLS {
                let (after_ms, down_ms) = (random.within(0, 4000), random.within(100, 5000));
                let kill = Kill { fault, after_ms, down_ms, live_restore: random.coin() };
                steps.push(Step { operation: Some(operation), kill: Some(kill) });
            }
        }
        random.shuffle(&mut steps);
        steps
    };
    std::iter::repeat_with(round).flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_repeats_its_steps_and_a_round_has_every_pair() {
        let round = |seed| combinations(seed).take(12).collect::<Vec<_>>();
        assert_eq!(round(1), round(1));
        assert_ne!(round(1), round(2));
        let pair = |step: &Step| (step.operation.unwrap(), step.kill.unwrap().fault);
        assert_eq!(round(1).iter().map(pair).collect::<BTreeSet<_>>().len(), 12);
    }
}
