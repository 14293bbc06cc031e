//! The methods `tenants.*`.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb, Watched,
    id::{NAME_RULE, is_name},
    input::pointer_segment,
    time::rfc3339,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::{
    SWEEP_KIND, api, guard, isolation, limits, port,
    records::{Deletion, Quotas, State, Suspension, TENANTS, TenantRow},
    responses::{self, TenantRecord, UsageRecord},
    sweep::Modules,
    weight,
};

/// The largest quota. Integers up to this are exact in JSON.
pub(crate) const QUOTA_MAX: u64 = 1 << 53;
/// The largest CPU quota, in threads.
pub(crate) const CPUS_MAX: f64 = 1_000_000_000.0;
/// Maximum length of a reason, in characters.
const REASON_MAX: usize = 500;

/// Changes to quotas. A number sets a quota, null removes it, and an omitted field is unchanged.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "QuotaUpdate")]
pub(crate) struct NewQuotas {
    /// Number of workloads.
    #[serde(default, deserialize_with = "said")]
    pub workloads: Option<Option<u64>>,
    /// Total desired instance count of all workloads.
    #[serde(default, deserialize_with = "said")]
    pub instances: Option<Option<u64>>,
    /// Total CPU requested by instances, in threads, such as 0.5.
    #[serde(default, deserialize_with = "said")]
    pub cpu: Option<Option<f64>>,
    /// Total memory requested by instances, in bytes.
    #[serde(default, deserialize_with = "said")]
    pub memory: Option<Option<u64>>,
    /// Total units of counted resources requested by instances, by name, such as `{"gpu": 4}`.
    #[serde(default)]
    pub counted: BTreeMap<String, Option<u64>>,
}

/// Distinguishes an explicit null from an omitted field.
pub(crate) fn said<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::<T>::deserialize(deserializer).map(Some)
}

impl Check for NewQuotas {
    fn check(&self, at: &str, problems: &mut Problems) {
        let numbers =
            [("workloads", self.workloads), ("instances", self.instances), ("memory", self.memory)];
        for (name, number) in numbers {
            if number.flatten().is_some_and(|number| number > QUOTA_MAX) {
                problems.add(format!("{at}/{name}"), format!("must be 0 to {QUOTA_MAX}"));
            }
        }
        if self.cpu.flatten().is_some_and(|cpu| !(0.0..=CPUS_MAX).contains(&cpu)) {
            problems.add(format!("{at}/cpu"), format!("must be 0 to {CPUS_MAX}"));
        }
        for (name, number) in &self.counted {
            let at = format!("{at}/counted/{}", pointer_segment(name));
            if !is_name(name) {
                problems.add(at, format!("must have a name of {NAME_RULE}"));
            } else if number.is_some_and(|number| number > QUOTA_MAX) {
                problems.add(at, format!("must be 0 to {QUOTA_MAX}"));
            }
        }
    }
}

impl NewQuotas {
    fn onto(&self, quotas: &Quotas) -> Quotas {
        let mut counted = quotas.counted.clone();
        for (name, quota) in &self.counted {
            match quota {
                Some(quota) => counted.insert(name.clone(), *quota),
                None => counted.remove(name),
            };
        }
        Quotas {
            workloads: self.workloads.unwrap_or(quotas.workloads),
            instances: self.instances.unwrap_or(quotas.instances),
            cpu_milli: self.cpu.map_or(quotas.cpu_milli, |cpu| cpu.map(milli)),
            memory_bytes: self.memory.unwrap_or(quotas.memory_bytes),
            counted,
        }
    }
}

/// Converts a validated number of threads to thousandths.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "it is from 0 to a billion"
)]
pub(crate) fn milli(cpu: f64) -> u64 {
    (cpu * 1000.0).round() as u64
}

/// Reserved tenant names, which would make `kind/name` and `tenant/name` ambiguous.
const RESERVED: [&str; 2] = ["secret", "subscription"];

/// Input of `tenants.create`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct CreateTenant {
    /// The tenant name. The names of deleted tenants cannot be reused.
    pub name: String,
    /// The tenant's quotas. An omitted quota is unlimited.
    #[serde(default)]
    pub quotas: NewQuotas,
    /// The tenant's weight. While tenants wait for a pool's capacity, they get it in proportion to their weights. Default: 1.
    #[serde(default)]
    #[schemars(range(min = 1, max = weight::MAX))]
    pub weight: Option<u32>,
}

