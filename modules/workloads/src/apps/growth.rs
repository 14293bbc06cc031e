//! Finds out whether an app's next specs will fit, while its present instances still hold their ports and their capacity.

use palisade_contract::{Context, Result};
use palisade_state::View;

use crate::{shared, spec::WorkloadSpec};

/// The specs that an app has now, and those that are to replace all of them.
#[derive(Clone, Copy, Debug)]
pub struct Growth<'a> {
    present: &'a [WorkloadSpec],
    wanted: &'a [WorkloadSpec],
}

impl<'a> Growth<'a> {
    /// Compares two sets of specs.
    #[must_use]
    pub const fn new(present: &'a [WorkloadSpec], wanted: &'a [WorkloadSpec]) -> Self {
        Self { present, wanted }
    }

    /// Why an instance of one of the wanted specs will lack a port or capacity, on this node or else on every node.
    ///
    /// It assumes that the instance gets whatever the app gives up, so it can miss a misfit but never invents one.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn misfit(
        &self,
        cx: &Context,
        view: &View,
        spec: &WorkloadSpec,
        node: Option<&String>,
    ) -> Result<Option<String>> {
        let misfit = |probe: &WorkloadSpec, size| -> Result<Option<String>> {
            let demand = shared::request(cx, probe, size);
            if let Some(node) = node {
                let why = shared::misfit(cx, view, demand, node)?;
                return Ok(why.map(|why| format!("{node}: {why}")));
            }
            let (nodes, misfits) = cx.ports.capacity.get()?.dry_run(cx, view, &demand, 1)?;
            let first = misfits.first().filter(|_| nodes.is_empty());
            Ok(first.map(|misfit| format!("{}: {}", misfit.node, misfit.reason)))
        };

        let mut probe = spec.clone();
        probe.ports.retain(|port| port.port.is_some_and(|number| !self.holds_port(number)));
        let why = misfit(&probe, self.added_size(spec))?;

        // A node that takes nothing new, such as a cordoned one, can still keep the instance that it has.
        probe.ports.clear();
        let takes_nothing = why.is_some() && misfit(&probe, [0, 0])?.is_some();
        Ok(why.filter(|_| !takes_nothing))
    }

    fn holds_port(&self, number: u16) -> bool {
        self.present.iter().flat_map(|spec| &spec.ports).any(|port| port.port == Some(number))
    }

    /// The CPU and the memory that one instance needs beyond what the app gives up.
    fn added_size(&self, spec: &WorkloadSpec) -> [u64; 2] {
        let mut freed = [0, 0];
        for old in self.present {
            let successor = self.wanted.iter().find(|new| new.name == old.name);
            let staying = successor.filter(|new| new.name != spec.name).map(shared::total);
            shared::add(&mut freed, less(shared::total(old), staying.unwrap_or_default()));
        }
        less(spec.size(), freed)
    }
}

const fn less(from: [u64; 2], amount: [u64; 2]) -> [u64; 2] {
    [from[0].saturating_sub(amount[0]), from[1].saturating_sub(amount[1])]
}
