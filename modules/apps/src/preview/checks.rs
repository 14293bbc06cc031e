//! `APP-8`: refuses a preview that would still share something after its document is rewritten.

use std::collections::BTreeSet;

use palisade_contract::{Code, Context, Error, Result};
use palisade_state::View;
use palisade_workloads::{
    apps,
    spec::{RouteEntry, WorkloadSpec},
};

use crate::{records::AppRow, resolve::Resolved};

/// Checks a deploy of an app, if that is a preview. `row` does not have the new members yet.
pub fn check_deploy(cx: &Context, view: &View, row: &AppRow, resolved: &Resolved) -> Result<()> {
    if row.preview.is_none() {
        return Ok(());
    }
    let specs = resolved.specs();
    for spec in &specs {
        check_spec(row, spec)?;
    }

    // The ingress would let it add a path to another workload's host.
    let hosts: BTreeSet<String> =
        specs.iter().flat_map(|spec| &spec.routes).map(RouteEntry::host).collect();
    if let Some(host) =
        apps::hosts_outside(view, &row.tenant, &row.name)?.intersection(&hosts).next()
    {
        return Err(name_is_taken(format!("the preview's host {host} is in use outside it")));
    }

    // An app takes over the volumes that have its names, and the expiry would delete them.
    let own = if row.version == 0 { Vec::new() } else { row.volumes(cx, view)? };
    let after = AppRow { members: resolved.members(), ..row.clone() };
    for volume in after.volumes(cx, view)? {
        if own.iter().all(|known| known.id != volume.id) {
            let detail =
                format!("volume {} exists already, and would expire with the preview", volume.name);
            return Err(name_is_taken(detail));
        }
    }
    Ok(())
}

fn name_is_taken(detail: String) -> Error {
    Error::new(Code::InvalidState, detail).hint("give the preview another name with --app")
}

/// Checks a workload or a task of an app, if that is a preview.
pub fn check_spec(row: &AppRow, spec: &WorkloadSpec) -> Result<()> {
    if row.preview.is_none() {
        return Ok(());
    }
    let Some(reason) = use_of_node(spec).or_else(|| outside_service(spec)) else { return Ok(()) };

    let service = spec.app.as_ref().map_or(&spec.name, |app| &app.service);
    let detail = format!("{service} cannot run in a preview, because it {reason}");
    Err(Error::new(Code::InvalidState, detail).hint(
        "name only the other services after `palisade up`, or change it in a second file with -f",
    ))
}

fn use_of_node(spec: &WorkloadSpec) -> Option<String> {
    let companions = || spec.init.iter().chain(&spec.sidecars);
    for container in companions().map(|task| &task.container).chain([&spec.task.container]) {
        if container.host_network || container.host_pid || container.host_ipc {
            return Some("shares the node's network, PID or IPC namespace".to_owned());
        }
        if container.privileged || !container.devices.is_empty() {
            return Some("is privileged, or uses devices of the node".to_owned());
        }
    }

    let mounts = companions().flat_map(|task| task.mounts.iter().flatten());
    let path = mounts.chain(&spec.task.mounts).find_map(|mount| mount.host_path.as_ref())?;
    Some(format!("mounts the node's {path}"))
}

pub fn outside_service(spec: &WorkloadSpec) -> Option<String> {
    let app = spec.app.as_ref()?;
    let prefix = format!("{}-", app.name);
    for requirement in spec.requirements() {
        let is_linked = app.links.values().any(|name| *name == requirement.name);
        let provider = requirement.from.unwrap_or(requirement.name);
        if !is_linked || !provider.starts_with(&prefix) {
            return Some(format!("requires {provider}, which is outside the app"));
        }
    }
    None
}