impl Check for CreateTenant {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !is_name(&self.name) {
            problems.add(format!("{at}/name"), format!("must have {NAME_RULE}"));
        } else if RESERVED.contains(&self.name.as_str()) {
            let name = &self.name;
            let rule = format!(
                "is reserved, because `{name}/x` means the cluster's {name} x: choose another, such as `{name}-team`"
            );
            problems.add(format!("{at}/name"), rule);
        }
        weight::check(self.weight, at, problems);
        self.quotas.check(&format!("{at}/quotas"), problems);
    }
}

/// Input of `tenants.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListTenants {
    /// Return only this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only tenants in this state. Default: all except deleted tenants.
    #[serde(default)]
    pub state: Option<State>,
}

impl Check for ListTenants {}

/// Identifies a tenant.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "TenantSelector")]
pub struct OneTenant {
    /// The name.
    pub tenant: String,
}

impl Check for OneTenant {}

/// Input of `tenants.update`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct UpdateTenant {
    /// The name.
    pub tenant: String,
    /// The quotas to change.
    #[serde(default)]
    pub quotas: NewQuotas,
    /// The new weight. Default: unchanged.
    #[serde(default)]
    #[schemars(range(min = 1, max = weight::MAX))]
    pub weight: Option<u32>,
}

impl Check for UpdateTenant {
    fn check(&self, at: &str, problems: &mut Problems) {
        weight::check(self.weight, at, problems);
        self.quotas.check(&format!("{at}/quotas"), problems);
    }
}

/// Input of `tenants.suspend`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct SuspendTenant {
    /// The name.
    pub tenant: String,
    /// The reason, which is shown to the tenant's users.
    #[serde(default)]
    pub reason: String,
}

impl Check for SuspendTenant {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.reason.chars().count() > REASON_MAX || self.reason.chars().any(char::is_control) {
            let rule =
                format!("must have at most {REASON_MAX} characters, and no control characters");
            problems.add(format!("{at}/reason"), rule);
        }
    }
}

/// Input of `tenants.remove`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RemoveTenant {
    /// The name.
    pub tenant: String,
    /// Delete the tenant even if it has workloads, volumes, secrets, jobs, machines or other resources. They are lost.
    #[serde(default)]
    pub force: bool,
}

impl Check for RemoveTenant {}

