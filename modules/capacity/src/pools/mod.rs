//! Pools and their policies. A pool without a record is shared, and has the default policy.

mod default_limits;
pub(crate) mod gate;
mod kept_days;
mod offers;
pub(crate) mod records;
mod replacement;
mod reservations;
pub(crate) mod usage;

use std::collections::BTreeMap;

use palisade_contract::{
    Check, Context, Method, Problems, Resource, Result, Sweep,
    id::{NAME_RULE, is_name},
    input::pointer_segment,
    node::Capability,
    tenants::{rows_of, sweep},
};
use palisade_scheduler::placement::{rules::PRIORITY_MAX, strategy::Strategy};
use palisade_state::{Declared, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) use self::{default_limits::effective_limits, reservations::expire};
pub use self::{
    gate::{refuses_successor, require_capabilities},
    kept_days::{Jumped, KeptDays},
    usage::{UsageWindow, allocated_by_day, drop_future_usage},
};
use crate::PLACER_KIND;

/// The kind of a [`PolicyValidator`].
pub const POLICY_EXTENSION: &str = "pool-policy";
const POLICY_BYTES_MAX: usize = 16 * 1024;

/// Pools by name.
pub(crate) const POOLS: Table<String, Pool> = Table::new("capacity_pools", &[]);

/// A pool of nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "PoolSpec")]
pub struct Pool {
    /// The name, which nodes and workloads refer to.
    pub name: String,
    /// The tenant that owns the pool. Default: the cluster.
    #[serde(default)]
    pub owner: String,
    /// A word for the kind of machine, such as `metal`. Extensions can depend on it.
    #[serde(default)]
    pub class: String,
    /// Who may run in the pool. Default: `shared`.
    #[serde(default)]
    pub sharing: Sharing,
    /// The pool's policy.
    #[serde(default)]
    pub policy: Policy,
}

/// Who may run in a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "PoolSharing")]
pub enum Sharing {
    /// Every tenant.
    #[default]
    Shared,
    /// The owner, and other tenants within their reservations.
    Dedicated,
}

/// The policy of a pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "PoolPolicy")]
pub struct Policy {
    /// The share of a machine's memory that is offered, unless its agent or `node set` gives an amount. Default: 80.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100))]
    pub memory_percent: Option<u32>,
    /// How many cores of a node may be split among pinned instances. Default: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_shared_cores: Option<u32>,
    /// The strategy of workloads that name none. Default: `auto`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default_strategy: String,
    /// The CPU limit of instances that have none, such as `2` or `500m`. It reserves nothing. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_cpu_limit: Option<Value>,
    /// The memory limit of instances that have none, such as `4GiB`. It reserves nothing. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_memory_limit: Option<Value>,
    /// What the workloads of tenants may do.
    pub tenants: TenantRights,
    /// The names of machine images that network boot sites download ahead of time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prewarm_images: Vec<String>,
    /// Settings for `pool-policy` extensions, by extension ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extensions: BTreeMap<String, Value>,
}

/// What the workloads of tenants may do in a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "PoolTenantRights")]
pub struct TenantRights {
    /// Run as root, or with privileges of the node. Default: true.
    pub run_as_root: bool,
    /// Use the `process` driver. Default: true.
    pub process_driver: bool,
    /// The only drivers that they can use. Default: all, or only `docker` if `processDriver` is false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drivers: Option<Vec<String>>,
    /// Mount paths of the node. Default: true.
    pub host_paths: bool,
    /// Take fixed ports below 1024 on the node. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged_ports: bool,
    /// The highest priority. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = PRIORITY_MAX))]
    pub max_priority: Option<i64>,
}

impl Default for TenantRights {
    fn default() -> Self {
        Self {
            run_as_root: true,
            process_driver: true,
            drivers: None,
            host_paths: true,
            privileged_ports: false,
            max_priority: None,
        }
    }
}

impl TenantRights {
    /// Whether tenants can use a driver.
    #[must_use]
    pub fn allows_driver(&self, driver: &str) -> bool {
        match &self.drivers {
            _ if driver == "process" && !self.process_driver => false,
            Some(listed) => listed.iter().any(|name| name == driver),
            // Another driver can run processes as well.
            None => self.process_driver || driver == "docker",
        }
    }
}

/// Checks the parts of a pool's policy that its module reads, before the pool is written.
pub trait PolicyValidator: Send + Sync {
    /// Notes every problem. The module's own settings are in `pool.policy.extensions`, under the extension's id.
    fn validate(&self, pool: &Pool, problems: &mut Problems);
}

impl Pool {
    /// A shared pool with the default policy.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }
}

impl Check for Pool {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.name, format!("{at}/name"), problems);
        for (field, name) in [("owner", &self.owner), ("class", &self.class)] {
            if !name.is_empty() {
                check_name(name, format!("{at}/{field}"), problems);
            }
        }
        let here = format!("{at}/policy/defaultStrategy");
        match Strategy::parse(&self.policy.default_strategy) {
            Err(message) => problems.add(here, message),
            Ok(strategy) if strategy.counts_nodes() || strategy == Strategy::Spread => {
                problems.add(here, "must be auto, binpack, even, global or drained");
            }
            Ok(_) => {}
        }
        for (position, driver) in self.policy.tenants.drivers.iter().flatten().enumerate() {
            check_name(driver, format!("{at}/policy/tenants/drivers/{position}"), problems);
        }
        default_limits::DefaultLimits::of(&self.policy, &format!("{at}/policy"), problems);
        if json!(self.policy).to_string().len() > POLICY_BYTES_MAX {
            problems.add(
                format!("{at}/policy"),
                format!("must be at most {POLICY_BYTES_MAX} bytes long"),
            );
        }
    }
}

