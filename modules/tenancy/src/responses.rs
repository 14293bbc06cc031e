//! Response types for tenants.

use std::collections::BTreeMap;

use palisade_contract::{Open, Result, tenants::Amounts, time::rfc3339};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    isolation::{self, Isolation},
    limits::Limits,
    quota,
    records::{Quotas, State, TEARDOWNS, TenantRow},
    weight,
};

/// A tenant's quotas. An absent quota is unlimited.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct QuotaRecord {
    /// Number of workloads.
    pub workloads: Option<u64>,
    /// Total desired instance count of all workloads.
    pub instances: Option<u64>,
    /// Total CPU requested by instances, in threads.
    pub cpu: Option<f64>,
    /// Total memory requested by instances, in bytes.
    pub memory: Option<u64>,
    /// Units of counted resources, such as GPUs, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub counted: BTreeMap<String, u64>,
}

/// A tenant's current usage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "QuotaUsage")]
pub struct UsedRecord {
    /// Number of workloads.
    pub workloads: u64,
    /// Total desired instance count of all workloads.
    pub instances: u64,
    /// Total CPU requested by instances, in threads.
    pub cpu: f64,
    /// Total memory requested by instances, in bytes.
    pub memory: u64,
    /// Units of counted resources, such as GPUs, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub counted: BTreeMap<String, u64>,
}

/// Details of a tenant's suspension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TenantSuspension")]
pub struct SuspendedRecord {
    /// The time at which this happened.
    pub at: String,
    /// The principal that suspended it.
    pub by: String,
    /// The reason. Empty if none was given.
    pub reason: String,
}

/// Details of a tenant's deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TenantDeletion")]
pub struct DeletedRecord {
    /// The time at which this happened.
    pub at: String,
    /// The principal that deleted it.
    pub by: String,
    /// When the teardown finished. Absent while resources remain.
    pub teardown_done_at: Option<String>,
    /// Modules that still had resources of the tenant at the last check.
    pub waiting: Vec<String>,
    /// Errors from the last check, by module. Shown only to callers who are not bound to a tenant.
    pub failures: BTreeMap<String, String>,
}

/// A tenant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TenantRecord {
    /// The name.
    pub name: String,
    /// `active`, `suspended`, `deleting` or `deleted`.
    pub state: Open<State>,
    /// The quotas.
    pub quotas: QuotaRecord,
    /// Its weight. While tenants wait for a pool's capacity, they get it in proportion to their weights.
    pub weight: u32,
    /// The `cpu-limit` of a spec that has none, in CPUs. A `cpu` quota implies one.
    pub default_cpu: Option<f64>,
    /// The `memory-limit` of a spec that has none, in bytes. A `memory` quota implies one.
    pub default_memory: Option<u64>,
    /// The current usage.
    pub used: UsedRecord,
    /// Whether the tenant's processes run as its own unprivileged user.
    pub isolation: Isolation,
    /// Present while the tenant is suspended.
    pub suspended: Option<SuspendedRecord>,
    /// Present once the tenant has been deleted.
    pub deleted: Option<DeletedRecord>,
    /// The creator.
    pub created_by: String,
    /// The time at which this happened.
    pub created_at: String,
    /// The revision of the record, which does not change with usage. It is 0 in the response to a
    /// call that changes the record; use the revision of the response instead.
    pub revision: u64,
}

impl Default for TenantRecord {
    fn default() -> Self {
        Self {
            name: String::new(),
            state: State::Active.into(),
            quotas: quotas(&Quotas::default()),
            weight: weight::DEFAULT,
            default_cpu: None,
            default_memory: None,
            used: used(Amounts::default()),
            isolation: Isolation::default(),
            suspended: None,
            deleted: None,
            created_by: String::new(),
            created_at: String::new(),
            revision: 0,
        }
    }
}

/// A tenant's usage and remaining amount for each quota.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsageRecord {
    /// The tenant.
    pub tenant: String,
    /// The current state.
    pub state: Open<State>,
    /// The current usage.
    pub used: UsedRecord,
    /// The quotas.
    pub quotas: QuotaRecord,
    /// The remaining quota. It is also 0 when usage exceeds the quota, for example after the quota
    /// was lowered.
    pub left: QuotaRecord,
}

/// Converts thousandths to threads. For output only: quota checks use integers.
#[expect(clippy::cast_precision_loss, reason = "exact up to 9,000 billion threads")]
pub(crate) fn threads(milli: u64) -> f64 {
    milli as f64 / 1000.0
}

fn quotas(of: &Quotas) -> QuotaRecord {
    QuotaRecord {
        workloads: of.workloads,
        instances: of.instances,
        cpu: of.cpu_milli.map(threads),
        memory: of.memory_bytes,
        counted: of.counted.clone(),
    }
}

fn used(of: Amounts) -> UsedRecord {
    UsedRecord {
        workloads: of.workloads,
        instances: of.instances,
        cpu: threads(of.cpu_milli),
        memory: of.memory_bytes,
        counted: of.counted,
    }
}

/// The response for a tenant. Teardown errors can reveal data from outside the tenant, so they need `with_failures`.
pub(crate) fn tenant(
    view: &View,
    row: &TenantRow,
    with_failures: bool,
    revision: u64,
) -> Result<TenantRecord> {
    let teardown = TEARDOWNS.get(view, &row.name)?.map(|found| found.value).unwrap_or_default();
    let deleted = row.deleted.as_ref().map(|deleted| DeletedRecord {
        at: rfc3339(deleted.at_ms),
        by: deleted.by.clone(),
        teardown_done_at: row.teardown_done_at_ms.map(rfc3339),
        waiting: teardown.waiting,
        failures: if with_failures { teardown.failures } else { BTreeMap::new() },
    });
    let limits = Limits::under(view, &row.name, &row.quotas)?;
    Ok(TenantRecord {
        name: row.name.clone(),
        state: row.state.into(),
        quotas: quotas(&row.quotas),
        weight: row.weight.unwrap_or(weight::DEFAULT),
        default_cpu: limits.cpu.default.map(threads),
        default_memory: limits.memory.default,
        used: used(quota::used(view, &row.name)?),
        isolation: isolation::of(view, &row.name)?.unwrap_or_default(),
        suspended: row.suspended.as_ref().map(|suspended| SuspendedRecord {
            at: rfc3339(suspended.at_ms),
            by: suspended.by.clone(),
            reason: suspended.reason.clone(),
        }),
        deleted,
        created_by: row.created_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        revision,
    })
}

/// A tenant's usage and remaining quota.
pub(crate) fn usage(view: &View, row: &TenantRow) -> Result<UsageRecord> {
    let takes = quota::used(view, &row.name)?;
    let left = |quota: Option<u64>, used: u64| quota.map(|quota| quota.saturating_sub(used));
    let Quotas { workloads, instances, cpu_milli, memory_bytes, mut counted } = row.quotas.clone();
    for (name, quota) in &mut counted {
        *quota = quota.saturating_sub(takes.counted.get(name).copied().unwrap_or(0));
    }
    let left = Quotas {
        workloads: left(workloads, takes.workloads),
        instances: left(instances, takes.instances),
        cpu_milli: left(cpu_milli, takes.cpu_milli),
        memory_bytes: left(memory_bytes, takes.memory_bytes),
        counted,
    };
    Ok(UsageRecord {
        tenant: row.name.clone(),
        state: row.state.into(),
        used: used(takes),
        quotas: quotas(&row.quotas),
        left: quotas(&left),
    })
}
