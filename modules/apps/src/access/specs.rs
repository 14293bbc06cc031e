//! What a caller with roles for apps may run: containers that use what is the app's own, and what the app's last
//! successful deploy used. So an operator shares something with the app by deploying it once.

use std::collections::BTreeSet;

use palisade_contract::{Code, Context, Error, MethodContext, Resource, Result, app_access};
use palisade_state::{Tx, View, planted};
use palisade_workloads::{
    apps::access::{Need, needs, node_access},
    known::{self, Selector},
    network,
    spec::WorkloadSpec,
};

use super::{Limited, app_of_secret, if_found, outside::Outside, resolve_deploy};
use crate::{
    methods::DEPLOY,
    records::{APPS, AppRow, Cause, State},
    resolve::Resolved,
};

/// The most names that an app keeps besides those of its members.
const RESERVED_MAX: usize = 1000;

fn limited<'a>(cx: &'a MethodContext, view: &View, tenant: &'a str) -> Result<Option<Limited<'a>>> {
    if planted::named("app-role-unconfined") {
        return Ok(None);
    }
    let roles = app_access::limit(&cx.context, view, &cx.principal, DEPLOY, tenant)?;
    Ok(roles.map(|roles| Limited { principal: &cx.principal, roles, tenant }))
}

/// Whether the caller deploys only through roles for apps.
pub(crate) fn is_limited(cx: &MethodContext, view: &View, tenant: &str) -> Result<bool> {
    Ok(limited(cx, view, tenant)?.is_some())
}

/// Refuses the files and variables of an app that the caller may not deploy, because it reaches its node.
pub(crate) fn admit_record(cx: &MethodContext, view: &View, row: &AppRow) -> Result<()> {
    match limited(cx, view, &row.tenant)? {
        Some(caller) => caller.refuse_privileged(view, row),
        None => Ok(()),
    }
}

/// Refuses a caller who may not set a secret.
pub(crate) fn authorize_secret(
    cx: &MethodContext,
    view: &View,
    tenant: &str,
    name: &str,
) -> Result<()> {
    if let Some(caller) = limited(cx, view, tenant)?
        && caller.roles.covers(&app_of_secret(view, tenant, name)?)
    {
        return Ok(());
    }
    let secret = Resource::of_tenant("secret", name, tenant);
    cx.context.ports.access.get()?.authorize(view, &cx.principal, "compute:secrets:write", &secret)
}

fn needs_of(resolved: &Resolved) -> BTreeSet<Need> {
    let mut all = BTreeSet::from_iter(resolved.specs().iter().flat_map(needs));
    all.extend(resolved.members().into_iter().map(|member| Need::Name(member.name)));
    all
}

/// What the app's last successful deploy used.
fn granted(cx: &Context, view: &View, row: &AppRow) -> Result<BTreeSet<Need>> {
    for deploy in row.deploys(view)?.iter().rev() {
        if deploy.cause != Cause::Down && deploy.progress(cx, view)?.state == State::Done {
            let resolved = resolve_deploy(view, row, deploy)?;
            return Ok(resolved.as_ref().map(needs_of).unwrap_or_default());
        }
    }
    Ok(BTreeSet::new())
}

impl Limited<'_> {
    fn refuse_node_access(&self, spec: &WorkloadSpec) -> Result<()> {
        let Some(setting) = node_access(spec) else { return Ok(()) };
        Err(self
            .denial(&format!("use {setting} in {}, which could reach the node", spec.name))
            .hint("remove that setting, or use the role operator"))
    }

    fn refuse_foreign(
        &self,
        cx: &Context,
        tx: &mut Tx,
        row: &AppRow,
        new: &BTreeSet<Need>,
    ) -> Result<()> {
        if new.is_empty() {
            return Ok(());
        }

        let outside = Outside::read(cx, tx, self, row)?;
        for need in new {
            if let Some(what) = outside.objection(need)? {
                return Err(self.denial(&what).hint(
                    "change that, or have an operator run `palisade up` with it once; the app can then keep it",
                ));
            }
        }
        Ok(())
    }

    /// Keeps the names that the app provides or connects to. Otherwise it would reach whatever takes one of them later.
    fn reserve(
        &self,
        cx: &Context,
        tx: &mut Tx,
        row: &mut AppRow,
        wanted: BTreeSet<Need>,
    ) -> Result<()> {
        let prefix = format!("{}-", row.name);
        let mut names = BTreeSet::new();
        for need in wanted {
            if let Need::Name(name) | Need::Service(name) = need
                && name.starts_with(&prefix)
                && row.names().all(|own| *own != name)
            {
                names.insert(name);
            }
        }
        if names.is_empty() {
            return Ok(());
        }

        let before = row.clone();
        let outside = Outside::read(cx, tx, self, &before)?;
        for name in names {
            if outside.is_own_name(&name)? {
                row.reserved.insert(name);
            }
        }
        if row.reserved.len() > RESERVED_MAX {
            let detail = format!("app {} has used more than {RESERVED_MAX} aliases", row.name);
            return Err(Error::new(Code::TooLarge, detail).hint("use those that it had before"));
        }
        Ok(())
    }
}

