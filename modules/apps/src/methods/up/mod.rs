//! `apps.up`, and the way from a request to a job, which `apps.rollback` shares.

mod before;
mod input;
mod marks;
mod protections;
mod request;
mod unedited;
mod volumes;

use palisade_contract::{
    Code, Context, Error, MethodContext, Open, Result, Warnings, input::decode,
};
use palisade_state::{Tx, View, planted};
use palisade_volumes::snapshots::{announce_conversions, restore_uploads, try_restore_uploads};
use palisade_workloads::{routing, shared};
use serde_json::{Value, json};

pub use self::request::Request;
use self::{
    before::Before,
    input::DeployApp,
    marks::{mark_replaced_secrets, mark_starts, mark_steps},
    volumes::note_volumes,
};
use crate::{
    admit::DeployPlan,
    clones::refresh,
    commit::Ancestry,
    copies, deploy,
    differences::{self, Difference},
    effects,
    order::{DataPhase, Steps},
    preview::credentials,
    project::{
        record::{CURRENT, Record},
        variables,
        vault::{self, Vault},
    },
    pulled,
    records::{AppRow, Cause, DOCUMENTS, DeployRow, Member, numbered, scoped},
    resolve::Resolved,
    responses::{Change, Changed},
    snapshots::{plan::require_room, take},
    steps::images,
    summary,
    take_over::{lookout::Lookout, steps::preparations},
};

pub fn up(cx: &MethodContext, tx: &mut Tx, mut input: DeployApp) -> Result<Changed> {
    let (record_id, data_from) = (input.record.take(), input.data_from.take());
    let ancestry = input.ancestry.take();
    let mut request = input.into_request();
    if let Some(ancestry) = &ancestry {
        check_not_behind(cx, tx, &request, ancestry)?;
    }
    if !cx.dry_run && !request.assumed.is_empty() {
        return Err(Error::new(Code::InvalidInput, "assumeSecrets is only for a dry run")
            .hint("create the secrets, and omit the field"));
    }

    if let Some(id) = record_id {
        let row = AppRow::read_or_new(tx, &request.tenant, &request.app)?;
        let mut record = Record::read(tx, &row, CURRENT)?.with_id(&id)?;
        if !cx.dry_run {
            let mut vault = Vault::new(&cx.context, tx.view(), &row)?;
            vault.require_files(tx, &record)?;
            let edits = vault.files(&record)?.unwrap_or_default().bundle.edits;
            variables::apply_edits(cx, tx.view(), &mut vault, &mut record, &edits)?;
            vault.store(cx, tx, &record.clone().secrets().collect())?;
        }
        request.record = Some(record);
    }

    let key = scoped(&request.tenant, &request.app);
    request.digests.extend(pulled::waiting(tx.view(), &key, &request.document)?);
    match data_from {
        Some(data) => data.deploy(cx, tx, request),
        None => start(cx, tx, request),
    }
}

/// The checkout that made the last deploy is not checked, so it can deploy after an amend or a reset.
fn check_not_behind(
    cx: &MethodContext,
    tx: &mut Tx,
    request: &Request,
    ancestry: &Ancestry,
) -> Result<()> {
    let row = AppRow::read_or_new(tx, &request.tenant, &request.app)?;
    let is_same_checkout =
        row.source.as_ref().zip(request.source.as_ref()).is_some_and(|(theirs, own)| {
            !own.folder_id.is_empty() && own.folder_id == theirs.folder_id
        });
    let last = row.last_deploy(tx.view())?.filter(|_| !is_same_checkout);
    let Some((own, last)) = request.commit.as_ref().zip(last) else { return Ok(()) };

    let by = super::display_name(&cx.context, tx.view(), &last.created_by, &row.tenant)?;
    last.present_commit().map_or(Ok(()), |deployed| own.check_not_behind(ancestry, &deployed, &by))
}

/// Reads a document that the cluster has converted, with the checks of one that a client sends.
pub fn parse(app: &AppRow, mut document: Value) -> Result<Request> {
    document["app"] = json!(app.name);
    document["tenant"] = json!(app.tenant);
    Ok(decode::<DeployApp>(&document)?.into_request())
}

/// Refuses while a deploy or a removal of an app runs.
pub(crate) fn check_idle(cx: &MethodContext, tx: &mut Tx, app: &AppRow) -> Result<()> {
    Before::read(cx, tx, &app.tenant, &app.name)?.check_idle()
}

/// A request, compared with the cluster.
struct Compared {
    record: Record,
    request: Request,
    before: Before,
    resolved: Resolved,
    plan: DeployPlan,
    /// The app has these members and specs already.
    is_unchanged: bool,
    /// Workloads that match their specs are down.
    has_starts: bool,
    /// The response so far.
    changed: Changed,
}

