//! What other modules may ask beyond the [`Capacity`](palisade_contract::ports::Capacity) port:
//! `cx.service::<dyn Pools>()`. Priority, constraints and affinity travel in the demand: see [`Rules::attach`].

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Context, InstanceId, NodeId, Result,
    node::{InstanceResources, Node},
    ports::{Demand, Misfit},
};
use palisade_scheduler::placement::index::Ended;
pub use palisade_scheduler::placement::{Amount, order::Rule, rules::Rules};
use palisade_state::{Tx, View};

pub use crate::queue::Standing;
use crate::{
    Engine, PLACER_KIND, fit,
    ledger::{DEMANDS, Ledger, NodeResources},
    lock,
    pools::{self, Pool},
    relocate, resize,
    waits::{WAITS, Wait},
};

/// The reconciler that a task's demand wakes. That is how the placer knows tasks, also in rows of earlier releases.
pub const TASK_WAKE: &str = "jobs.place";

/// Equal requests that the placer could not place.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Pending {
    /// One of them. They differ only in their ids.
    pub demand: Demand,
    /// The CPU and memory of each.
    pub need: Amount,
    /// How many there are.
    pub count: u64,
    /// Wall-clock milliseconds since which the oldest has been pending.
    pub since_ms: u64,
    /// The pool is empty, or a node would take them if it had capacity. Otherwise rules or policies keep them waiting;
    /// [`Pools::would_fit`] tells whether a new node would help.
    pub waits_for_capacity: bool,
    /// Why nodes rejected them.
    pub misfits: Vec<Misfit>,
}

impl Pending {
    fn of(wait: Wait) -> Self {
        Self {
            need: crate::request::limits(&wait.demand).0.need(),
            demand: wait.demand,
            count: wait.count,
            since_ms: wait.since_ms,
            waits_for_capacity: wait.lacks_capacity,
            misfits: wait.misfits,
        }
    }

    /// Whether they are new, and a node that might take them is disconnected but not lost. Nothing is rented for them yet.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn awaits_node(&self, cx: &Context, view: &View) -> Result<bool> {
        crate::reconnecting::is_awaited(cx, view, &self.demand, self.since_ms)
    }
}

/// The CPU and memory of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// What it offers.
    pub offered: Amount,
    /// What is allocated.
    pub used: Amount,
    /// The number of allocations.
    pub allocations: u64,
}

/// For each allocation, the name of the node that would take it, or why the other nodes would not.
pub type Destinations = BTreeMap<InstanceId, Result<String, Vec<Misfit>>>;

/// Pools, pending requests and node usage. Each method fails if a record cannot be read or written.
pub trait Pools: Send + Sync {
    /// The record of a pool. A pool that is only a name on nodes has none.
    fn pool(&self, view: &View, name: &str) -> Result<Option<Pool>>;

    /// Creates or replaces the record of a pool, after validating its policy.
    fn put(&self, cx: &Context, tx: &mut Tx, pool: &Pool) -> Result<()>;

    /// The requests of a pool that fit on no node now. The cost follows the kinds of request, not their number.
    fn pending(&self, view: &View, pool: &str) -> Result<Vec<Pending>>;

    /// Where those of these requests that are pending stand now, whatever the view's age. It walks the queue of each
    /// pool up to the last of them, so ask for all at once, and not in a reconciler.
    fn standings(
        &self,
        cx: &Context,
        view: &View,
        ids: &[InstanceId],
    ) -> Result<BTreeMap<InstanceId, Standing>>;

    /// The requests of all pools that no node would take, even if it were in service and all its tasks had ended.
    fn never_fitting(&self, cx: &Context, view: &View) -> Result<Vec<Pending>>;

    /// Whether a pending request will fit on some node once the tasks there have ended.
    fn waits_for_tasks(&self, cx: &Context, view: &View, id: &InstanceId) -> Result<bool>;

    /// Whether a task that has a node should give it back: if it asked for the same again, a request of another job or
    /// workload that waits for that node would come first.
    fn is_wanted_by_others(&self, view: &View, id: &InstanceId) -> Result<bool>;

    /// Whether a node of its pool would take a demand if that node were empty, or the pool can grow.
    fn can_ever_fit(&self, cx: &Context, view: &View, demand: &Demand) -> Result<bool>;

    /// Whether a node that takes work now would take a demand once its tasks have ended.
    fn has_open_node(&self, cx: &Context, view: &View, demand: &Demand) -> Result<bool>;

