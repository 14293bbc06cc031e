//! A tenant's default and required resource limits, which keep work without `resources` from escaping its quotas.

use std::ops::RangeInclusive;

use palisade_contract::{Check, MethodContext, Problems, Result};
use palisade_state::{Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    methods::{CPUS_MAX, OneTenant, QUOTA_MAX, found, living, milli, said, write},
    records::{Quotas, TENANTS},
    responses::threads,
};

/// The smallest default CPU limit, which is the least that cgroups and Docker enforce.
const CPUS_MIN: f64 = 0.01;
/// The smallest default memory limit, which is the least that Docker accepts.
const MEMORY_MIN: u64 = 6 << 20;
/// All tenants share the store of certificates, so each has a quota of host names even if no admin has set one.
const HOSTS_DEFAULT: u64 = 1000;

/// A default limit is also the request. So the default that comes with a quota leaves room for this many instances.
const INSTANCES_IN_QUOTA: u64 = 8;
/// The bounds of that default, in thousandths of a CPU. Less starves ordinary programs, and more wastes the nodes.
const IMPLIED_CPU_MILLI: RangeInclusive<u64> = 100..=500;
/// The same for memory, in MiB.
const IMPLIED_MEMORY_MIB: RangeInclusive<u64> = 64..=512;

/// What a tenant's instances and tasks must say about one resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LimitRule {
    /// The limit for a spec that has none, in thousandths of a CPU or in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default: Option<u64>,
    /// A spec without a limit is refused.
    pub required: bool,
    /// The default follows from the tenant's quota. Such a default is never stored, so it changes with the quota.
    #[serde(skip)]
    pub is_implied: bool,
}

impl LimitRule {
    /// Gives it a default, unless an admin has said what happens to a spec without a limit.
    fn or_implied(self, implied: Option<u64>) -> Self {
        if self.default.is_some() || self.required {
            return self;
        }
        Self { default: implied, required: false, is_implied: implied.is_some() }
    }
}

/// The default limit that comes with a quota. At least one instance fits.
fn implied(quota: u64, bounds: RangeInclusive<u64>) -> u64 {
    (quota / INSTANCES_IN_QUOTA).clamp(*bounds.start(), *bounds.end()).min(quota)
}

/// A tenant's rules for resource limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Limits {
    /// The rule for `cpu-limit`.
    pub cpu: LimitRule,
    /// The rule for `memory-limit`.
    pub memory: LimitRule,
    /// Once its volumes take this many bytes, it gets no new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
    /// The most bytes of its uploads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload_bytes: Option<u64>,
    /// Its quota of host names, if an admin has set one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosts: Option<u64>,
}

/// By tenant.
pub(crate) const LIMITS: Table<String, Limits> = Table::new("tenant_limits", &[]);

impl Limits {
    /// The most host names that it may have in routes and certificates.
    #[must_use]
    pub fn host_quota(&self) -> u64 {
        self.hosts.unwrap_or(HOSTS_DEFAULT)
    }

    /// The rules of a tenant, with the defaults that its quotas imply. The cluster has none.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn of(view: &View, tenant: &str) -> Result<Self> {
        Self::under(view, tenant, &quotas_of(view, tenant)?)
    }

    /// As [`Limits::of`], for quotas that the view need not have yet.
    pub(crate) fn under(view: &View, tenant: &str, quotas: &Quotas) -> Result<Self> {
        let stored = LIMITS.get(view, &tenant.to_owned())?.map(|row| row.value);
        Ok(stored.unwrap_or_default().with_implied(quotas))
    }

    fn with_implied(self, quotas: &Quotas) -> Self {
        let cpu = |quota: u64| implied(quota, IMPLIED_CPU_MILLI).max(milli(CPUS_MIN));
        let memory = |quota: u64| (implied(quota >> 20, IMPLIED_MEMORY_MIB) << 20).max(MEMORY_MIN);
        Self {
            cpu: self.cpu.or_implied(quotas.cpu_milli.map(cpu)),
            memory: self.memory.or_implied(quotas.memory_bytes.map(memory)),
            ..self
        }
    }
}

pub(crate) fn quotas_of(view: &View, tenant: &str) -> Result<Quotas> {
    Ok(TENANTS.get(view, &tenant.to_owned())?.map(|row| row.value.quotas).unwrap_or_default())
}

/// Whether a tenant has a CPU quota, and whether it has a memory quota.
///
/// # Errors
/// A record cannot be read.
pub fn has_resource_quotas(view: &View, tenant: &str) -> Result<(bool, bool)> {
    let quotas = quotas_of(view, tenant)?;
    Ok((quotas.cpu_milli.is_some(), quotas.memory_bytes.is_some()))
}