/// Submits the job of a request, unless it is running already or would do nothing.
pub fn start(cx: &MethodContext, tx: &mut Tx, request: Request) -> Result<Changed> {
    let compared = compare(cx, tx, request)?;
    let row = &compared.before.row;
    let has_variables = !compared.record.variables.is_empty()
        || !Record::read(tx, row, CURRENT)?.variables.is_empty();

    let has_work = !compared.is_unchanged
        || compared.has_starts
        || !compared.request.pulls(&compared.resolved).is_empty();
    let mut changed = if has_work && compared.changed.change != Change::Running {
        submit(cx, tx, compared)?
    } else {
        // A document that changes nothing still matches the recorded files.
        if let Some(record) = &compared.request.record
            && compared.changed.change != Change::Running
        {
            record.write(tx, row, row.version)?;
            record.write(tx, row, CURRENT)?;
            vault::collect(&cx.context, tx, row, vault::UNUSED_MS)?;
        }
        if compared.changed.change != Change::Running {
            row.note_origin(tx, compared.request.flags.clone(), compared.request.commit.clone())?;
        }
        compared.before.save_notes(tx, &compared.request.document)?;
        compared.changed
    };

    if has_variables {
        changed
            .members
            .iter_mut()
            .flat_map(|member| &mut member.differences)
            .for_each(Difference::hide_values);
    }
    differences::limit(changed.members.iter_mut().map(|member| &mut member.differences).collect());
    Ok(changed)
}

fn compare(cx: &MethodContext, tx: &mut Tx, mut request: Request) -> Result<Compared> {
    let mut before = Before::read(cx, tx, &request.tenant, &request.app)?;
    let keeps_limits = request.cloned.is_none() || request.cloned == before.row.cloned;
    let network = request.choose_network(cx, tx.view(), &before)?;
    let mut warnings = request.interpret(cx, tx, &mut before.row, network)?;
    warnings.extend(request.settle_snapshots(cx, tx, &mut before)?);
    let sent = request.document.clone();
    warnings.extend(request.merge(cx, tx, &before)?);
    warnings.extend(protections::keep(cx, tx, &before.row, &mut request, network)?);
    warnings.extend(credentials::settle(cx, tx.view(), &mut before.row, &mut request)?);
    let record = request.choose_record(cx, tx, &before.row)?;

    cx.context.ports.tenant_open(tx, &request.tenant)?;
    mark_replaced_secrets(cx, tx, &before.row, &mut request)?;
    warnings.extend(unedited::keep(cx, tx, &before.row, &mut request, network)?);
    let running = if cx.dry_run { None } else { before.running(&request)? };

    let mut resolved = request.resolve(cx, tx, &before.row, network)?;
    let Request { tenant, app, document, .. } = &request;
    resolved.point_into(&sent);
    crate::access::admit_deploy(cx, tx, &before.row, &resolved)?;
    if running.is_none() {
        crate::clones::checks::deploy(&cx.context, tx.view(), &before.row, &request, &resolved)?;
        credentials::check(cx, tx, &before.row, &resolved.specs())?;
    }
    let mut plan = request.plan(tx, &before.row, &mut resolved)?;
    let is_unchanged = before.has_deployed(document, &resolved.members(), network)
        && request.restore.is_none()
        && request.take_over.is_none()
&& keeps_limits
        && request.part.as_ref().is_none_or(|part| part.recreate.is_empty())
        // The history must keep the variables that a rollback leaves.
        && (request.cause == Cause::Up || record.variables == Record::read(tx, &before.row, CURRENT)?.variables)
        && plan.changes().all(|member| member.change == Change::Unchanged);
    let has_starts = mark_starts(cx, tx.view(), tenant, &mut plan)?;

    let changed = Changed {
        name: app.clone(),
        tenant: tenant.clone(),
        version: before.row.version,
        network: network.into(),
        change: Open::Known(if running.is_some() { Change::Running } else { Change::Unchanged }),
        job: running.map(|deploy| deploy.job.clone()),
        approvals: 0,
        members: plan.changes().cloned().collect(),
        warnings: Warnings::harmless(warnings),
        rollback_to: None,
        snapshot: None,
    };
    Ok(Compared { record, request, before, resolved, plan, is_unchanged, has_starts, changed })
}

fn data_phase(
    cx: &Context,
    view: &View,
    request: &Request,
    (resolved, plan): (&Resolved, &DeployPlan),
    taking: Option<take::Taking>,
) -> Result<DataPhase> {
    if let Some(restore) = &request.restore {
        // A service that stays as it is has its image already.
        let is_new = |service: &str| {
            let mut changes = plan.changes().filter(|member| member.service == service);
            changes.any(|member| member.change != Change::Unchanged)
        };
        let proves = restore.backups.is_none() && !planted::named("restore-skips-pull");
        let images = images::steps(resolved, images::PROVE, |service| proves && is_new(service));
        let uploads = restore_uploads(cx, view, &resolved.specs())?;
        return Ok(DataPhase::AfterUploads(uploads, Box::new(DataPhase::Restore(images))));
    }
    if request.take_over.is_some() {
        return Ok(DataPhase::TakeOver(preparations(resolved)));
    }

    let data = taking.map_or(DataPhase::Nothing, DataPhase::Snapshot);
    // The nodes may have lost the images of an earlier deploy, as after a rebuild.
    if let Cause::Rollback(_) = request.cause {
        let uploads = try_restore_uploads(cx, view, &resolved.specs())?;
        return Ok(DataPhase::AfterUploads(uploads, Box::new(data)));
    }
    Ok(data)
}

