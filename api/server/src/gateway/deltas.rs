//! Sends a spec as its differences to the previous one of the session. A session keeps digests, not the spec.
//!
//! # Invariants
//! - `SPEC-5` (this module's part) A delta, applied to the previous spec of its session, gives the whole spec.

use std::collections::BTreeMap;

use palisade_contract::node_spec::NodeSpecRecord;
use palisade_proto::agent::{Fence, NodeSpec, SpecDelta, SpecEdit};
use palisade_state::planted;
use sha2::{Digest as _, Sha256};

use super::convert;

/// Half of a SHA-256.
type Digest = [u8; 16];

/// Turns the specs of one session into messages.
#[derive(Default)]
pub(super) struct Deltas {
    last: Option<Summary>,
}

/// What is kept of a spec that was sent.
struct Summary {
    generation: u64,
    hash: Vec<u8>,
    fence: Option<Fence>,
    plan: Digest,
    sections: Digest,
    /// Each instance, and how many tasks it has on the wire.
    instances: Vec<(Digest, u32)>,
}

impl Deltas {
    /// The message for a spec. It must be sent, because the next one builds on it.
    pub(super) fn message(&mut self, record: &NodeSpecRecord) -> NodeSpec {
        match diff(self.last.take().as_ref(), record) {
            Ok((message, summary)) => {
                self.last = Some(summary);
                message
            }
            Err(error) => {
                tracing::error!(%error, "failed to compute the delta of a node spec");
                convert::spec_to_wire(record)
            }
        }
    }
}

fn digest(bytes: &[u8]) -> Digest {
    let hash = Sha256::digest(bytes);
    std::array::from_fn(|at| hash[at])
}

impl Summary {
    /// The position of each instance's first task, and the number of its tasks.
    fn positions(&self) -> BTreeMap<Digest, (u32, u32)> {
        let mut end = 0;
        let position = |&(digest, tasks): &(Digest, u32)| {
            end += tasks;
            (digest, (end - tasks, tasks))
        };
        self.instances.iter().map(position).collect()
    }
}

/// Without a base, the message is the whole spec. Unchanged instances are not converted.
fn diff(
    base: Option<&Summary>,
    record: &NodeSpecRecord,
) -> serde_json::Result<(NodeSpec, Summary)> {
    let mut message = convert::without_instances(record);
    let mut summary = Summary {
        generation: message.generation,
        hash: message.hash.clone(),
        fence: message.fence,
        plan: digest(&message.plan),
        sections: digest(&message.sections),
        instances: Vec::with_capacity(record.spec.instances.len()),
    };
    let known = base.map(Summary::positions).unwrap_or_default();
    let (mut edits, mut edit) = (Vec::new(), SpecEdit::default());
    // The edits so far have consumed this many of the base's tasks.
    let mut consumed = 0;
    let mut json = Vec::new();
    for source in convert::sources(&record.spec) {
        json.clear();
        match planted::named("delta-misses-change") {
            true => serde_json::to_writer(&mut json, &source.0.id)?,
            false => serde_json::to_writer(&mut json, &source)?,
        }
        let digest = digest(&json);
        let tasks = match known.get(&digest).filter(|(first, _)| *first >= consumed) {
            Some(&(first, tasks)) => {
                if first > consumed || edit.added > 0 {
                    edits.push(std::mem::take(&mut edit));
                    edit.removed = first - consumed;
                }
                edit.kept += tasks;
                consumed = first + tasks;
                tasks
            }
            None => {
                let before = edit.added;
                for task in convert::tasks_to_wire(source) {
                    message.instances.push(task);
                    edit.added += 1;
                }
                edit.added - before
            }
        };
        summary.instances.push((digest, tasks));
    }
    edits.push(edit);
    if let Some(base) = base {
        let mut delta = SpecDelta::default();
        (delta.base_generation, delta.base_fence) = (base.generation, base.fence);
        (delta.base_hash, delta.edits) = (base.hash.clone(), edits);
        delta.keeps_plan = base.plan == summary.plan;
        if delta.keeps_plan {
            message.plan = Vec::new();
        }
        if base.sections != summary.sections {
            delta.sections = Some(std::mem::take(&mut message.sections));
        }
        delta.attach(&mut message);
    }
    Ok((message, summary))
}

#[cfg(test)]
mod tests;