pub(crate) fn check_name(name: &str, at: String, problems: &mut Problems) {
    if !is_name(name) {
        problems.add(at, format!("must be {NAME_RULE}"));
    }
}

/// See [`palisade_contract::Module::owner`]. An offer has two parties, so its id does not say which one is acting.
pub(crate) fn owner(view: &View, kind: &str, id: &str) -> Result<Option<String>> {
    match kind {
        "reservation" => {
            palisade_contract::scope::owner_in(view, &reservations::RESERVATIONS, id, |row| {
                row.tenant
            })
        }
        _ => Ok(None),
    }
}

/// Authorizes a call on the record that `field` names, of the input's tenant.
pub(crate) fn of_tenant(
    kind: &'static str,
    field: &'static str,
) -> impl Fn(&Value) -> Resource + Copy {
    move |input| {
        let text = |field| input.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant(kind, text(field), text("tenant"))
    }
}

/// Authorizes a call that only the cluster's own users may make.
pub(crate) fn of_cluster(
    kind: &'static str,
    field: &'static str,
) -> impl Fn(&Value) -> Resource + Copy {
    move |input| {
        Resource::cluster(kind, input.get(field).and_then(Value::as_str).unwrap_or_default())
    }
}

pub(crate) fn find(view: &View, name: &str) -> Result<Option<Pool>> {
    Ok(POOLS.get(view, &name.to_owned())?.map(|row| row.value))
}

/// The pools that have a record.
///
/// # Errors
/// A record cannot be read.
pub fn all(view: &View) -> Result<Vec<Pool>> {
    Ok(POOLS.all(view)?.into_iter().map(|(_, row)| row.value).collect())
}

/// Has the specs of all network boot sites merged again, because the images to prewarm may have changed.
///
/// # Errors
/// A record cannot be read.
pub fn invalidate_sites(cx: &Context, tx: &mut Tx) -> Result<()> {
    for node in cx.ports.nodes.get()?.list(tx.view())? {
        if node.supports(Capability::Site) {
            palisade_contract::node_spec::invalidate(tx, &node.id)?;
        }
    }
    Ok(())
}

pub(crate) fn policy(view: &View, name: &str) -> Result<Policy> {
    Ok(find(view, name)?.map(|pool| pool.policy).unwrap_or_default())
}

/// See [`crate::service::Pools::put`].
pub(crate) fn put(cx: &Context, tx: &mut Tx, pool: &Pool) -> Result<()> {
    let mut problems = Problems::default();
    pool.check("", &mut problems);
    let validators = cx.extensions::<dyn PolicyValidator>(POLICY_EXTENSION)?;
    validators.iter().for_each(|validator| validator.code.validate(pool, &mut problems));
    for id in pool.policy.extensions.keys().filter(|id| validators.iter().all(|one| one.id != *id))
    {
        let at = format!("/policy/extensions/{}", pointer_segment(id));
        problems.add(at, "no pool-policy extension has this ID");
    }
    problems.into_result()?;

    cx.ports.tenant_open(tx, &pool.owner)?;
    let before = tx.get(&POOLS, &pool.name)?;
    if before.as_ref() != Some(pool) {
        if before.iter().chain([pool]).any(|pool| !pool.policy.prewarm_images.is_empty()) {
            invalidate_sites(cx, tx)?;
        }
        tx.put(&POOLS, &pool.name, pool)?;
        tx.enqueue(PLACER_KIND, &pool.name)?;
        tx.publish(
            "pool.applied",
            &pool.owner,
            format!("pool/{}", pool.name),
            &json!({ "name": pool.name }),
        );
    }
    Ok(())
}

pub(crate) fn tables() -> Vec<Declared> {
    let (meters, windows) = (usage::METERS.declared(), usage::WINDOWS.declared());
    vec![
        POOLS.declared(),
        reservations::RESERVATIONS.declared(),
        offers::OFFERS.declared(),
        kept_days::CLOCK.declared(),
        usage::JUMPED.declared(),
        meters,
        windows,
    ]
}

pub(crate) fn methods() -> Vec<Method> {
    [records::methods(), reservations::methods(), offers::methods(), vec![usage::method()]].concat()
}

/// Ends a deleted tenant's reservations, offers and usage. Its pools pass to the cluster, and keep their policies.
pub(crate) fn tenant_deleted(tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let view = tx.view().clone();
    let (names, pools) = rows_of(&view, &POOLS, |pool| pool.owner == tenant)?;
    for name in names {
        if let Some(pool) = tx.get(&POOLS, &name)? {
            tx.put(&POOLS, &name, &Pool { owner: String::new(), ..pool })?;
            tx.enqueue(PLACER_KIND, &name)?;
        }
    }
    let (ids, reservations) =
        rows_of(&view, &reservations::RESERVATIONS, |row| row.tenant == tenant)?;
    for id in ids {
        if let Some(row) = tx.get(&reservations::RESERVATIONS, &id)? {
            reservations::end(tx, &row, "reservation.removed")?;
        }
    }
    let offers = sweep(tx, &offers::OFFERS, |offer| offer.tenant == tenant || offer.to == tenant)?;
    Ok(pools.and(reservations).and(offers).and(usage::tenant_deleted(tx, tenant)?))
}
