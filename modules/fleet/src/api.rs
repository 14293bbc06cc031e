//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Nothing, Page, Verb};

pub use crate::{
    action::{NodeResult, NodeResultStatus},
    in_place::Downtime,
    methods::OneOperation,
    responses::{GroupRecord, NodeCounts, OperationRecord},
};

/// Lists unfinished and recent commands, reboots and agent upgrades.
pub static LIST_OPERATIONS: Endpoint<Nothing, Page<OperationRecord>> =
    Endpoint::new("fleet.list", Verb::Get, "/fleet/operations");

/// Gets a fleet operation.
pub static GET_OPERATION: Endpoint<OneOperation, OperationRecord> =
    Endpoint::new("fleet.get", Verb::Get, "/fleet/operations/{operation}");

/// Lists the results of a fleet operation, with the nodes that have each.
pub static LIST_RESULTS: Endpoint<OneOperation, Page<GroupRecord>> =
    Endpoint::new("fleet.results", Verb::Get, "/fleet/operations/{operation}/results");
