//! What an agent reports about its instances, and what it has been sent.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
};

use palisade_contract::{
    Context, InstanceId, NodeId, Result,
    node::{InstancePhase, InstanceStatus, NodeStatus},
    node_spec::{self, NODE_SPEC_KIND},
};
use palisade_node_config::facts::{self, Facts};
use palisade_state::{Tx, View};

use crate::{Event, Instance, Seen};

const DIGEST_BYTES_MAX: usize = 600;
/// After this many ports in a row, a conflict is reported as a failure.
const PORT_CHANGES_MAX: u32 = 32;

/// The stored specs of nodes, which are what their agents are sent. Each is read once.
///
/// Each method fails if a record cannot be read.
pub struct NodeSpecs {
    view: View,
    generations: RefCell<BTreeMap<NodeId, u64>>,
    instances: RefCell<BTreeMap<NodeId, BTreeSet<InstanceId>>>,
}

impl NodeSpecs {
    /// The specs in a view.
    #[must_use]
    pub fn new(view: &View) -> Self {
        Self { view: view.clone(), generations: RefCell::default(), instances: RefCell::default() }
    }

    /// The generation of a node's spec, or 0 if it has none.
    pub fn generation(&self, node: &NodeId) -> Result<u64> {
        Ok(match self.generations.borrow_mut().entry(node.clone()) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let head = node_spec::head(&self.view, node.as_str())?;
                *unknown.insert(head.map_or(0, |head| head.generation))
            }
        })
    }

    /// Whether the spec of an instance's node holds it.
    pub fn holds(&self, instance: &Instance) -> Result<bool> {
        let Some(node) = instance.node() else { return Ok(false) };
        Ok(match self.instances.borrow_mut().entry(node.clone()) {
            Entry::Occupied(known) => known.get().contains(&instance.id),
            Entry::Vacant(unknown) => {
                let ids = node_spec::instance_ids(&self.view, node.as_str())?;
                unknown.insert(ids).contains(&instance.id)
            }
        })
    }

    /// Whether no merge of a node's spec is due or running, so that the stored one is the newest.
    #[must_use]
    pub fn is_settled(&self, node: &NodeId) -> bool {
        self.view.work(NODE_SPEC_KIND, node.as_str()).is_none()
    }

    /// Whether no spec has ever held an instance that has a node. Nothing while a merge leaves that open.
    pub fn was_never_sent(&self, instance: &Instance) -> Result<Option<bool>> {
        let Some(place) = instance.place.as_ref().filter(|place| self.is_settled(&place.node))
        else {
            return Ok(None);
        };
        Ok(Some(!self.holds(instance)? && self.generation(&place.node)? == place.spec_generation))
    }
}

/// One report of a node's agent.
pub struct Report<'a> {
    status: &'a NodeStatus,
    by_id: BTreeMap<&'a InstanceId, &'a InstanceStatus>,
    facts: BTreeMap<String, Facts>,
    specs: NodeSpecs,
}

impl<'a> Report<'a> {
    /// Indexes a report.
    #[must_use]
    pub fn new(view: &View, status: &'a NodeStatus) -> Self {
        let by_id = status.instances.iter().map(|instance| (&instance.id, instance)).collect();
        // Without facts that this release can read, the messages say the same.
        let reported = status.conditions.iter().find(|one| one.code == facts::CONDITION);
        let facts = reported.and_then(|one| serde_json::from_str(&one.message).ok());
        Self { status, by_id, facts: facts.unwrap_or_default(), specs: NodeSpecs::new(view) }
    }

    /// What it says about an instance.
    #[must_use]
    pub fn seen(&self, id: &InstanceId) -> Option<Seen> {
        let status = self.by_id.get(id)?;
        let digest = self.status.images.get(id).filter(|text| text.len() <= DIGEST_BYTES_MAX);
        Some(Seen {
            phase: status.phase,
            pid: status.pid,
            started_at_ms: status.started_at_ms,
            restarts: status.restarts,
            last_exit: status.last_exit.clone(),
            message: status.message.clone(),
            code: status.code.clone(),
            generation: status.spec_version,
            image_digest: digest.cloned().unwrap_or_default(),
            facts: self.facts.get(id.as_str()).cloned().map(Box::new),
        })
    }

    /// Whether the agent follows the stored spec of its node. If it does not, that spec may be on its way.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn is_current(&self, node: &NodeId) -> Result<bool> {
        Ok(self.status.generation >= self.specs.generation(node)?)
    }

    /// `WL-1`: whether the agent follows a spec without this instance, and does not have it.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn confirms_gone(&self, instance: &Instance) -> Result<bool> {
        let Some((sent, node)) = instance.state.sent().zip(instance.node()) else {
            return Ok(false);
        };
        // An instance that was never sent may still be in a spec that is being merged.
        Ok(!self.by_id.contains_key(&instance.id)
            && self.is_current(node)?
            && !self.specs.holds(instance)?
            && (sent || self.specs.is_settled(node)))
    }
}

/// The codes with which agents report how a process ended, as opposed to why one could not start.
const EXIT_CODES: [&str; 6] = [
    "",
    "EXIT_CODE",
    "SIGNALED",
    "OUT_OF_MEMORY",
    "EXIT_UNKNOWN",
    palisade_node_config::container::HOOK_FAILED,
];

impl Instance {
    /// A report without the end of an earlier generation, which says nothing about the current one. Such a report may have
    /// crossed the new spec.
    #[must_use]
    pub fn without_earlier_end(&self, seen: Seen) -> Seen {
        use InstancePhase::{CrashLoop, Exited, Failed, Pending};
        let is_earlier_end = (1..self.generation).contains(&seen.generation)
            && matches!(seen.phase, Failed | CrashLoop | Exited)
            && seen.last_exit.is_some()
            && EXIT_CODES.contains(&seen.code.as_str());
        match is_earlier_end {
            true => Seen {
                phase: Pending,
                code: String::new(),
                message: String::new(),
                facts: None,
                ..seen
            },
            false => seen,
        }
    }

    /// Gives it another automatic port if another program uses the one that it has. Returns the changed instance, or
    /// nothing if the report is to be recorded as it is.
    ///
    /// # Errors
    /// A record cannot be read or written.
    pub fn avoid_taken_port(&self, cx: &Context, tx: &mut Tx, seen: &Seen) -> Result<Option<Self>> {
        let Some((taken, place)) = seen.remarks().taken_port.zip(self.place.as_ref()) else {
            return Ok(None);
        };
        if !place.ports.values().any(|port| *port == taken) {
            // The agent has not seen the new port yet.
            return Ok(self.port_changes.map(|_| self.clone()));
        }
        let changes = self.port_changes.unwrap_or(0);
        if changes >= PORT_CHANGES_MAX || !self.is_live() {
            return Ok(None);
        }
        let Some(ports) = cx.ports.capacity.get()?.replace_port(tx, &self.id, taken)? else {
            return Ok(None);
        };
        let mut moved = self.clone();
        moved.0.place = Some(crate::Place { ports, ..place.clone() });
        moved.0.port_changes = Some(changes + 1);
        (moved.0.seen.phase, moved.0.seen.pid) = (InstancePhase::Pending, 0);
        moved.explain("", &format!("port {taken} is used by another program; trying another port"));
        moved.apply(Event::Restart(None), place.since_ms);
        Ok(Some(moved))
    }
}
