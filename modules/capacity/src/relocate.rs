//! Where the allocations of a node would go if they had to leave it. All placements here are tentative.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, InstanceId, Result, node::Node};
use palisade_scheduler::placement::{
    index::{Id, Index, Outside},
    summarised,
};
use palisade_state::View;

use crate::{
    Engine,
    ledger::{self, DemandRow},
    pools::gate::{Admitted, Gate},
    request,
    service::Destinations,
};

/// The request that would replace an allocation on another node.
pub(crate) struct Replacement {
    id: Id,
    admitted: Admitted,
    outside: Outside,
}

impl Replacement {
    pub fn of(
        (cx, view): (&Context, &View),
        (gate, index): (&Gate, &Index),
        row: DemandRow,
        from: &str,
    ) -> Result<Self> {
        let (need, mut demand) = (row.amount(), row.demand);
        demand.excludes.push(from.to_owned());
        let mut admitted = gate.admit(index, &demand, &request::of(&demand, need)?);
        if admitted.request.ask.class.strategy.counts_nodes() {
            admitted.request.ask.class.strategy = Default::default();
            admitted.request.rules.limit = 0;
        }
        let outside = request::outside(cx, view, &admitted.request)?;
        Ok(Self { id: format!("~{}", demand.id.as_str()).into(), admitted, outside })
    }

    /// Places it without asking resource plugins, and returns the slot of its node.
    fn place(&self, index: &mut Index) -> Option<usize> {
        let ids = &std::slice::from_ref(&self.id)[..self.admitted.most.min(1)];
        index.place(&self.admitted.request, &self.outside, ids).first().map(|placed| placed.slot)
    }

    /// Places it, unless a resource plugin might refuse it.
    pub fn fits(&self, index: &mut Index) -> bool {
        !self.admitted.request.has_plugins && self.place(index).is_some()
    }
}

fn leaving(view: &View, node: &Node, except: &BTreeSet<InstanceId>) -> Result<Vec<DemandRow>> {
    let mut rows = ledger::on_node(view, node.id.as_str())?;
    rows.retain(|row| !except.contains(&row.demand.id));
    Ok(rows)
}

/// See [`crate::service::Pools::fits_elsewhere`].
pub(crate) fn all_fit(
    engine: &Engine,
    cx: &Context,
    view: &View,
    node: &Node,
    except: &BTreeSet<InstanceId>,
) -> Result<bool> {
    let rows = leaving(view, node, except)?;
    let (gate, mut mirror) = (Gate::read(view, &node.pool)?, engine.mirror(view)?);
    let Some(state) = mirror.pools.get_mut(node.pool.as_str()) else { return Ok(rows.is_empty()) };
    for row in rows {
        if !Replacement::of((cx, view), (&gate, &state.index), row, &node.name)?
            .fits(&mut state.index)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// See [`crate::service::Pools::destinations`].
pub(crate) fn destinations(
    engine: &Engine,
    cx: &Context,
    view: &View,
    node: &Node,
    except: &BTreeSet<InstanceId>,
) -> Result<Destinations> {
    let rows = leaving(view, node, except)?;
    let (gate, mut mirror) = (Gate::read(view, &node.pool)?, engine.mirror(view)?);
    let (mut found, mut failures) = (Destinations::new(), BTreeMap::new());
    let Some(state) = mirror.pools.get_mut(node.pool.as_str()) else { return Ok(found) };
    let index = &mut state.index;
    for row in rows {
        let (id, group) = (row.demand.id.clone(), row.demand.group.clone());
        let new = Replacement::of((cx, view), (&gate, index), row, &node.name)?;
        let destination = new.place(index).map(|slot| index.host(slot).machine.name.clone());
        // An explanation reads every node, so a workload gets only one.
        let explain = || {
            let mut misfits = new.admitted.explain(index, &new.outside, 0).misfits;
            misfits.retain(|misfit| misfit.node != node.name);
            summarised(misfits)
        };
        found.insert(
            id,
            destination.ok_or_else(|| failures.entry(group).or_insert_with(explain).clone()),
        );
    }
    Ok(found)
}
