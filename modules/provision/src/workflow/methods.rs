//! `workflows.*`: start, follow and cancel the installation of a machine.

use std::sync::Arc;

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, NodeId, Result, Verb, Watched,
    method::Records, node::Node, time::rfc3339,
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{JobRequest, Jobs};
use palisade_metal::Machine;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{KIND, Progress, State, WORKFLOWS, Workflow, steps};
use crate::{
    INSTALL, READ, images,
    owned::{self, Filter, One},
    profiles::Shipped,
    signers::trusted_key,
    sites::is_site,
};

/// Each has a command at the site, and a node keeps the results of about 200.
const PER_SITE_MAX: usize = 100;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StartWorkflow {
    /// The machine's name.
    name: String,
    /// The tenant that owns the machine. Defaults to the caller's tenant.
    #[serde(default)]
    tenant: String,
    /// The profile to install.
    profile: String,
    /// Confirms that everything on the profile's disk is erased. This or `eraseAllDisks` is required.
    #[serde(default)]
    erase_disk: bool,
    /// Overwrite all of the machine's disks first. Required if they hold the data of an earlier owner.
    #[serde(default)]
    erase_all_disks: bool,
}

impl Check for StartWorkflow {}

/// The latest installation of a physical machine.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct WorkflowRecord {
    /// The machine's name.
    name: String,
    /// The owning tenant. Empty for the cluster.
    tenant: String,
    /// Its state.
    state: State,
    /// The current step and what it is doing, or why the workflow failed.
    message: String,
    /// The ID of its job, which has the steps.
    job: String,
    /// What it installs, and where.
    target: WorkflowTarget,
    /// The node that the machine became.
    node: Option<NodeId>,
    /// When it started.
    created_at: String,
    /// The revision of the record.
    revision: u64,
}

/// What a workflow installs, and where. An approval holds only while this stays the same.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct WorkflowTarget {
    /// The machine's UUID.
    uuid: String,
    /// The profile's name.
    profile: String,
    /// The image's name.
    image: String,
    /// The image's digest.
    sha256: String,
    /// The profile's disk.
    disk: String,
}

fn show(cx: &Context, view: &View, row: Workflow, revision: u64) -> Result<WorkflowRecord> {
    let job = cx.service::<Jobs>()?.get(view, &row.job)?.filter(|_| row.state == State::Running);
    Ok(WorkflowRecord {
        name: row.machine,
        tenant: row.tenant,
        state: row.state,
        message: job.map_or(row.progress.error, |job| job.message),
        job: row.job,
        target: WorkflowTarget {
            uuid: row.uuid,
            profile: row.profile.name,
            image: row.image.name,
            sha256: row.image.sha256,
            disk: row.profile.disk,
        },
        node: row.progress.node,
        created_at: rfc3339(row.created_wall_ms),
        revision,
    })
}

/// The machine's site, if it can take a workflow now.
fn site_of(cx: &Context, tx: &Tx, machine: &Machine) -> Result<Node> {
    let refuse =
        |detail: String, hint: &str| Err(Error::new(Code::InvalidState, detail).hint(hint));
    let (name, site) = (&machine.spec.name, &machine.spec.site);
    if site.is_empty() {
        let hint = "set `site` in the machine's file, and run `palisade metal apply`";
        return refuse(format!("machine {name} has no site"), hint);
    }
    let found = cx.ports.nodes.get()?.find(tx.view(), site)?;
    // A site learns the join token, and any tenant could give a node that name.
    let found = found.filter(|node| node.tenant.is_empty() || node.tenant == machine.spec.owner);
    let Some(node) = found.filter(is_site) else {
        let hint = "start an agent with that name and --site on the machine's network";
        return refuse(format!("{site}, the site of machine {name}, is not a site node"), hint);
    };
    if !node.applies_its_spec() {
        return refuse(format!("site {site} is not ready"), "see `palisade node ls`");
    }
    if WORKFLOWS.by_index(tx.view(), "listed", node.id.as_str())?.len() >= PER_SITE_MAX {
        let detail =
            format!("site {site} is installing {PER_SITE_MAX} machines, which is the limit");
        return refuse(detail, "wait for some to finish");
    }
    Ok(node)
}

/// Fails unless this site can be trusted to erase the machine.
fn require_erasing_site(tx: &mut Tx, machine: &Machine, site: &Node) -> Result<()> {
    // A site chooses what the machine boots, so the new owner's own site could read the disks.
    if !site.tenant.is_empty() && machine.holds_others_data(tx)? {
        let detail = format!(
            "site {} belongs to a tenant, and cannot erase the data of an earlier owner",
            site.name
        );
        return Err(Error::new(Code::InvalidState, detail).hint(
            "set the machine's `site` to a node of the cluster with `palisade metal apply`",
        ));
    }
    Ok(())
}

