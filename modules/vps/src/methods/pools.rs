//! `providerPools.*`.

use std::sync::Arc;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Problems, Result, Verb, Watched,
    method::Records,
    removal::{Removable, refuse_if_needed},
    time::rfc3339,
};
use palisade_provider::capability;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{MANAGE, READ, on_cluster, records};
use crate::{
    KIND, api,
    clients::{Clients, is_emulated},
    cost::Spending,
    fleet::Fleet,
    records::{self as rows, MACHINES, POOLS, PoolRow, no_pool},
    spec::{PoolSpec, Rules},
};

const POOLS_MAX: usize = 500;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneProviderPool {
    /// The pool's name.
    name: String,
}

impl Check for OneProviderPool {}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveProviderPool {
    /// The pool's name.
    name: String,
    /// Delete it even if workloads, jobs or schedules rely on it to rent their nodes.
    #[serde(default)]
    force: bool,
}

impl Check for RemoveProviderPool {}

/// A pool of rented machines.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProviderPoolRecord {
    /// The pool's name.
    pub name: String,
    /// Its settings.
    pub spec: PoolSpec,
    /// The number of machines.
    pub machines: u32,
    /// What those machines cost in a month of 31 days.
    pub monthly_cost: f64,
    /// What this calendar month costs if they stay, including machines that are gone.
    pub cost_this_month: f64,
    /// What autoscaling last did, and why.
    pub last_decision: String,
    /// When it did that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decided_at: Option<String>,
    /// What keeps the pool from growing now. Empty if nothing does.
    pub blocked: String,
    /// The revision of the record.
    pub revision: u64,
}

fn show(view: &View, row: PoolRow, revision: u64) -> Result<ProviderPoolRecord> {
    let machines = MACHINES.by_index(view, "pool", &row.spec.name)?;
    let machines: Vec<_> = machines.into_iter().map(|(_, row)| row.value).collect();
    let spending = Spending::of(view, &row.spec.name, &machines)?;
    let cents = |amount: f64| (amount * 100.0).round() / 100.0;
    Ok(ProviderPoolRecord {
        name: row.spec.name.clone(),
        spec: row.spec,
        machines: spending.machines,
        monthly_cost: cents(spending.monthly),
        cost_this_month: cents(spending.this_month),
        decided_at: (!row.decision.is_empty()).then(|| rfc3339(row.decided_wall_ms)),
        last_decision: row.decision,
        blocked: row.blocked,
        revision,
    })
}

fn check_account(
    clients: &Clients,
    cx: &MethodContext,
    tx: &mut Tx,
    spec: &PoolSpec,
) -> Result<()> {
    let account = rows::account(tx, &spec.account)?;
    let mut problems = Problems::default();
    let mut rules = Rules("", &mut problems);
    if spec.bootstrap.is_some() {
        let definition = clients.connect(&cx.context, &account.spec, 0)?.definition;
        rules.require(
            "bootstrap",
            definition.can(capability::BOOTSTRAP),
            "is not supported by the provider",
        );
        let has_key = account.spec.ssh_key_secret.is_some() || is_emulated(&definition);
        rules.require("bootstrap", has_key, "needs an sshKeySecret in the account");
    }
    for (index, flavor) in spec.flavors.iter().enumerate() {
        let is_listed =
            account.offers.is_empty() || account.offers.iter().any(|o| o.id == flavor.offer);
        let rule = format!("is not listed by `palisade provider offers {}`", spec.account);
        rules.require(&format!("flavors/{index}/offer"), is_listed, &rule);
    }
    problems.into_result()
}

