//! `machines.*`.

use std::sync::Arc;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, NodeId, Open, Problems, Resource, Result, SecretRef,
    Verb, Watched, method::Records, time::rfc3339,
};
use palisade_provider::{Offer, Power, capability};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{owned_pools, records};
use crate::{
    api,
    clients::{Clients, check_user_data},
    cost::{self, Spending},
    machine,
    records::{
        self as rows, ACCOUNTS, MACHINES, MachineRow, POOLS, Removal, Stage, Standing, USAGE,
        Window,
    },
    spec::Rules,
};

const READ: &str = "compute:machines:read";
const WRITE: &str = "compute:machines:write";

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CreateMachine {
    /// The machine's name, which is also its host name and node name.
    machine: String,
    /// The tenant, which must own the pool.
    #[serde(default)]
    tenant: String,
    /// The provider pool.
    pool: String,
    /// One of the pool's flavors. Default: the first.
    #[serde(default)]
    flavor: Option<String>,
    /// Public keys that may log in as root. Not for machines that become nodes.
    #[serde(default)]
    ssh_keys: Vec<String>,
    /// A secret of the tenant that holds cloud-init data. Not for machines that become nodes.
    #[serde(default)]
    user_data_secret: Option<String>,
}

impl Check for CreateMachine {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut rules = Rules(at, problems);
        rules.name("machine", &self.machine);
        rules.optional_name("tenant", &self.tenant);
        rules.name("pool", &self.pool);
        self.user_data_secret.iter().for_each(|name| rules.name("userDataSecret", name));
        let is_key = |key: &String| {
            ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| key.starts_with(kind))
                && key.len() <= 2048
                && key.contains(' ')
                && !key.contains(char::is_control)
        };
        let are_keys = self.ssh_keys.len() <= 8 && self.ssh_keys.iter().all(is_key);
        rules.require(
            "sshKeys",
            are_keys,
            "must be at most 8 public keys, such as \"ssh-ed25519 AAAA…\"",
        );
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneMachine {
    /// The machine's name.
    machine: String,
    /// The owning tenant.
    #[serde(default)]
    tenant: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EndMachine {
    /// The machine's name.
    machine: String,
    /// The owning tenant.
    #[serde(default)]
    tenant: String,
    /// Do not wait for a drain or a shutdown.
    #[serde(default)]
    force: bool,
}

/// Input of `machines.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListMachines {
    /// Return only this tenant's.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for OneMachine {}
impl Check for EndMachine {}
impl Check for ListMachines {}

/// A rented machine.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MachineRecord {
    /// `tenant/name`.
    pub id: String,
    /// The machine's name.
    pub name: String,
    /// The owning tenant. Empty for the cluster.
    pub tenant: String,
    /// The provider pool.
    pub pool: String,
    /// The flavor. Empty if it was adopted.
    pub flavor: String,
    /// The offer, as it was when the machine was requested.
    pub offer: Offer,
    /// The provider's ID. Empty until it is known.
    pub provider_id: String,
    /// Its IP addresses.
    pub addresses: Vec<String>,
    /// Such as `creating`, `joining`, `running`, `stopped`, `draining`, `deleting`, `failed` or `lost`.
    pub phase: String,
    /// The code of its current problem, such as `SOLD_OUT`. Empty if it has none.
    pub reason: String,
    /// What it is waiting for, or what went wrong.
    pub message: String,
    /// How far it is on its way to being a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<Open<Stage>>,
    /// Its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Whether autoscaling rented it.
    pub autoscaled: bool,
    /// Whether it is an adopted server, which stays at its provider when the machine is removed.
    pub adopted: bool,
    /// When it was requested.
    pub created_at: String,
    /// The revision of the record.
    pub revision: u64,
}

/// The time for which a machine was rented.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MachineUsage {
    /// The key that marks the machine at its provider.
    id: String,
    /// The machine's name.
    machine: String,
    /// The owning tenant. Empty for the cluster.
    tenant: String,
    /// The provider pool.
    pool: String,
    /// The offer.
    offer: Offer,
    /// When the machine was first seen.
    started_at: String,
    /// When it was found to be gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ended_at: Option<String>,
    /// The hours that have begun.
    hours: f64,
    /// Those hours at the offer's price.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cost: Option<f64>,
}