/// The methods, in the order of their documentation.
pub(crate) fn methods(modules: &Arc<Modules>) -> Vec<Method> {
    let modules = modules.clone();
    let remove = move |cx: &MethodContext, tx: &mut Tx, input| remove(&modules, cx, tx, input);
    let text = |value: &Value, field: &str| {
        value.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    // A tenant's users can read it. Changes are authorized at cluster scope, so they cannot raise their own quotas.
    let own = move |value: &Value| {
        let tenant = text(value, "tenant");
        Resource::of_tenant("tenant", &tenant, &tenant)
    };
    let granted = move |value: &Value| Resource::cluster("tenant", &text(value, "tenant"));
    let (read, write) = ("compute:tenants:read", "compute:tenants:write");
    vec![
        Method::mutation("tenants", "create", write, create)
            .summary("Create a tenant.")
            .rest(Verb::Post, "/tenants")
            .on(move |value| Resource::cluster("tenant", &text(value, "name"))),
        api::LIST_TENANTS.query_list(read, list)
            .summary("List tenants.")
            .watched(Watched::Records)
            .on(own),
        api::GET_TENANT.query(read, get)
            .summary("Get a tenant.")
            .on(own),
        api::GET_USAGE.query(read, usage)
            .summary("Get a tenant's quota usage and remaining quota.")
            .on(own),
        Method::mutation("tenants", "update", write, update)
            .summary("Update a tenant's quotas or weight. Existing resources are not affected.")
            .rest(Verb::Patch, "/tenants/{tenant}")
            .on(granted),
        api::GET_LIMITS.query(read, limits::get)
            .summary("Get a tenant's default and required resource limits.")
            .on(own),
        Method::mutation("tenants", "setLimits", write, limits::set)
            .summary("Update a tenant's default and required resource limits. Running instances are not affected.")
            .rest(Verb::Patch, "/tenants/{tenant}/limits")
            .on(granted),
        Method::mutation("tenants", "setIsolation", write, isolation::set)
            .summary("Set whether a tenant's processes run as its own unprivileged user, from their next start.")
            .rest(Verb::Put, "/tenants/{tenant}/isolation")
            .on(granted),
        Method::mutation("tenants", "setDefaultIsolation", write, isolation::set_default)
            .summary("Set whether new tenants are isolated. Existing tenants do not change.")
            .rest(Verb::Put, "/tenant-defaults/isolation")
            .on(|_| Resource::cluster("tenant", "")),
        Method::mutation("tenants", "suspend", write, suspend)
            .summary("Suspend a tenant. Its users become read-only, and its workloads keep running.")
            .rest(Verb::Post, "/tenants/{tenant}/suspend")
            .on(granted),
        Method::mutation("tenants", "resume", write, resume)
            .summary("Resume a suspended tenant, so that its users can make changes again.")
            .rest(Verb::Post, "/tenants/{tenant}/resume")
            .on(granted),
        Method::mutation("tenants", "remove", write, remove)
            .summary(
                "Delete a tenant and all its resources. It requires force if data, work or machines would be lost.",
            )
            .rest(Verb::Delete, "/tenants/{tenant}")
            .destructive()
            .on(granted),
    ]
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateTenant) -> Result<TenantRecord> {
    cx.check_if_match(0)?;
    if let Some(row) = tx.get(&TENANTS, &input.name)? {
        return Err(taken(&row));
    }
    let mut row = TenantRow::new(&input.name, &cx.principal.name, tx.view().clock().wall_ms);
    row.quotas = input.quotas.onto(&Quotas::default());
    row.weight = weight::changed(None, input.weight);
    let isolation = isolation::begin(tx, &row.name)?;
    Ok(TenantRecord { isolation, ..write(cx, tx, &row, "tenant.created")? })
}

fn taken(row: &TenantRow) -> Error {
    let name = &row.name;
    let error = match row.state {
        State::Active | State::Suspended => {
            Error::new(Code::Conflict, format!("tenant {name:?} already exists")).hint(
                "choose another name, or change the existing tenant with `palisade tenant \
                     set-quota`",
            )
        }
        State::Deleting | State::Deleted => Error::new(
            Code::Conflict,
            format!("the name {name:?} belonged to a deleted tenant and cannot be reused"),
        )
        .hint(
            "choose another name; the old tenant's events and audit records carry this name, and \
             a new tenant would inherit them",
        ),
    };
    // A retry would hit the same conflict.
    Error { retryable: false, ..error }
}

fn list(cx: &MethodContext, view: &View, input: ListTenants) -> Result<Vec<TenantRecord>> {
    let is_wanted = |row: &TenantRow| {
        input.tenant.as_ref().is_none_or(|tenant| *tenant == row.name)
            && match input.state {
                Some(state) => state == row.state,
                None => row.state != State::Deleted,
            }
    };
    let all = TENANTS.all(view)?.into_iter();
    all.filter(|(_, found)| is_wanted(&found.value))
        .map(|(_, found)| shown(cx, view, &found.value, found.stamp.modified_rev))
        .collect()
}

fn shown(cx: &MethodContext, view: &View, row: &TenantRow, revision: u64) -> Result<TenantRecord> {
    responses::tenant(view, row, cx.principal.tenant.is_empty(), revision)
}

pub(crate) fn found(view: &View, tenant: &str) -> Result<Versioned<TenantRow>> {
    TENANTS.get(view, &tenant.to_owned())?.ok_or_else(|| port::not_found(tenant))
}

fn get(cx: &MethodContext, view: &View, input: OneTenant) -> Result<TenantRecord> {
    let found = found(view, &input.tenant)?;
    shown(cx, view, &found.value, found.stamp.modified_rev)
}

fn usage(_: &MethodContext, view: &View, input: OneTenant) -> Result<UsageRecord> {
    responses::usage(view, &found(view, &input.tenant)?.value)
}

/// A tenant in a transaction, at the revision that `If-Match` names.
fn held(cx: &MethodContext, tx: &mut Tx, tenant: &str) -> Result<Versioned<TenantRow>> {
    let found = tx.get_versioned(&TENANTS, &tenant.to_owned())?;
    let found = found.ok_or_else(|| port::not_found(tenant))?;
    cx.check_if_match(found.stamp.modified_rev)?;
    Ok(found)
}

/// Reads a tenant, and fails if it is deleting or deleted.
pub(crate) fn living(
    cx: &MethodContext,
    tx: &mut Tx,
    tenant: &str,
) -> Result<Versioned<TenantRow>> {
    let found = held(cx, tx, tenant)?;
    match &found.value.deleted {
        None => Ok(found),
        Some(deleted) => Err(Error::new(
            Code::InvalidState,
            format!("tenant {tenant} was deleted at {} by {}", rfc3339(deleted.at_ms), deleted.by),
        )
        .hint("a deletion cannot be undone")),
    }
}

pub(crate) fn write(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &TenantRow,
    kind: &str,
) -> Result<TenantRecord> {
    tx.put(&TENANTS, &row.name, row)?;
    let reason = row.suspended.as_ref().map(|suspended| suspended.reason.as_str());
    let data = json!({
        "tenant": row.name, "state": row.state, "quotas": row.quotas, "by": cx.principal.name,
        "reason": reason,
    });
    tx.publish(kind, &row.name, format!("tenant/{}", row.name), &data);
    shown(cx, tx.view(), row, 0)
}

fn update(cx: &MethodContext, tx: &mut Tx, input: UpdateTenant) -> Result<TenantRecord> {
    let found = living(cx, tx, &input.tenant)?;
    let quotas = input.quotas.onto(&found.value.quotas);
    let weight = weight::changed(found.value.weight, input.weight);
    if quotas == found.value.quotas && weight == found.value.weight {
        return shown(cx, tx.view(), &found.value, found.stamp.modified_rev);
    }
    write(cx, tx, &TenantRow { quotas, weight, ..found.value }, "tenant.updated")
}

fn suspend(cx: &MethodContext, tx: &mut Tx, input: SuspendTenant) -> Result<TenantRecord> {
    let found = living(cx, tx, &input.tenant)?;
    let is_so =
        found.value.suspended.as_ref().is_some_and(|suspended| suspended.reason == input.reason);
    if is_so {
        return shown(cx, tx.view(), &found.value, found.stamp.modified_rev);
    }
    let at_ms = tx.view().clock().wall_ms;
    let by = cx.principal.name.clone();
    let suspended = Some(Suspension { by, reason: input.reason, at_ms });
    let row = TenantRow { state: State::Suspended, suspended, ..found.value };
    write(cx, tx, &row, "tenant.suspended")
}

fn resume(cx: &MethodContext, tx: &mut Tx, input: OneTenant) -> Result<TenantRecord> {
    let found = living(cx, tx, &input.tenant)?;
    if found.value.state == State::Active {
        return shown(cx, tx.view(), &found.value, found.stamp.modified_rev);
    }
    let row = TenantRow { state: State::Active, suspended: None, ..found.value };
    write(cx, tx, &row, "tenant.resumed")
}

fn remove(
    modules: &Modules,
    cx: &MethodContext,
    tx: &mut Tx,
    input: RemoveTenant,
) -> Result<TenantRecord> {
    let found = held(cx, tx, &input.tenant)?;
    if found.value.deleted.is_some() {
        return shown(cx, tx.view(), &found.value, found.stamp.modified_rev);
    }
    if input.force {
        guard::record_losses(&cx.context, tx, modules, &input.tenant)?;
    } else {
        guard::refuse_losses(&cx.context, tx, modules, &input.tenant)?;
    }
    let clock = tx.view().clock();
    let deleted = Some(Deletion {
        by: cx.principal.name.clone(),
        at_ms: clock.wall_ms,
        at_logical_ms: clock.now_ms,
    });
    let row = TenantRow { state: State::Deleting, deleted, ..found.value };
    tx.enqueue(SWEEP_KIND, &row.name)?;
    write(cx, tx, &row, "tenant.deleting")
}
