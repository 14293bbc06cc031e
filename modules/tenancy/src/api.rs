//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Page, Verb};

pub use crate::{
    isolation::Isolation,
    limits::TenantLimits,
    methods::{ListTenants, OneTenant},
    records::State,
    responses::{
        DeletedRecord, QuotaRecord, SuspendedRecord, TenantRecord, UsageRecord, UsedRecord,
    },
};

/// Lists tenants.
pub static LIST_TENANTS: Endpoint<ListTenants, Page<TenantRecord>> =
    Endpoint::new("tenants.list", Verb::Get, "/tenants");

/// Gets a tenant.
pub static GET_TENANT: Endpoint<OneTenant, TenantRecord> =
    Endpoint::new("tenants.get", Verb::Get, "/tenants/{tenant}");

/// Gets a tenant's quota usage and remaining quota.
pub static GET_USAGE: Endpoint<OneTenant, UsageRecord> =
    Endpoint::new("tenants.usage", Verb::Get, "/tenants/{tenant}/usage");

/// Gets a tenant's default and required resource limits.
pub static GET_LIMITS: Endpoint<OneTenant, TenantLimits> =
    Endpoint::new("tenants.limits", Verb::Get, "/tenants/{tenant}/limits");