pub(super) fn show(view: &View, mut row: MachineRow, revision: u64) -> Result<MachineRecord> {
    let account = ACCOUNTS.get(view, &row.account)?.map(|account| account.value.standing);
    if account == Some(Standing::Rejected) && !row.failed {
        row.set_condition("UNAUTHENTICATED", "the provider rejected the account's credentials");
    }
    let external = row.external.clone().unwrap_or_default();
    Ok(MachineRecord {
        id: row.id(),
        phase: row.phase().to_owned(),
        name: row.name,
        tenant: row.tenant,
        pool: row.pool,
        flavor: row.flavor.name,
        offer: row.offer,
        provider_id: external.id,
        addresses: external.addresses,
        reason: row.reason,
        message: row.message,
        bootstrap: row.stage.map(Open::Known),
        node: row.node,
        autoscaled: row.autoscaled,
        adopted: row.adoption.is_some(),
        created_at: rfc3339(row.created_wall_ms),
        revision,
    })
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateMachine) -> Result<MachineRecord> {
    let invalid = |detail: String| Error::new(Code::InvalidInput, detail);
    cx.context.ports.tenant_open(tx, &input.tenant)?;
    let pool =
        tx.get(&POOLS, &input.pool)?.map(|row| row.spec).filter(|pool| pool.tenant == input.tenant);
    let pool = pool.ok_or_else(|| {
        rows::no_pool(&input.pool)
            .hint("the machine's tenant must be the pool's owner; set it with --tenant")
    })?;
    let flavor =
        pool.flavors.iter().find(|one| input.flavor.as_ref().is_none_or(|name| *name == one.name));
    let flavor = flavor.ok_or_else(|| {
        let names: Vec<&str> = pool.flavors.iter().map(|one| one.name.as_str()).collect();
        invalid(format!("the pool's flavors are {}", names.join(", ")))
    })?;
    if pool.bootstrap.is_some() && (input.user_data_secret.is_some() || !input.ssh_keys.is_empty())
    {
        return Err(invalid("machines that become nodes take no SSH keys or user data".to_owned())
            .hint("use the pool's bootstrap.setup"));
    }
    if let Some(secret) = input.user_data_secret.clone() {
        check_user_data(&cx.context, tx.view(), &input.tenant, &secret)?;
        cx.context.ports.secrets.get()?.require(tx, &input.tenant, &SecretRef { secret })?;
    }
    let offer =
        rows::account(tx, &pool.account)?.offers.into_iter().find(|one| one.id == flavor.offer);
    let offer = offer.ok_or_else(|| {
        Error::new(
            Code::InvalidState,
            format!("the pool's account does not list offer {}", flavor.offer),
        )
        .hint(format!("see `palisade provider show {}`", pool.account))
    })?;
    let machines = rows::machines_of(tx, &pool.name)?;
    let admitted = Spending::of(tx.view(), &pool.name, &machines)?.add(&pool, &offer);
    admitted.map_err(|why| {
        Error::new(Code::QuotaExceeded, why).hint("change the pool's limits, or delete a machine")
    })?;
    let new = machine::new(&cx.context, tx.view(), &pool, flavor, &offer);
    let CreateMachine { machine: name, ssh_keys, user_data_secret, .. } = input;
    let mut row = MachineRow { name, ssh_keys, user_data_secret, ..new };
    machine::insert(&cx.context, tx, &mut row)?;
    show(tx.view(), row, 0)
}

fn missing(name: &str) -> Error {
    Error::not_found("machine", name)
        .hint("run `palisade machine ls`; select a tenant's machine with --tenant")
}

fn changeable(cx: &MethodContext, tx: &mut Tx, tenant: &str, name: &str) -> Result<MachineRow> {
    let row =
        tx.get_versioned(&MACHINES, &format!("{tenant}/{name}"))?.ok_or_else(|| missing(name))?;
    cx.check_if_match(row.stamp.modified_rev)?;
    Ok(row.value)
}

fn power(
    clients: &Clients,
    cx: &MethodContext,
    tx: &mut Tx,
    mut row: MachineRow,
    action: Power,
) -> Result<MachineRecord> {
    if row.adoption.is_some() {
        let detail = format!("machine {} is adopted, so it cannot be started or stopped", row.name);
        return Err(Error::new(Code::InvalidState, detail).hint("use the provider's console"));
    }

    let account = rows::account(tx, &row.account)?;
    if !clients.connect(&cx.context, &account.spec, 0)?.definition.can(capability::POWER) {
        return Err(Error::new(Code::Unsupported, "this provider cannot change the power state"));
    }
    let is_settled = row.external.is_some() && row.stage.is_none_or(|stage| stage == Stage::Joined);
    if !is_settled || row.lost || row.removal.is_some() || row.autoscaled {
        let state = if row.autoscaled { "managed by autoscaling" } else { row.phase() };
        let detail = format!("machine {} is {state}, so it cannot be started or stopped", row.name);
        return Err(Error::new(Code::InvalidState, detail));
    }
    (row.power, row.power_sent, row.failed) = (Some(action), false, false);
    row.save_and_wake(tx)?;
    row.publish(tx, "machine.changed");
    show(tx.view(), row, 0)
}