/// Admits a deploy, and stores it with its job.
fn submit(cx: &MethodContext, tx: &mut Tx, compared: Compared) -> Result<Changed> {
    let Compared { record, request, before, resolved, mut plan, is_unchanged, mut changed, .. } =
        compared;
    let Request { tenant, document, .. } = &request;

    changed.warnings.extend_harmless(crate::lock::check(cx, &before.row)?);
    copies::checks::preview_deploy(&cx.context, tx.view(), &before.row, &resolved)?;
    request.check_take_over(cx, tx, &before, &resolved)?;
    crate::gate::admit_deploy(cx, tx.view(), &before.row, &request)?;

    let pulls = request.pulls(&resolved);
    let only_starts = is_unchanged && pulls.is_empty();
    if !only_starts {
        mark_steps(&mut plan, &before.document, &request);
    }
    plan.rehearse(cx, tx, (tenant, &resolved), &request.assumed)?;
    if let Some(restore) = &request.restore {
        require_room(&cx.context, tx.view(), &before.row, restore, &resolved)?;
    } else if request.cause == Cause::Up && !request.keeps_written {
        crate::harms::check_edits(&cx.context, tx, &before.row, document)?;
    }
    summary::add(cx, tx.view(), &mut plan, &resolved)?;
    changed.members = plan.changes().cloned().collect();
    if is_unchanged && plan.steps.iter().any(|step| step.change == Change::Run) {
        changed.warnings.push_harmless(
            "nothing else has changed, so steps run only if a tag has moved".to_owned(),
        );
    }

    before.cancel_tentative(cx, tx)?;
    let mut row = before.row;
    note_volumes(cx, tx.view(), &row, (&request, &resolved), &mut changed)?;
    changed.members.extend(refresh::planned_volumes(&cx.context, tx.view(), &row, &request)?);
    // The job of a new clone or a take-over creates the volumes, where the data is.
    if request.take_over.is_none() && (row.version > 0 || row.cloned.is_none()) {
        changed.warnings.extend_harmless(shared::reserve(&cx.context, tx, &resolved.specs())?);
    }
    let applied = resolved.workloads.iter().filter(|item| plan.applies(&item.member.service));
    let specs = Vec::from_iter(applied.map(|item| &item.spec.spec));
    changed.warnings.extend_harmless(routing::warnings(&cx.context, tx.view(), &specs)?);
    announce_conversions(&cx.context, tx.view(), &specs)?;

    let lost = effects::lost_by_deploy(&cx.context, tx.view(), &plan, &resolved)?;
    let (approvals, approval) =
        deploy::approval(&cx.context, tx, &row, request.cause, &changed.members, &lost)?;
    let taking = take::before_deploy(tx.view(), &row, (request.cause, &plan), !pulls.is_empty())?;
    let mut data = data_phase(&cx.context, tx.view(), &request, (&resolved, &plan), taking)?;
    let lookout = Lookout::plan(cx, tx.view(), &row, (&request, &resolved), &mut changed.warnings)?;
    if lookout.is_some() {
        data = DataPhase::AfterLookout(Box::new(data));
    }
    let steps = Steps::new(approval).deploy(document, &before.document, &plan, pulls, data);
    reserve_names(&mut row, resolved.members());
    changed.warnings.extend_harmless(crate::access::record_deploy(cx, tx, &mut row, &resolved)?);
    let deploy = DeployRow {
        network: changed.network.known().ok_or_else(|| Error::internal("unknown network"))?,
        is_tentative: is_unchanged,
        flags: request.flags.clone().or(row.flags(&cx.context, tx.view())?),
        lookout,
        ..request.to_row()
    };
    if row.last_good(&cx.context, tx.view())?.is_none() || planted::named("failed-variables-stay") {
        record.write(tx, &row, CURRENT)?;
    }
    let job = deploy::submit(cx, tx, &mut row, deploy, steps)?;
    tx.put(&DOCUMENTS, &numbered(&row.key(), row.version), document)?;
    record.write(tx, &row, row.version)?;

    changed.change = Open::Known(match before.latest {
        Some(_) if only_starts => Change::Started,
        Some(_) => Change::Updated,
        None => Change::Created,
    });
    Ok(Changed { version: row.version, job: (!cx.dry_run).then_some(job), approvals, ..changed })
}

/// `APP-1`: adds the members of a deploy to those that the app has.
fn reserve_names(row: &mut AppRow, mut members: Vec<Member>) {
    row.former.retain(|member| !member.is_among(&members));
    row.members.retain(|member| !member.is_among(&members));
    members.append(&mut row.members);
    row.members = members;
}
