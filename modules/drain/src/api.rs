//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Verb};
use palisade_jobs::api::JobRecord;

pub use crate::{
    DrainNode,
    plan::{DrainAction, DrainItemKind, DrainPlan, DrainPlanItem, DrainPlanRequest},
};

/// Cordons a node, and starts a job that moves its instances to other nodes.
pub static DRAIN_NODE: Endpoint<DrainNode, JobRecord> =
    Endpoint::new("nodes.drain", Verb::Post, "/nodes/{node}/drain");

/// Shows what a drain would do with each instance and task of a node.
pub static PLAN_DRAIN: Endpoint<DrainPlanRequest, DrainPlan> =
    Endpoint::new("nodes.drainPlan", Verb::Get, "/nodes/{node}/drain-plan");
