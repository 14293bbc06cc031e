//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Page, Verb};
pub use palisade_scheduler::placement::order::Rule;

pub use crate::{
    pools::records::{ListPending, ListPools, OnePool, PendingRequests, PoolRecord, TenantShare},
    pools::{Policy, Sharing, TenantRights},
    rebalance::{PlannedMove, RebalancePlan, RebalanceRequest},
};

/// Proposes moves that even out a pool.
pub static PLAN_REBALANCE: Endpoint<RebalanceRequest, RebalancePlan> =
    Endpoint::new("rebalance.plan", Verb::Get, "/rebalance");

/// Lists pools.
pub static LIST_POOLS: Endpoint<ListPools, Page<PoolRecord>> =
    Endpoint::new("pools.list", Verb::Get, "/pools");

/// Gets a pool.
pub static GET_POOL: Endpoint<OnePool, PoolRecord> =
    Endpoint::new("pools.get", Verb::Get, "/pools/{name}");

/// Lists the requests that fit on no node of a pool, with the reasons.
pub static LIST_PENDING: Endpoint<ListPending, Page<PendingRequests>> =
    Endpoint::new("pools.pending", Verb::Get, "/pools/{name}/pending");