    /// Has this reconciler woken, with a pool's name as its key, whenever [`Pools::pending`] of that pool changes.
    /// Call it in `start`.
    fn subscribe(&self, reconciler: &'static str);

    /// What a node offers and has allocated.
    fn usage(&self, view: &View, node: &NodeId) -> Result<NodeUsage>;

    /// How many copies of a demand would fit on a node like this if it were ready and empty. Plugins other than
    /// `cpumem` are not asked.
    fn would_fit(&self, cx: &Context, view: &View, demand: &Demand, node: &Node) -> Result<u64>;

    /// Whether the placer could put all of a node's allocations, apart from `except`, on other nodes now. Plugins other
    /// than `cpumem` are not asked, so an allocation that uses one does not fit.
    fn fits_elsewhere(
        &self,
        cx: &Context,
        view: &View,
        node: &Node,
        except: &BTreeSet<InstanceId>,
    ) -> Result<bool>;

    /// Where the placer would put a node's allocations, apart from `except`, if they had to leave it now. Plugins other
    /// than `cpumem` are not asked. An allocation without an entry has no prediction.
    fn destinations(
        &self,
        _cx: &Context,
        _view: &View,
        _node: &Node,
        _except: &BTreeSet<InstanceId>,
    ) -> Result<Destinations> {
        Ok(Destinations::new())
    }

    /// Whether the labels, names and constraints of a demand allow a node.
    fn allows(&self, demand: &Demand, node: &Node) -> Result<bool>;

    /// As `Capacity::dry_run`, with the reason of every node in place of a summary.
    fn rehearse(
        &self,
        cx: &Context,
        view: &View,
        demand: &Demand,
        count: u32,
    ) -> Result<(Vec<String>, Vec<Misfit>)>;

    /// Changes the rules of an allocation or a pending request. Nothing moves because of it.
    fn amend(&self, tx: &mut Tx, id: &InstanceId, change: &dyn Fn(&mut Rules)) -> Result<()>;

    /// Replaces the nodes that an allocation or a pending request includes and excludes. Nothing moves because of it.
    fn set_nodes(
        &self,
        _tx: &mut Tx,
        _id: &InstanceId,
        _includes: &[String],
        _excludes: &[String],
    ) -> Result<()> {
        Ok(())
    }

    /// The demands for which [`Pools::resize`] would succeed, called on each in turn.
    fn resizable(&self, view: &View, demands: &[Demand]) -> Result<BTreeSet<InstanceId>>;

    /// Gives the allocation `demand.id` the CPU and memory of `demand` where it is, and returns its new limits.
    /// Returns nothing if its node has no capacity, or if the change cannot be applied to a running process.
    fn resize(&self, tx: &mut Tx, demand: &Demand) -> Result<Option<InstanceResources>>;
}

/// How many builds and pulls for updates a node runs at a time.
///
/// # Errors
/// A record cannot be read.
pub fn build_slots(view: &View, node: &NodeId) -> Result<u32> {
    let row = crate::ledger::RESOURCES.get(view, &node.key())?;
    Ok(row.and_then(|row| row.value.build_slots).unwrap_or(1))
}

/// Explains the size of pools that grow and shrink by themselves. The vps module provides it.
pub trait Scaling: Send + Sync {
    /// The last scaling decision, if the pool autoscales.
    ///
    /// # Errors
    /// A record cannot be read.
    fn explain(&self, view: &View, pool: &str) -> Result<Option<String>>;

    /// Whether the pool autoscales, and nothing keeps it from adding nodes.
    ///
    /// # Errors
    /// A record cannot be read.
    fn can_grow(&self, _view: &View, _pool: &str) -> Result<bool> {
        Ok(false)
    }
}

/// Translates between workload names and the groups of demands. The workloads module provides it.
pub trait Groups: Send + Sync {
    /// The `group` of the demands of a tenant's workload.
    ///
    /// # Errors
    /// A record cannot be read.
    fn find(&self, view: &View, tenant: &str, workload: &str) -> Result<Option<String>>;

    /// The name of the workload whose demands have this `group`.
    ///
    /// # Errors
    /// A record cannot be read.
    fn name(&self, view: &View, group: &str) -> Result<Option<String>>;

    /// The workloads of a pool that have an instance on each node.
    ///
    /// # Errors
    /// A record cannot be read.
    fn per_node(&self, _cx: &Context, _view: &View, _pool: &str) -> Result<Vec<PerNode>> {
        Ok(Vec::new())
    }
}

/// A workload that has an instance on each node.
#[derive(Clone, Debug)]
pub struct PerNode {
    /// What its next instance asks for, apart from the node.
    pub demand: Demand,
    /// The names of the nodes for which it has an instance or a request.
    pub nodes: BTreeSet<String>,
}

/// Stops tasks that have to give way. The jobs module provides it.
pub trait Tasks: Send + Sync {
    /// Stops the interruptible task that has this allocation, and runs it again later without using a retry. `why`
    /// reads like `a tenant below its share needs the capacity`. A task that is gone or stopping is left alone.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn interrupt(&self, cx: &Context, tx: &mut Tx, id: &InstanceId, why: &str) -> Result<()>;
}

impl Pools for Engine {
    fn pool(&self, view: &View, name: &str) -> Result<Option<Pool>> {
        pools::find(view, name)
    }

    fn put(&self, cx: &Context, tx: &mut Tx, pool: &Pool) -> Result<()> {
        pools::put(cx, tx, pool)
    }

    fn pending(&self, view: &View, pool: &str) -> Result<Vec<Pending>> {
        let rows = WAITS.with_prefix(view, format!("{pool}/").as_bytes())?.into_iter();
        Ok(rows.map(|(_, row)| Pending::of(row.value)).collect())
    }

