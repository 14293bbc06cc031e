//! What the instances of a group of volumes need from the node of its standby.
#![expect(
    clippy::missing_errors_doc,
    reason = "each function fails if a record cannot be read or written"
)]

use palisade_capacity::succession::{self, Successor};
use palisade_contract::{Context, InstanceId, Result, node::Node, ports::Demand};
use palisade_instances::volumes::{self, VolumeRow};
use palisade_scheduler::placement::cpumem;
use palisade_state::{Tx, View};

use crate::{
    lookup::instances_of, plan::demand::demand, records::RECONCILE_KIND, relocation::Group, shared,
};

impl Group {
    /// The thousandths of a CPU and the bytes of memory that the instances request together.
    #[must_use]
    pub fn requested(&self) -> [u64; 2] {
        let mut total = [0, 0];
        for user in self.users.values() {
            let count = user.numbers.len() as u64;
            let size = user.workload.spec.size();
            shared::add(&mut total, size.map(|amount| amount.saturating_mul(count)));
        }
        total
    }

    /// A request that keeps that much free on a node, unless it is nothing. It has no group, and wakes nothing yet.
    #[must_use]
    pub fn reservation(&self, cx: &Context, node: &Node) -> Option<Demand> {
        let size = self.requested();
        if size == [0, 0] {
            return None;
        }
        let user = self.users.values().next()?;

        let mut request = shared::request(cx, &user.workload.spec, size);
        request.resources.retain(|plugin, _| plugin == cpumem::NAME);
        request.ports.clear();
        request.strategy.clear();
        // With the capabilities that follow the driver, it would be placed ahead of instances.
        if let Some(end) = request.driver.find('+') {
            request.driver.truncate(end);
        }
        volumes::pin_to(&mut request, &node.name);
        Some(request)
    }

    /// Why the successors of the instances would not fit on a node, once this reservation is released.
    pub fn successor_misfit(
        &self,
        cx: &Context,
        view: &View,
        node: &Node,
        reservation: Option<&InstanceId>,
    ) -> Result<Option<String>> {
        let mut released = Vec::from_iter(reservation.cloned());
        let mut successors = Vec::new();
        for user in self.users.values() {
            for row in instances_of(view, &user.workload.id)? {
                if user.numbers.contains(&row.number) {
                    released.push(row.id.clone());
                }
            }

            let mut request = demand(&user.workload, InstanceId::mint(&*cx.rt), false);
            volumes::pin_to(&mut request, &node.name);
            for _ in &user.numbers {
                successors.push(Successor::new(InstanceId::mint(&*cx.rt), request.clone()));
            }
        }

        let Some(unplaced) = succession::first_unplaced(cx, view, &released, &successors)? else {
            return Ok(None);
        };
        let mut misfits = unplaced.misfits.into_iter();
        let own = misfits.find(|misfit| misfit.node == node.name || misfit.node == "*");
        Ok(Some(own.map_or("it is not available".to_owned(), |misfit| misfit.reason)))
    }

    /// Whether each wanted instance exists, and holds no volume that has been replaced.
    pub fn has_successors(&self, view: &View) -> Result<bool> {
        for user in self.users.values() {
            let mut missing = user.numbers.clone();
            for row in instances_of(view, &user.workload.id)? {
                if row.is_live() && !volumes::of(view, &row)?.iter().any(VolumeRow::is_aside) {
                    missing.remove(&row.number);
                }
            }
            if !missing.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Wakes the workloads, so that a new standby's node gets their images.
    pub fn wake_workloads(&self, tx: &mut Tx) -> Result<()> {
        for id in self.users.keys() {
            tx.enqueue(RECONCILE_KIND, id)?;
        }
        Ok(())
    }
}
