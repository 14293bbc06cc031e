//! Rebuilds whole specs from the deltas of a session, so that nothing else in the agent sees a delta.
//!
//! # Invariants
//! - `SPEC-5` (this module's part) A delta is applied only to the spec that it was computed against.

use palisade_proto::agent::{NodeSpec, SpecDelta};
use palisade_state::planted;

/// The specs of one session. Its base is the last spec that arrived, whether or not the engine accepted it.
#[derive(Debug, Default)]
pub struct Specs {
    base: Option<NodeSpec>,
}

impl Specs {
    /// Returns the whole spec that a message stands for.
    ///
    /// # Errors
    /// The message is a delta that does not fit. End the session: the next one starts with a whole spec.
    pub fn rebuild(&mut self, message: NodeSpec) -> Result<NodeSpec, String> {
        let (base, generation) = (self.base.take(), message.generation);
        let delta = SpecDelta::of(&message)
            .map_err(|error| format!("the delta of spec {generation} is malformed: {error}"))?;
        let whole = match delta {
            None => message,
            Some(delta) => base
                .filter(|base| delta.is_against(base) || planted::named("delta-base-unchecked"))
                .and_then(|base| delta.apply(base, message))
                .ok_or_else(|| {
                    format!("the delta of spec {generation} does not fit the previous spec")
                })?,
        };
        self.base = Some(whole.clone());
        Ok(whole)
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::agent::{Fence, InstanceSpec, SpecEdit};

    use super::*;

    fn spec(generation: u64, ids: &str) -> NodeSpec {
        let instance = |id: char| InstanceSpec { id: id.into(), ..InstanceSpec::default() };
        NodeSpec {
            generation,
            instances: ids.chars().map(instance).collect(),
            ..Default::default()
        }
    }

    /// The delta against the previous generation.
    fn delta(mut changes: NodeSpec, counts: (u32, u32, u32)) -> NodeSpec {
        let (mut delta, mut edit) = (SpecDelta::default(), SpecEdit::default());
        (edit.removed, edit.kept, edit.added) = counts;
        (delta.base_generation, delta.edits) = (changes.generation - 1, vec![edit]);
        delta.attach(&mut changes);
        changes
    }

    #[test]
    fn each_delta_builds_on_the_spec_before_it() {
        let mut specs = Specs::default();
        assert_eq!(specs.rebuild(spec(1, "abc")), Ok(spec(1, "abc")));
        assert_eq!(specs.rebuild(delta(spec(2, "d"), (1, 2, 1))), Ok(spec(2, "bcd")));
        assert_eq!(specs.rebuild(delta(spec(3, ""), (2, 1, 0))), Ok(spec(3, "d")));
        assert_eq!(specs.rebuild(spec(9, "x")), Ok(spec(9, "x")));
    }

    /// `SPEC-5`
    #[test]
    fn a_delta_that_does_not_fit_is_never_applied() {
        let (base, good) = (spec(1, "ab"), delta(spec(2, "c"), (0, 2, 1)));
        assert!(Specs::default().rebuild(good.clone()).is_err(), "it has no base");
        let fence = Some(Fence { index: 1, ..Fence::default() });
        for (base, message) in [
            (spec(0, "ab"), good.clone()),
            (NodeSpec { hash: vec![1], ..base.clone() }, good.clone()),
            (NodeSpec { fence, ..base.clone() }, good.clone()),
            (base.clone(), delta(spec(2, ""), (3, 0, 0))),
            (base.clone(), delta(spec(2, ""), (0, u32::MAX, 0))),
            (base.clone(), delta(spec(2, "c"), (0, 2, 2))),
            (base.clone(), delta(spec(2, "c"), (0, 2, 0))),
            (base.clone(), NodeSpec { sections: vec![0, 0xff], ..spec(2, "") }),
        ] {
            let mut specs = Specs::default();
            specs.rebuild(base).unwrap();
            assert!(specs.rebuild(message.clone()).is_err(), "{message:?}");
        }
    }
}
