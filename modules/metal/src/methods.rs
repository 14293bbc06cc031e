//! `metal.*`. Only the cluster's administrators say where a BMC is and who owns its machine; the owner operates it.

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, NodeId, Resource, Result, Verb, Watched,
    effects::Effect, method::Records, time::rfc3339,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Action, Machine, MachineSpec, State,
    records::{MACHINES, missing},
};

pub(crate) const READ: &str = "compute:metal:read";
pub(crate) const WRITE: &str = "compute:metal:write";
pub(crate) const MANAGE: &str = "compute:bmcs:manage";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneMetalMachine {
    /// The machine's name.
    name: String,
    /// The tenant that owns it.
    #[serde(default)]
    tenant: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PowerOffMetalMachine {
    /// The machine's name.
    name: String,
    /// The tenant that owns it.
    #[serde(default)]
    tenant: String,
    /// Cut the power instead of asking the operating system to shut down.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveMetalMachine {
    /// The machine's name.
    name: String,
    /// Confirms that its disks hold no data, so that any owner may get it next.
    #[serde(default)]
    disks_erased: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ListMetalMachines {
    /// Only this tenant's machines.
    #[serde(default)]
    tenant: Option<String>,
}

impl Check for OneMetalMachine {}
impl Check for PowerOffMetalMachine {}
impl Check for RemoveMetalMachine {}
impl Check for ListMetalMachines {}

/// A physical machine.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MetalMachineRecord {
    /// The machine's name.
    name: String,
    /// The owning tenant. Empty for the cluster.
    tenant: String,
    /// What the administrator declared.
    spec: MachineSpec,
    /// Where it is in its lifecycle.
    state: State,
    /// The SMBIOS UUID, as the BMC reports it.
    uuid: String,
    /// The manufacturer and model.
    model: String,
    /// The serial number.
    serial_number: String,
    /// `on`, `off`, `powering-on` or `powering-off`, as of `observedAt`.
    power: String,
    /// When the power state was read.
    observed_at: Option<String>,
    /// What the BMC is being asked to do. Empty if nothing.
    operation: String,
    /// Why the last operation failed, such as `UNREACHABLE`. Empty if it succeeded.
    reason: String,
    /// The failure in words, or the error that the current operation is retrying.
    message: String,
    /// The job that is installing it.
    job: Option<String>,
    /// The node that it became.
    node: Option<NodeId>,
    /// When it was registered.
    created_at: String,
    /// The revision of the record.
    revision: u64,
}

fn show(cx: &Context, view: &View, row: Machine, revision: u64) -> Result<MetalMachineRecord> {
    let node = row.node.as_ref().map(|id| cx.ports.nodes.get()?.find(view, id.as_str()));
    let node = node.transpose()?.flatten().filter(NodeQuestions::is_member);
    let is_vacant = row.state == State::InService && node.is_none();
    Ok(MetalMachineRecord {
        name: row.spec.name.clone(),
        tenant: row.spec.owner.clone(),
        state: if is_vacant { State::Available } else { row.state },
        operation: row.action().map(Action::doing).unwrap_or_default().to_owned(),
        spec: row.spec,
        uuid: row.uuid,
        model: row.model,
        serial_number: row.serial_number,
        power: row.power,
        observed_at: row.observed_wall_ms.map(rfc3339),
        reason: row.reason,
        message: row.operation.map_or(row.message, |operation| operation.last_error),
        job: row.job,
        node: node.map(|node| node.id),
        created_at: rfc3339(row.created_wall_ms),
        revision,
    })
}

fn check_if_match(cx: &MethodContext, tx: &mut Tx, name: &str) -> Result<u64> {
    let found = tx.get_versioned(&MACHINES, &name.to_owned())?;
    let revision = found.map_or(0, |row| row.stamp.modified_rev);
    cx.check_if_match(revision).map(|()| revision)
}

fn apply(cx: &MethodContext, tx: &mut Tx, spec: MachineSpec) -> Result<MetalMachineRecord> {
    let (context, revision) = (&cx.context, check_if_match(cx, tx, &spec.name)?);
    context.ports.tenant_open(tx, &spec.owner)?;
    context.ports.secrets.get()?.require(tx, "", &spec.bmc.password)?;
    let mut row = match tx.get(&MACHINES, &spec.name)? {
        Some(row) if row.spec == spec && (row.reason.is_empty() || row.job.is_some()) => {
            return show(context, tx.view(), row, revision);
        }
        Some(row) => row,
        None => Machine::new(spec.clone(), tx.view().clock().wall_ms),
    };
    row.require_managed()?;
    if (&row.spec.owner, &row.spec.pool) != (&spec.owner, &spec.pool) {
        row.require_no_node(context, tx)?;
        row.note_data(tx)?;
    }
    if row.action() != Some(Action::Read) {
        row.require_idle()?;
    }
    (row.spec, row.rejected_version) = (spec, None);
    row.request(tx, &[Action::Read], None)?;
    row.publish(tx, "metal.applied");
    show(context, tx.view(), row, 0)
}

fn operate(
    cx: &MethodContext,
    tx: &mut Tx,
    input: &OneMetalMachine,
    actions: &[Action],
) -> Result<MetalMachineRecord> {
    let mut row = Machine::owned(tx, &input.tenant, &input.name)?;
    let revision = check_if_match(cx, tx, &input.name)?;
    // Each action reads the BMC, so a read waits for the one in progress.
    if actions == [Action::Read] && row.action().is_some() {
        return show(&cx.context, tx.view(), row, revision);
    }
    match (actions, row.action()) {
        ([Action::Read], _) if row.job.is_some() => {
            return show(&cx.context, tx.view(), row, revision);
        }
        ([Action::Off], _) | (_, Some(Action::Read)) => row.require_managed()?,
        _ => row.require_idle()?,
    }
    if actions.contains(&Action::On) {
        row.require_no_others_data(tx)?;
    }
    row.request(tx, actions, None)?;
    show(&cx.context, tx.view(), row, 0)
}

fn power_off(
    cx: &MethodContext,
    tx: &mut Tx,
    PowerOffMetalMachine { name, tenant, force }: PowerOffMetalMachine,
) -> Result<MetalMachineRecord> {
    let action = if force { Action::Off } else { Action::Shutdown };
    operate(cx, tx, &OneMetalMachine { name, tenant }, &[action])
}

fn retire(cx: &MethodContext, tx: &mut Tx, input: OneMetalMachine) -> Result<MetalMachineRecord> {
    let mut row = Machine::owned(tx, &input.tenant, &input.name)?;
    check_if_match(cx, tx, &input.name)?;
    if !matches!(row.state, State::Retiring | State::Retired) {
        row.require_no_job()?;
        row.require_no_node(&cx.context, tx)?;
        // QUO-7: `metal.apply` can point the same record at another machine.
        Effect::new("retire", format!("metal/{}", input.name))
            .with_id(&row.uuid)
            .changing(&json!({ "bmc": row.spec.bmc.url, "uuid": row.spec.uuid }), &Value::Null)
            .record(tx);
        row.retire(tx)?;
    }
    show(&cx.context, tx.view(), row, 0)
}

fn remove(
    cx: &MethodContext,
    tx: &mut Tx,
    input: RemoveMetalMachine,
) -> Result<MetalMachineRecord> {
    let row = tx.get(&MACHINES, &input.name)?.ok_or_else(|| missing(&input.name))?;
    check_if_match(cx, tx, &input.name)?;
    row.require_no_job()?;
    if let Some(action) = row.action().filter(|action| *action != Action::Read) {
        let detail = format!("machine {} is busy {}", input.name, action.doing());
        return Err(Error::new(Code::Conflict, detail).hint("try again when that has finished"));
    }
    if input.disks_erased {
        row.forget_data(tx)?;
    } else {
        row.note_data(tx)?;
    }
    tx.delete(&MACHINES, &input.name)?;
    row.publish(tx, "metal.removed");
    show(&cx.context, tx.view(), row, 0)
}

fn get(cx: &MethodContext, view: &View, input: OneMetalMachine) -> Result<MetalMachineRecord> {
    let row = MACHINES.get(view, &input.name)?;
    let row = row.filter(|row| input.tenant.is_empty() || row.value.spec.owner == input.tenant);
    let row = row.ok_or_else(|| missing(&input.name))?;
    show(&cx.context, view, row.value, row.stamp.modified_rev)
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListMetalMachines,
    after: &str,
) -> Result<Records<'a, MetalMachineRecord>> {
    let is_wanted = move |row: &Machine| input.tenant.as_ref().is_none_or(|t| *t == row.spec.owner);
    Ok(Box::new(MACHINES.behind(view, after).filter_map(move |row| {
        match row {
            Ok((_, row)) => is_wanted(&row.value)
                .then(|| show(&cx.context, view, row.value, row.stamp.modified_rev)),
            Err(corrupt) => Some(Err(corrupt.into())),
        }
    })))
}

