//! Refuses a deploy or a command that would break one of the invariants of clones.

use std::collections::BTreeSet;

use palisade_contract::{Code, Context, Error, Result};
use palisade_plan::instance::opens_node;
use palisade_state::View;
use palisade_workloads::{
    apps,
    spec::{RouteEntry, WorkloadSpec},
};
use serde_json::Value;

use super::{Cloned, OnlyIn, Permit, Permits};
use crate::{document::Document, methods::Request, preview, records::AppRow, resolve::Resolved};

/// Checks a deploy of an app, if that is a clone. `row` does not have the new members yet.
pub fn deploy(
    cx: &Context,
    view: &View,
    row: &AppRow,
    request: &Request,
    resolved: &Resolved,
) -> Result<()> {
    let Some(cloned) = &row.cloned else { return Ok(()) };
    if row.version > 0 && cloned.trial.is_some() {
        return Err(Error::new(
            Code::InvalidState,
            format!("app {} only exists to test a backup", row.name),
        )
        .hint("`palisade app clone` creates a clone that stays"));
    }
    if row.version == 1 && !row.latest(view)?.has_restored() {
        return Err(Error::new(
            Code::InvalidState,
            format!("clone {} has not got its data", row.name),
        )
        .hint(format!(
            "if its job has ended, run `palisade down --volumes --app {}`, and clone again",
            row.argument()
        )));
    }

    let specs = resolved.specs();
    limits(row, &specs)?;
    steps(cloned, request)?;

    let taken =
        |detail: String| Error::new(Code::InvalidState, detail).hint("give the clone another name");
    let hosts = BTreeSet::from_iter(
        specs
            .iter()
            .flat_map(|spec| &spec.routes)
            .filter(|route| route.tcp.is_none())
            .map(RouteEntry::host),
    );
    if let Some(host) =
        apps::hosts_outside(view, &row.tenant, &row.name)?.intersection(&hosts).next()
    {
        return Err(taken(format!("the clone's host {host} is in use outside it")));
    }

    // `CLONE-1`
    let after = AppRow { members: resolved.members(), ..row.clone() };
    match after.volumes(cx, view)?.iter().find(|volume| row.version == 0 || !row.owns(&volume.name))
    {
        Some(volume) => Err(taken(format!("volume {} exists already", volume.name))),
        None => Ok(()),
    }
}

/// `CLONE-2`: refuses specs of a clone that escape a limit which is not lifted.
pub fn limits(row: &AppRow, specs: &[WorkloadSpec]) -> Result<()> {
    let Some(cloned) = &row.cloned else { return Ok(()) };
    let (mut needed, mut reasons) = (Permits::new(), Vec::new());
    for spec in specs {
        let service = spec.app.as_ref().map_or(&spec.name, |app| &app.service);
        for (permit, reason) in
            escapes(spec).into_iter().filter(|(permit, _)| cloned.forbids(*permit))
        {
            needed.insert(permit);
            reasons.push(format!("{service} {reason}"));
        }
    }
    if needed.is_empty() {
        return Ok(());
    }

    let consent = match row.version {
        0 => format!("pass --permit {}", Permit::list(&(&needed | &cloned.permits))),
        _ => format!("run `palisade app permit {} {}`", row.argument(), Permit::list(&needed)),
    };
    Err(Error::new(Code::InvalidState, format!("the clone cannot be confined: {}", reasons.join("; "))).hint(format!(
        "it has its source's passwords and data, so it could mail customers or expose them; to accept that, {consent}"
    )))
}

fn escapes(spec: &WorkloadSpec) -> Vec<(Permit, String)> {
    let (container, mut all) = (&spec.task.container, Vec::new());
    if !spec.is_internal() && !container.no_network {
        let reason = if spec.task.image.is_some() {
            "is not on the cluster network"
        } else {
            "is not in a container"
        };
        all.push((Permit::Network, reason.to_owned()));
    }
    all.extend(preview::outside_service(spec).map(|reason| (Permit::Network, reason)));

    let private = spec.private_ports();
    let has_open_port = spec.ports.iter().any(|port| {
        spec.is_published(port)
            && !private.contains(&port.name)
            && !port.address.is_some_and(|address| address.is_loopback())
    });
    if has_open_port || container.host_network {
        all.push((Permit::Ports, "listens on its node without a password".to_owned()));
    }

    if reaches_node(spec) {
        all.push((
            Permit::Node,
            "has privileges, a socket, a device or a namespace of its node".to_owned(),
        ));
    }
    all
}

fn reaches_node(spec: &WorkloadSpec) -> bool {
    let companions = || spec.init.iter().chain(&spec.sidecars);
    let mut containers = companions().map(|task| &task.container).chain([&spec.task.container]);
    let mounts =
        companions().flat_map(|task| task.mounts.iter().flatten()).chain(&spec.task.mounts);
    containers.any(|container| {
        container.privileged
            || container.host_pid
            || container.host_ipc
            || !container.devices.is_empty()
    }) || mounts.filter_map(|mount| mount.host_path.as_deref()).any(opens_node)
}

/// Whether a workload's spec in a document lets clients outside the app connect to it.
pub fn is_exposed(spec: &Value) -> bool {
    let mut ports = spec["ports"].as_array().into_iter().flatten();
    has_routes(spec) || ports.any(|port| port["publish"] == true || port["port"].is_number())
}

fn has_routes(spec: &Value) -> bool {
    spec["routes"].as_array().is_some_and(|routes| !routes.is_empty())
}

/// `CLONE-3`
fn steps(cloned: &Cloned, request: &Request) -> Result<()> {
    let document = &request.document;
    for step in cloned.pending_steps.iter().filter(|_| cloned.trial.is_none()) {
        if document.only_in(step) != Some(OnlyIn::Clone) || !request.scope.touches(step) {
            return Err(Error::new(
                Code::InvalidState,
                format!("the step {step} has not succeeded in this clone yet"),
            )
            .hint("deploy the whole app, with that step"));
        }
        let awaited = document.ancestors(step);
        if let Some(spec) = document
            .workloads
            .iter()
            .find(|spec| has_routes(&spec.value) && awaited.contains(spec.name()))
        {
            let detail = format!(
                "the step {step} must end before the routes of {} open, but it waits for that service",
                spec.name()
            );
            return Err(Error::new(Code::InvalidState, detail)
                .hint("let it depend only on services without routes, such as the database"));
        }
    }
    Ok(())
}

/// `CLONE-3`: refuses to run a step for clones as a command in another app.
pub fn command(row: &AppRow, document: &Document, service: &str) -> Result<()> {
    if row.cloned.is_some() || document.only_in(service).is_none() {
        return Ok(());
    }
    Err(Error::new(
        Code::InvalidState,
        format!("{service} runs only in clones, and app {} is not one", row.name),
    )
    .hint("`palisade app clone` creates one"))
}
