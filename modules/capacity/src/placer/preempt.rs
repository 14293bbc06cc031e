//! Evicts allocations of lower priority for requests that do not fit. The owner stops them within its disruption budget,
//! and the request is placed once they are released.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{Context, InstanceId, NodeId, Result};
use palisade_scheduler::placement::index::{Eviction, Id, Index, Outside, Request};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    ledger::DEMANDS,
    moves::{Move, Mover},
};

/// Allocations that one transaction evicts at most, and requests that it frees capacity for.
pub(crate) const EVICTIONS_MAX: usize = 32;
/// How soon to look again while a disruption budget stands in the way, or evictions are under way.
pub(crate) const RETRY_MS: u64 = 10_000;

/// Which allocations their owners can evict now.
pub(crate) struct Budgets<'a> {
    cx: &'a Context,
    view: View,
    mover: Arc<dyn Mover>,
    left: BTreeMap<Arc<str>, usize>,
    /// A budget has protected an allocation.
    pub has_refused: bool,
}

impl<'a> Budgets<'a> {
    /// `None` if no module can evict anything.
    pub fn new(cx: &'a Context, view: &View) -> Option<Self> {
        let mover = cx.optional_service()?;
        Some(Self { cx, view: view.clone(), mover, left: BTreeMap::new(), has_refused: false })
    }

    /// Keeps the victims that can all be evicted together.
    pub fn narrow(&mut self, index: &Index, among: &mut Eviction) -> Result<()> {
        let host = index.host(among.slot);
        let occupants = NodeId::parse(&host.id).map(|node| self.mover.occupants(&self.view, &node));
        let mut movable = occupants.transpose()?.unwrap_or_default();
        movable.retain(|one| !one.has_volume && !one.per_node);
        let (mut taken, mut kept) = (BTreeMap::<&str, usize>::new(), Vec::new());
        for id in
            among.victims.iter().filter(|id| movable.iter().any(|one| one.id.as_str() == &***id))
        {
            let Some(holding) = host.held.get(id) else { continue };
            if !self.left.contains_key(&holding.group) {
                let allowance = self.mover.allowance(self.cx, &self.view, &holding.group)?;
                self.left.insert(holding.group.clone(), allowance);
            }
            let count = taken.entry(&holding.group).or_default();
            *count += 1;
            match self.left.get(&holding.group).is_some_and(|left| *count <= *left) {
                true => kept.push(id.clone()),
                false => self.has_refused = true,
            }
        }
        among.victims = kept;
        Ok(())
    }

    /// Has an allocation evicted for a request of this priority.
    pub fn evict(&mut self, tx: &mut Tx, id: &Id, priority: i64) -> Result<()> {
        let (Some(instance), Some(mut row)) =
            (InstanceId::parse(id), tx.get(&DEMANDS, &id.to_string())?)
        else {
            return Ok(());
        };
        if let Some(left) = self.left.get_mut(row.demand.group.as_str()) {
            *left = left.saturating_sub(1);
        }
        row.preempted = true;
        tx.put(&DEMANDS, &instance.key(), &row)?;
        let reason = format!("preempted by priority {priority}");
        self.mover.request(tx, &instance, &Move { reason, evict: true, ..Move::default() })?;
        let data = json!({ "instance": instance, "node": row.node(), "priority": priority });
        tx.publish("instance.preempted", &row.demand.tenant, format!("instance/{instance}"), &data);
        Ok(())
    }
}

/// Frees capacity for some of the waiting requests. Returns when to try again if the pool does not change, and whether it
/// evicted anything.
pub(super) fn run(
    cx: &Context,
    tx: &mut Tx,
    index: &mut Index,
    (request, outside): (&Request, &Outside),
    waiting: &[Id],
) -> Result<(Option<u64>, bool)> {
    let budgets = index.has_lower_priority(request).then(|| Budgets::new(cx, tx.view()));
    let Some(mut budgets) = budgets.flatten() else { return Ok((None, false)) };
    let retry_ms = Some(tx.view().clock().now_ms + RETRY_MS);
    let (mark, mut evicted) = (index.mark(), 0);
    index.lift_preempted();
    let covered = index.place(request, outside, waiting).len();
    let mut hosts = index.evictable(request, outside).into_iter();
    for id in &waiting[covered..] {
        let mut victims = None;
        while victims.is_none() && evicted < EVICTIONS_MAX {
            let Some(mut among) = hosts.next() else { break };
            let probe = index.mark();
            // Budgets are read only for a node on which evictions can help.
            if index.displace(request, &among, id).is_some() {
                index.roll_back_to(probe);
                budgets.narrow(index, &mut among)?;
                victims = index.displace(request, &among, id);
            }
        }
        let Some(victims) = victims else { break };
        evicted += victims.len();
        victims.iter().try_for_each(|victim| budgets.evict(tx, victim, request.rules.priority))?;
        if !request.rules.affinity.is_empty() || !request.rules.spread.is_empty() {
            // The nodes were chosen before this placement, which the rules depend on.
            break;
        }
    }
    index.roll_back_to(mark);
    Ok((retry_ms.filter(|_| budgets.has_refused || evicted > 0), evicted > 0))
}