    fn standings(
        &self,
        cx: &Context,
        view: &View,
        ids: &[InstanceId],
    ) -> Result<BTreeMap<InstanceId, Standing>> {
        crate::queue::standings((self, cx, view), ids)
    }

    fn never_fitting(&self, cx: &Context, view: &View) -> Result<Vec<Pending>> {
        let mut found = Vec::new();
        let mirror = self.mirror(view)?;
        for (name, pool) in mirror.pools.iter().filter(|(_, pool)| !pool.queues.is_empty()) {
            for key in pool.never_fitting(cx, view, name, Ended::Tasks)? {
                found.extend(WAITS.get(view, &key.to_string())?.map(|row| Pending::of(row.value)));
            }
        }
        Ok(found)
    }

    fn waits_for_tasks(&self, cx: &Context, view: &View, id: &InstanceId) -> Result<bool> {
        crate::placer::hold::waits_for_tasks((cx, view), &mut *self.mirror(view)?, id.as_str())
    }

    fn is_wanted_by_others(&self, view: &View, id: &InstanceId) -> Result<bool> {
        crate::queue::is_wanted_by_others(self, view, id)
    }

    fn can_ever_fit(&self, cx: &Context, view: &View, demand: &Demand) -> Result<bool> {
        let scaling = cx.optional_service::<dyn Scaling>();
        Ok(fit::ever(self, cx, view, demand)?
            || scaling.map_or(Ok(false), |scaling| scaling.can_grow(view, &demand.pool))?)
    }

    fn has_open_node(&self, cx: &Context, view: &View, demand: &Demand) -> Result<bool> {
        fit::on_open_node(self, cx, view, demand)
    }

    fn subscribe(&self, reconciler: &'static str) {
        let mut all = lock(&self.subscribers);
        if !all.contains(&reconciler) {
            all.push(reconciler);
        }
    }

    fn usage(&self, view: &View, node: &NodeId) -> Result<NodeUsage> {
        let Some(node) = self.nodes.find(view, node.as_str())? else {
            return Ok(NodeUsage::default());
        };
        let policy = pools::policy(view, &node.pool)?;
        let offered =
            NodeResources::of(view, &node)?.cpumem.offered(&node.facts, policy.memory_percent);
        let ledger = Ledger::of(view, node.id.as_str())?;
        Ok(NodeUsage { offered, used: ledger.used, allocations: ledger.count() })
    }

    fn would_fit(&self, cx: &Context, view: &View, demand: &Demand, node: &Node) -> Result<u64> {
        fit::on_empty(cx, view, demand, node)
    }

    fn fits_elsewhere(
        &self,
        cx: &Context,
        view: &View,
        node: &Node,
        except: &BTreeSet<InstanceId>,
    ) -> Result<bool> {
        relocate::all_fit(self, cx, view, node, except)
    }

    fn destinations(
        &self,
        cx: &Context,
        view: &View,
        node: &Node,
        except: &BTreeSet<InstanceId>,
    ) -> Result<Destinations> {
        relocate::destinations(self, cx, view, node, except)
    }

    fn allows(&self, demand: &Demand, node: &Node) -> Result<bool> {
        crate::request::allows(demand, node)
    }

    fn rehearse(
        &self,
        cx: &Context,
        view: &View,
        demand: &Demand,
        count: u32,
    ) -> Result<(Vec<String>, Vec<Misfit>)> {
        fit::dry_run(self, cx, view, demand, count)
    }

    fn amend(&self, tx: &mut Tx, id: &InstanceId, change: &dyn Fn(&mut Rules)) -> Result<()> {
        let Some(mut row) = tx.get(&DEMANDS, &id.key())? else { return Ok(()) };
        let before = Rules::of(&row.demand)?;
        let mut rules = before.clone();
        change(&mut rules);
        if rules != before {
            rules.attach(&mut row.demand);
            tx.put(&DEMANDS, &id.key(), &row)?;
            tx.enqueue(PLACER_KIND, &row.demand.pool)?;
        }
        Ok(())
    }

    fn set_nodes(
        &self,
        tx: &mut Tx,
        id: &InstanceId,
        includes: &[String],
        excludes: &[String],
    ) -> Result<()> {
        let Some(mut row) = tx.get(&DEMANDS, &id.key())? else { return Ok(()) };
        if row.demand.includes != includes || row.demand.excludes != excludes {
            (row.demand.includes, row.demand.excludes) = (includes.to_vec(), excludes.to_vec());
            tx.put(&DEMANDS, &id.key(), &row)?;
            tx.enqueue(PLACER_KIND, &row.demand.pool)?;
        }
        Ok(())
    }

    fn resizable(&self, view: &View, demands: &[Demand]) -> Result<BTreeSet<InstanceId>> {
        let (mut scratch, mut found) = (Tx::new(view.clone()), BTreeSet::new());
        for demand in demands {
            found.extend(resize::run(self, &mut scratch, demand)?.map(|_| demand.id.clone()));
        }
        Ok(found)
    }

    fn resize(&self, tx: &mut Tx, demand: &Demand) -> Result<Option<InstanceResources>> {
        resize::run(self, tx, demand)
    }
}