/// Input of `tenants.setLimits`. An omitted field is unchanged.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct SetTenantLimits {
    /// The name.
    tenant: String,
    /// The `cpu-limit` of a spec that has none, in CPUs, such as 0.5. Null leaves it to the `cpu` quota.
    #[serde(default, deserialize_with = "said")]
    #[expect(clippy::option_option, reason = "null differs from an omitted field")]
    default_cpu: Option<Option<f64>>,
    /// The `memory-limit` of a spec that has none, in bytes. Null leaves it to the `memory` quota.
    #[serde(default, deserialize_with = "said")]
    #[expect(clippy::option_option, reason = "null differs from an omitted field")]
    default_memory: Option<Option<u64>>,
    /// Whether a spec without a CPU limit is refused.
    #[serde(default)]
    require_cpu: Option<bool>,
    /// Whether a spec without a memory limit is refused.
    #[serde(default)]
    require_memory: Option<bool>,
    /// Once its volumes take this many bytes, it gets no new one. Null removes the quota.
    #[serde(default, deserialize_with = "said")]
    #[expect(clippy::option_option, reason = "null differs from an omitted field")]
    volume_quota: Option<Option<u64>>,
    /// The most bytes of its uploads. Null removes the quota.
    #[serde(default, deserialize_with = "said")]
    #[expect(clippy::option_option, reason = "null differs from an omitted field")]
    upload_quota: Option<Option<u64>>,
    /// The most host names in its routes and certificates. It is 1000 until you set it.
    #[serde(default)]
    host_quota: Option<u64>,
}

impl Check for SetTenantLimits {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.default_cpu.flatten().is_some_and(|cpu| !(CPUS_MIN..=CPUS_MAX).contains(&cpu)) {
            problems.add(format!("{at}/defaultCpu"), format!("must be {CPUS_MIN} to {CPUS_MAX}"));
        }
        if self.volume_quota.flatten().is_some_and(|bytes| bytes > QUOTA_MAX) {
            problems.add(format!("{at}/volumeQuota"), format!("must be at most {QUOTA_MAX} bytes"));
        }
        for (field, quota) in
            [("uploadQuota", self.upload_quota.flatten()), ("hostQuota", self.host_quota)]
        {
            if quota.is_some_and(|quota| quota > QUOTA_MAX) {
                problems.add(format!("{at}/{field}"), format!("must be at most {QUOTA_MAX}"));
            }
        }
        let memory = self.default_memory.flatten();
        if memory.is_some_and(|bytes| !(MEMORY_MIN..=QUOTA_MAX).contains(&bytes)) {
            let rule = format!("must be {MEMORY_MIN} (6 MiB) to {QUOTA_MAX} bytes");
            problems.add(format!("{at}/defaultMemory"), rule);
        }
    }
}

/// A tenant's default and required resource limits, for each instance and batch task.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TenantLimits {
    /// The tenant.
    pub tenant: String,
    /// The `cpu-limit` of a spec that has none, in CPUs. Null if there is no default.
    pub default_cpu: Option<f64>,
    /// The `memory-limit` of a spec that has none, in bytes. Null if there is no default.
    pub default_memory: Option<u64>,
    /// Whether a spec without a CPU limit is refused.
    pub require_cpu: bool,
    /// Whether a spec without a memory limit is refused.
    pub require_memory: bool,
    /// Once its volumes take this many bytes, it gets no new one. Null if there is no quota.
    pub volume_quota: Option<u64>,
    /// The most bytes of its uploads. Null if there is no quota.
    pub upload_quota: Option<u64>,
    /// The most host names in its routes and certificates.
    pub host_quota: u64,
}

fn record(tenant: String, limits: Limits) -> TenantLimits {
    let Limits { cpu, memory, volume_bytes, upload_bytes, .. } = limits;
    TenantLimits {
        tenant,
        default_cpu: cpu.default.map(threads),
        default_memory: memory.default,
        require_cpu: cpu.required,
        require_memory: memory.required,
        volume_quota: volume_bytes,
        upload_quota: upload_bytes,
        host_quota: limits.host_quota(),
    }
}

pub(crate) fn get(_: &MethodContext, view: &View, input: OneTenant) -> Result<TenantLimits> {
    let limits = Limits::of(view, &found(view, &input.tenant)?.value.name)?;
    Ok(record(input.tenant, limits))
}

pub(crate) fn set(cx: &MethodContext, tx: &mut Tx, input: SetTenantLimits) -> Result<TenantLimits> {
    let row = living(cx, tx, &input.tenant)?.value;
    let before = tx.get(&LIMITS, &row.name)?.unwrap_or_default();
    let after = Limits {
        cpu: LimitRule {
            default: input.default_cpu.map_or(before.cpu.default, |cpu| cpu.map(milli)),
            required: input.require_cpu.unwrap_or(before.cpu.required),
            is_implied: false,
        },
        memory: LimitRule {
            default: input.default_memory.unwrap_or(before.memory.default),
            required: input.require_memory.unwrap_or(before.memory.required),
            is_implied: false,
        },
        volume_bytes: input.volume_quota.unwrap_or(before.volume_bytes),
        upload_bytes: input.upload_quota.unwrap_or(before.upload_bytes),
        hosts: input.host_quota.or(before.hosts),
    };
    if after != before {
        tx.put(&LIMITS, &row.name, &after)?;
        write(cx, tx, &row, "tenant.updated")?;
    }
    Ok(record(row.name, after.with_implied(&row.quotas)))
}
