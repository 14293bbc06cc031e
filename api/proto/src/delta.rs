//! How a [`SpecDelta`] travels in a [`NodeSpec`], which is a closed type, and how it is applied.

use prost::{DecodeError, Message};

use crate::agent::{NodeSpec, SpecDelta};

/// Starts the `sections` of a delta. JSON never starts with it.
const MARK: u8 = 0;

impl SpecDelta {
    /// Makes `changes` a delta.
    pub fn attach(&self, changes: &mut NodeSpec) {
        changes.sections = [&[MARK][..], &self.encode_to_vec()].concat();
    }

    /// Reads the delta of a message. `None` if the message is a whole spec.
    ///
    /// # Errors
    /// The delta is malformed.
    pub fn of(message: &NodeSpec) -> Result<Option<Self>, DecodeError> {
        message.sections.strip_prefix(&[MARK]).map(Self::decode).transpose()
    }

    /// Whether it was computed against this spec.
    #[must_use]
    pub fn is_against(&self, base: &NodeSpec) -> bool {
        (self.base_generation, &self.base_hash, self.base_fence)
            == (base.generation, &base.hash, base.fence)
    }

    /// Returns the whole spec, or `None` if the edits do not match the numbers of instances. `changes` is the message
    /// that carried the delta. Check [`SpecDelta::is_against`] first.
    #[must_use]
    pub fn apply(self, base: NodeSpec, changes: NodeSpec) -> Option<NodeSpec> {
        let (mut old, mut new) = (base.instances.into_iter(), changes.instances.into_iter());
        let mut instances = Vec::with_capacity(old.len() + new.len());
        for edit in &self.edits {
            for _ in 0..edit.removed {
                old.next()?;
            }
            for _ in 0..edit.kept {
                instances.push(old.next()?);
            }
            for _ in 0..edit.added {
                instances.push(new.next()?);
            }
        }
        new.next().is_none().then(|| NodeSpec {
            generation: changes.generation,
            hash: changes.hash,
            fence: changes.fence,
            instances,
            plan: if self.keeps_plan { base.plan } else { changes.plan },
            sections: self.sections.unwrap_or(base.sections),
        })
    }
}