fn apply(
    clients: &Clients,
    cx: &MethodContext,
    tx: &mut Tx,
    spec: PoolSpec,
) -> Result<ProviderPoolRecord> {
    cx.context.ports.tenant_open(tx, &spec.tenant)?;
    check_account(clients, cx, tx, &spec)?;
    if spec.bootstrap.is_some() {
        cx.context.service::<dyn Fleet>()?.ensure_pool(&cx.context, tx, &spec)?;
    }
    let before = tx.get_versioned(&POOLS, &spec.name)?;
    cx.check_if_match(before.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    if before.is_none() && tx.view().count(POOLS.name()) >= POOLS_MAX {
        return Err(Error::new(Code::TooLarge, "a cluster has at most 500 provider pools"));
    }
    let before = before.map(|row| row.value).unwrap_or_default();
    let fixed =
        |spec: &PoolSpec| (spec.account.clone(), spec.tenant.clone(), spec.bootstrap.is_some());
    if fixed(&before.spec) != fixed(&spec) && !rows::machines_of(tx, &spec.name)?.is_empty() {
        let detail =
            "a pool with machines cannot change its account or owner, or whether it has bootstrap";
        return Err(Error::new(Code::InvalidState, detail)
            .hint("delete its machines, or create another pool"));
    }
    // The change may be the fix for what paused a flavor.
    let row = PoolRow { spec, paused: vec![], futile: vec![], blocked: String::new(), ..before };
    let name = &row.spec.name;
    tx.put(&POOLS, name, &row)?;
    tx.enqueue(KIND, name)?;
    tx.publish(
        "provider.pool.applied",
        &row.spec.tenant,
        format!("provider-pool/{name}"),
        &json!({}),
    );
    show(tx.view(), row, 0)
}

fn remove(
    cx: &MethodContext,
    tx: &mut Tx,
    RemoveProviderPool { name, force }: RemoveProviderPool,
) -> Result<ProviderPoolRecord> {
    let row = tx.get_versioned(&POOLS, &name)?.ok_or_else(|| no_pool(&name))?;
    cx.check_if_match(row.stamp.modified_rev)?;
    if let Some(machine) = rows::machines_of(tx, &name)?.first() {
        return Err(Error::new(Code::InvalidState, format!("the pool still has machine {}", machine.name))
            .hint("apply it with min and max 0 if it autoscales, and delete the rest with `palisade machine rm`"));
    }
    if !force && row.value.spec.autoscale && row.value.spec.max > 0 {
        let mut dependents = cx.context.dependents(tx, Removable::Pool(&name))?;
        dependents.remove(&format!("provider-pool/{name}"));
        refuse_if_needed(format_args!("provider pool {name}"), &dependents)?;
    }
    tx.delete(&POOLS, &name)?;
    tx.publish(
        "provider.pool.removed",
        &row.value.spec.tenant,
        format!("provider-pool/{name}"),
        &json!({}),
    );
    show(tx.view(), row.value, 0)
}

fn get(_: &MethodContext, view: &View, input: OneProviderPool) -> Result<ProviderPoolRecord> {
    let row = POOLS.get(view, &input.name)?.ok_or_else(|| no_pool(&input.name))?;
    show(view, row.value, row.stamp.modified_rev)
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, ProviderPoolRecord>> {
    Ok(records(&POOLS, view, after, |_, row| Some(show(view, row.value, row.stamp.modified_rev))))
}

pub(crate) fn methods(clients: &Arc<Clients>) -> Vec<Method> {
    let (group, path, clients) = ("providerPools", "/provider-pools/{name}", clients.clone());
    let apply = move |cx: &MethodContext, tx: &mut Tx, spec| apply(&clients, cx, tx, spec);
    let all = [
        Method::mutation(group, "apply", MANAGE, apply)
            .summary("Create or update a pool of rented machines.")
            .rest(Verb::Put, path),
        api::LIST_POOLS
            .listing(READ, list)
            .summary("List provider pools.")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get)
            .summary("Get a provider pool, with its cost and last scaling decision.")
            .rest(Verb::Get, path),
        Method::mutation(group, "remove", MANAGE, remove)
            .summary("Delete a provider pool that has no machines.")
            .rest(Verb::Delete, path),
    ];
    all.map(|method| method.on(on_cluster("provider-pool"))).into()
}