fn start(
    shipped: &Shipped,
    cx: &MethodContext,
    tx: &mut Tx,
    input: StartWorkflow,
) -> Result<WorkflowRecord> {
    let context = &cx.context;
    let StartWorkflow { name, tenant, profile, erase_disk, erase_all_disks } = input;
    let machine = Machine::owned(tx, &tenant, &name)?;
    owned::current(cx, tx, &WORKFLOWS, &name)?;
    machine.require_free(context, tx)?;
    let nodes = context.ports.nodes.get()?;
    if nodes.find_in(tx, &name)?.is_some_and(|node| node.is_member()) {
        return Err(Error::new(Code::Conflict, format!("a node named {name} already exists"))
            .hint("remove that node, or register the machine under another name"));
    }
    let site = site_of(context, tx, &machine)?;
    if erase_all_disks {
        require_erasing_site(tx, &machine, &site)?;
    } else {
        machine.require_no_others_data(tx)?;
    }
    let found = shipped.find(tx.view(), &tenant, &profile)?;
    let images_of = if found.module.is_empty() { &found.spec.tenant } else { &tenant };
    let image = images::require(tx, images_of, &found.spec.image)?;
    let public_key = trusted_key(tx, &image.tenant, &image.signer)?;
    if !erase_disk && !erase_all_disks {
        let disk = if found.spec.disk.is_empty() { "its only disk" } else { &found.spec.disk };
        let detail = format!("this cuts the power of machine {name} and erases a disk ({disk})");
        return Err(Error::new(Code::InvalidInput, detail).hint("confirm with --erase-disk"));
    }
    let mut request = JobRequest::new("provision", &name, steps::plan(&name, erase_all_disks))?;
    (request.tenant, request.created_by) = (tenant.clone(), cx.principal.name.clone());
    request.wake = vec![(KIND.to_owned(), name.clone())];
    let mut row = Workflow {
        machine: name,
        tenant,
        job: context.service::<Jobs>()?.submit(context, tx, request)?.id,
        state: State::Running,
        uuid: palisade_site::parse_uuid(&machine.uuid).map_err(Error::internal)?,
        pool: machine.spec.pool.clone(),
        site: site.id,
        profile: found.spec,
        image,
        public_key,
        is_listed: false,
        created_wall_ms: tx.view().clock().wall_ms,
        progress: Progress::default(),
    };
    machine.claim(tx, &row.job)?;
    row.set_listed(tx, true)?;
    row.publish(tx, "provision.started");
    show(context, tx.view(), row, 0)
}

fn missing(input: &One) -> Error {
    Error::not_found("workflow of machine", &input.name)
        .hint("run `palisade provision ls`; add --tenant if it belongs to a tenant")
}

fn cancel(cx: &MethodContext, tx: &mut Tx, input: One) -> Result<WorkflowRecord> {
    let found = tx.get_versioned(&WORKFLOWS, &input.name)?;
    let row =
        found.filter(|row| row.value.tenant == input.tenant).ok_or_else(|| missing(&input))?;
    cx.check_if_match(row.stamp.modified_rev)?;
    if row.value.state != State::Running {
        let detail = format!("the workflow of machine {} has already ended", input.name);
        return Err(Error::new(Code::InvalidState, detail));
    }
    cx.context.service::<Jobs>()?.cancel(tx, &row.value.job, &cx.principal.name)?;
    show(&cx.context, tx.view(), row.value, 0)
}

fn get(cx: &MethodContext, view: &View, input: One) -> Result<WorkflowRecord> {
    let found = WORKFLOWS.get(view, &input.name)?;
    let found = found.filter(|row| input.tenant.is_empty() || row.value.tenant == input.tenant);
    let row = found.ok_or_else(|| missing(&input))?;
    show(&cx.context, view, row.value, row.stamp.modified_rev)
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    filter: Filter,
    after: &str,
) -> Result<Records<'a, WorkflowRecord>> {
    Ok(owned::records(&WORKFLOWS, view, after, move |row, revision| {
        filter.admits(&row.tenant).then(|| show(&cx.context, view, row, revision))
    }))
}

pub fn all(shipped: &Arc<Shipped>) -> Vec<Method> {
    let (group, path, shipped) = ("workflows", "/workflows/{name}", shipped.clone());
    let start = move |cx: &MethodContext, tx: &mut Tx, input| start(&shipped, cx, tx, input);
    let all = [
        Method::mutation(group, "start", INSTALL, start)
            .summary("Erase a machine's disk, install a profile, and join it as a node.")
            .rest(Verb::Post, path)
            .destructive()
            .pinned("/target"),
        Method::listing(group, "list", READ, list)
            .summary("List the latest workflow of each machine.")
            .rest(Verb::Get, "/workflows")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get)
            .summary("Get a machine's latest workflow.")
            .rest(Verb::Get, path),
        Method::mutation(group, "cancel", INSTALL, cancel)
            .summary("Cancel a machine's workflow. Its disk may be left half written.")
            .rest(Verb::Post, "/workflows/{name}/cancel"),
    ];
    all.map(|method| method.on(owned::resource("provision"))).into()
}