/// Refuses a deploy that would reach outside the caller's apps. `row` has the volumes that the request names.
pub(crate) fn admit_deploy(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    resolved: &Resolved,
) -> Result<()> {
    let Some(caller) = limited(cx, tx.view(), &row.tenant)? else { return Ok(()) };
    let before = AppRow::read_or_new(tx, &row.tenant, &row.name)?;
    caller.refuse_privileged(tx.view(), &before)?;
    for spec in resolved.specs() {
        caller.refuse_node_access(&spec)?;
    }

    let mut new = &needs_of(resolved) - &granted(&cx.context, tx.view(), &before)?;
    // `down --volumes` deletes a volume that the app has named, even if nothing mounts it.
    for entry in &row.named {
        let mut known = before.named.iter().filter(|known| known.volume == entry.volume);
        if !known.any(|known| known.external == entry.external) {
            new.insert(Need::WritableVolume(entry.volume.clone()));
        }
    }
    caller.refuse_foreign(&cx.context, tx, &before, &new)
}

/// Notes in `row`, which has the deploy's members, what follows from who deploys. Returns a warning.
pub(crate) fn record_deploy(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &mut AppRow,
    resolved: &Resolved,
) -> Result<Option<String>> {
    let tenant = row.tenant.clone();
    let Some(caller) = limited(cx, tx.view(), &tenant)? else {
        if row.is_isolated && resolved.specs().iter().any(|spec| node_access(spec).is_some()) {
            set_isolated(&cx.context, tx, row, false)?;
        }
        return Ok(None);
    };

    let is_changed = !row.is_isolated
        && row.version > 0
        && resolved.specs().iter().any(WorkloadSpec::is_on_network);
    caller.reserve(&cx.context, tx, row, needs_of(resolved))?;
    set_isolated(&cx.context, tx, row, true)?;
    Ok(is_changed.then(|| {
        "from now on the app's containers cannot connect to nodes, except to the ingress, because a credential \
         for this app deploys it"
            .to_owned()
    }))
}

/// As [`admit_deploy`] and [`record_deploy`], for the task of `apps.run`.
pub(crate) fn admit_command(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    spec: &WorkloadSpec,
) -> Result<()> {
    let Some(caller) = limited(cx, tx.view(), &row.tenant)? else { return Ok(()) };
    caller.refuse_privileged(tx.view(), row)?;
    caller.refuse_node_access(spec)?;
    let new = &needs(spec) - &granted(&cx.context, tx.view(), row)?;
    caller.refuse_foreign(&cx.context, tx, row, &new)?;

    let mut after = row.clone();
    caller.reserve(&cx.context, tx, &mut after, new)?;
    set_isolated(&cx.context, tx, &mut after, true)?;
    if after != *row {
        tx.put(&APPS, &after.key(), &after)?;
    }
    Ok(())
}

/// Refuses the mounted files of an app that reaches its node.
pub(crate) fn admit_files(cx: &MethodContext, view: &View, row: &AppRow) -> Result<()> {
    limited(cx, view, &row.tenant)?.map_or(Ok(()), |caller| caller.refuse_privileged(view, row))
}

/// As [`admit_deploy`], for a spec whose image is only pulled.
pub(crate) fn admit_pull(
    cx: &MethodContext,
    tx: &mut Tx,
    app: &str,
    spec: &WorkloadSpec,
) -> Result<()> {
    let Some(caller) = limited(cx, tx.view(), &spec.tenant)? else { return Ok(()) };
    let row = AppRow::read_or_new(tx, &spec.tenant, app)?;
    caller.refuse_privileged(tx.view(), &row)?;
    caller.refuse_node_access(spec)?;

    let mut new = &needs(spec) - &granted(&cx.context, tx.view(), &row)?;
    new.retain(|need| matches!(need, Need::Secret(_) | Need::Priority(_)));
    caller.refuse_foreign(&cx.context, tx, &row, &new)
}

/// Sets [`AppRow::is_isolated`], also for the instances that run already.
fn set_isolated(cx: &Context, tx: &mut Tx, row: &mut AppRow, is_isolated: bool) -> Result<()> {
    let was_isolated = std::mem::replace(&mut row.is_isolated, is_isolated);
    if was_isolated == is_isolated || row.version == 0 {
        return Ok(());
    }

    let selector = Selector::App(&row.name);
    let instances = if_found(known::find(tx.view(), selector, Some(&row.tenant)))?;
    let nodes = BTreeSet::from_iter(instances.into_iter().flatten().map(|instance| instance.node));
    for node in &nodes {
        network::node_changed(cx, tx, node)?;
    }
    Ok(())
}
