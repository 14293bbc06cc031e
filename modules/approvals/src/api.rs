//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Page, Verb};

pub use crate::{
    methods::{Approve, CallInput, CreateApproval, ListApprovals, OneApproval},
    policy::{ListPolicies, OnePolicy, PolicyMode, PolicyRecord, Threshold},
    records::State,
    responses::{ApprovalRecord, ApprovalResponse, ApprovedRecord, CallRecord, EndedRecord},
};

/// Requests approval for a batch of destructive calls.
pub static CREATE_APPROVAL: Endpoint<CreateApproval, ApprovalResponse> =
    Endpoint::new("approvals.create", Verb::Post, "/approvals");

/// Lists pending and recently ended approvals.
pub static LIST_APPROVALS: Endpoint<ListApprovals, Page<ApprovalResponse>> =
    Endpoint::new("approvals.list", Verb::Get, "/approvals");

/// Gets an approval and its approvers.
pub static GET_APPROVAL: Endpoint<OneApproval, ApprovalResponse> =
    Endpoint::new("approvals.get", Verb::Get, "/approvals/{approval}");

/// Approves another caller's request.
pub static APPROVE: Endpoint<Approve, ApprovalResponse> =
    Endpoint::new("approvals.approve", Verb::Post, "/approvals/{approval}/approve");

/// Lists the approval policies that have been set.
pub static LIST_POLICIES: Endpoint<ListPolicies, Page<PolicyRecord>> =
    Endpoint::new("approvalPolicies.list", Verb::Get, "/approval-policies");

/// Gets a tenant's approval policy.
pub static GET_POLICY: Endpoint<OnePolicy, PolicyRecord> =
    Endpoint::new("approvalPolicies.get", Verb::Get, "/approval-policies/{tenant}");