/// `UNDO-12`: no trash outlasts the disk, so deleting a machine purges its volumes, also those that are deleted already.
fn authorize_loss_of_disk(cx: &MethodContext, view: &View, node: &NodeId) -> Result<()> {
    if !palisade_workloads::nodes_with_volumes(view)?.contains(node)
        && !palisade_workloads::nodes_with_trash(view)?.contains(node)
    {
        return Ok(());
    }
    palisade_workloads::volume_users::authorize_purge(cx, view).map_err(|denied| {
        denied.hint(
            "only a cluster admin may destroy volumes with their machine, also those in its trash; \
             move them first, or wait until the trash is empty",
        )
    })
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: EndMachine) -> Result<MachineRecord> {
    let mut row = changeable(cx, tx, &input.tenant, &input.machine)?;
    let deletes_data =
        input.force || cx.context.consent().allows(palisade_contract::harms::HarmKind::DeleteData);
    if let Some(node) = &row.node {
        let volumes = palisade_workloads::volumes_lost_with(tx.view(), node, &row.tenant)?;
        if !row.lost && row.removal != Some(Removal::Delete) {
            if volumes.is_some() {
                palisade_workloads::refuse_protected_volumes(cx, tx, node, &row.tenant)?;
            }
            // An adopted server keeps its disks. Without consent, the check for harms refuses, and names the volumes.
            if row.adoption.is_none() && (deletes_data || volumes.is_none()) {
                authorize_loss_of_disk(cx, tx.view(), node)?;
            }
        }
        if let Some(volumes) = volumes {
            volumes.record(tx);
        }
    }
    // A drain would wait for the volumes that the caller gives up.
    let may_drain = !deletes_data && row.removal != Some(Removal::Delete);
    row.removal = Some(if may_drain { Removal::Drain } else { Removal::Delete });
    row.save_and_wake(tx)?;
    row.publish(tx, "machine.deleting");
    show(tx.view(), row, 0)
}

fn get(
    _: &MethodContext,
    view: &View,
    OneMachine { machine, tenant }: OneMachine,
) -> Result<MachineRecord> {
    let row =
        MACHINES.get(view, &format!("{tenant}/{machine}"))?.ok_or_else(|| missing(&machine))?;
    show(view, row.value, row.stamp.modified_rev)
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: ListMachines,
    after: &str,
) -> Result<Records<'a, MachineRecord>> {
    Ok(records(&MACHINES, view, after, move |_, row| {
        let is_wanted = input.tenant.as_ref().is_none_or(|tenant| *tenant == row.value.tenant);
        is_wanted.then(|| show(view, row.value, row.stamp.modified_rev))
    }))
}

fn usage<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: ListMachines,
    after: &str,
) -> Result<Records<'a, MachineUsage>> {
    Ok(records(&USAGE, view, after, move |id, row| {
        let Window { machine, tenant, pool, offer, start_wall_ms, end_wall_ms } = row.value;
        let hours =
            cost::hours(start_wall_ms, end_wall_ms.unwrap_or(view.clock().wall_ms)).max(1.0);
        let cost = offer.price_per_hour.map(|price| (price * hours * 10_000.0).round() / 10_000.0);
        let (started_at, ended_at) = (rfc3339(start_wall_ms), end_wall_ms.map(rfc3339));
        let is_wanted = input.tenant.as_ref().is_none_or(|wanted| *wanted == tenant);
        is_wanted.then_some(Ok(MachineUsage {
            id,
            machine,
            tenant,
            pool,
            offer,
            started_at,
            ended_at,
            hours,
            cost,
        }))
    }))
}

pub(crate) fn methods(clients: &Arc<Clients>) -> Vec<Method> {
    let (group, path) = ("machines", "/machines/{machine}");
    let (starter, stopper) = (clients.clone(), clients.clone());
    let start = move |cx: &MethodContext, tx: &mut Tx, input: OneMachine| {
        let row = changeable(cx, tx, &input.tenant, &input.machine)?;
        power(&starter, cx, tx, row, Power::On)
    };
    let stop = move |cx: &MethodContext, tx: &mut Tx, input: EndMachine| {
        let row = changeable(cx, tx, &input.tenant, &input.machine)?;
        power(&stopper, cx, tx, row, if input.force { Power::Off } else { Power::GracefulOff })
    };
    let all = [
        Method::mutation(group, "create", WRITE, create)
            .summary("Rent a machine.")
            .rest(Verb::Post, path),
        api::LIST_MACHINES.listing(READ, list)
            .summary("List rented machines.")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get).summary("Get a machine.").rest(Verb::Get, path),
        Method::mutation(group, "start", WRITE, start)
            .summary("Power a machine on.")
            .rest(Verb::Post, "/machines/{machine}/start"),
        Method::mutation(group, "stop", WRITE, stop)
            .summary("Shut a machine down. It still costs money.")
            .rest(Verb::Post, "/machines/{machine}/stop"),
        Method::mutation(group, "remove", WRITE, remove)
            .summary("Drain a machine's node, and delete the machine with its disks, unless it is adopted.")
            .rest(Verb::Delete, path)
            .destructive(),
        Method::listing(group, "usage", READ, usage)
            .summary("List the periods for which machines were rented, with their cost.")
            .rest(Verb::Get, "/machine-usage"),
        Method::listing(group, "pools", READ, owned_pools::list)
            .summary("List the provider pools that a tenant owns, with their flavors and machines.")
            .rest(Verb::Get, "/machine-pools"),
    ];
    let on = |input: &Value| {
        let text = |field: &str| input[field].as_str().unwrap_or_default();
        Resource::of_tenant("machine", text("machine"), text("tenant"))
    };
    all.map(|method| method.on(on)).into()
}