pub(crate) fn all() -> Vec<Method> {
    let (group, path) = ("metal", "/metal-machines/{name}");
    let operation = |name, route: &str, actions: &'static [Action]| {
        let run = move |cx: &MethodContext, tx: &mut Tx, input: OneMetalMachine| {
            operate(cx, tx, &input, actions)
        };
        Method::mutation(group, name, WRITE, run).rest(Verb::Post, &format!("{path}/{route}"))
    };
    let owners = [
        Method::listing(group, "list", READ, list)
            .summary("List physical machines.")
            .rest(Verb::Get, "/metal-machines")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get)
            .summary("Get a physical machine.")
            .rest(Verb::Get, path),
        operation("refresh", "refresh", &[Action::Read])
            .summary("Read a machine's power state from its BMC."),
        operation("powerOn", "power-on", &[Action::On]).summary("Power a machine on."),
        Method::mutation(group, "powerOff", WRITE, power_off)
            .summary("Shut a machine down, or cut its power.")
            .rest(Verb::Post, "/metal-machines/{name}/power-off"),
        operation("powerCycle", "power-cycle", &[Action::Off, Action::On])
            .summary("Cut a machine's power, and power it on again."),
        operation("networkBoot", "network-boot", &[Action::NetworkBoot])
            .summary("Have a machine boot from the network at its next start."),
        Method::mutation(group, "retire", WRITE, retire)
            .summary("Power a machine off and stop managing it.")
            .rest(Verb::Post, "/metal-machines/{name}/retire")
            .destructive(),
    ];
    let administrators = [
        Method::mutation(group, "apply", MANAGE, apply)
            .summary("Register a physical machine, or update its settings.")
            .rest(Verb::Put, path),
        Method::mutation(group, "remove", MANAGE, remove)
            .summary("Delete a machine's record, and leave the machine as it is.")
            .rest(Verb::Delete, path),
    ];
    let text = |input: &Value, field: &str| input[field].as_str().unwrap_or_default().to_owned();
    let of_owner = move |input: &Value| {
        Resource::of_tenant("metal", &text(input, "name"), &text(input, "tenant"))
    };
    let of_cluster = move |input: &Value| Resource::cluster("metal", &text(input, "name"));
    let owners = owners.into_iter().map(|method| method.on(of_owner));
    owners.chain(administrators.map(|method| method.on(of_cluster))).collect()
}
