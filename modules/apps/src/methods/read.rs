//! `apps.list`, `apps.get`, `apps.document` and `apps.defaults`.

use palisade_contract::{
    Check, Code, Context, Error, MethodContext, Open, Result, method::Records, release,
    time::rfc3339,
};
use palisade_jobs::Jobs;
use palisade_state::{Tx, Versioned, View};
use palisade_workloads::{
    Phase,
    apps::{self, Observed},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    document::{Document, Network},
    journal::{Fate, Journal},
    records::{APPS, AppRow, Cause, DeployRow, Kind, Lock, Member, Preview, State, scoped},
    responses::{
        AppRecord, AppState, DeployRecord, LockRecord, MemberRecord, PreviewRecord, Restored, Url,
    },
};

const INSTANCES_MAX: usize = 1000;

/// Input of `apps.list` and `apps.defaults`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListApps {
    /// Return only this tenant's apps.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Identifies an app.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AppSelector {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
}

/// Input of `apps.document` and `apps.project`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetAppDocument {
    /// The app's name.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// The deploy. Default: the newest that has a document; for a project, the last that succeeded.
    #[serde(default)]
    pub version: Option<u64>,
}

/// The settings that a new app would have.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct AppDefaults {
    /// Where its containers would be.
    pub network: Open<Network>,
    /// Whether `apps.up` takes `source`, `volumes`, `together` and `switchVolumes`. Always true.
    #[serde(rename = "takesSource")]
    pub takes_source: bool,
    /// Whether `apps.up` takes `part`, `commit` and `expires`. Always true.
    #[serde(rename = "takesPart")]
    pub takes_part: bool,
    /// Whether `maxRestarts` works on every ready node. Always true.
    #[serde(rename = "limitsRestarts")]
    pub limits_restarts: bool,
    /// Whether the cluster converts and keeps Compose projects. It does once it has its encryption key.
    #[serde(rename = "takesProject")]
    pub takes_project: bool,
    /// Whether only the encryption key is missing for that, as it is in a cluster's first seconds.
    #[serde(rename = "awaitsKey")]
    pub awaits_key: bool,
    /// Names this cluster and the tenant in the history of a checkout. Always present.
    #[serde(rename = "checkoutScope", default, skip_serializing_if = "Option::is_none")]
    pub checkout_scope: Option<String>,
    /// Whether `apps.up` takes `ancestry`, and `apps.recordFiles` takes `files`. They do once all replicas run 0.9.0.
    #[serde(rename = "takesAncestry", default)]
    pub takes_ancestry: bool,
}

/// A tenant may not read the cluster network, but its Compose files are converted differently for it.
pub(crate) fn defaults(cx: &MethodContext, view: &View, input: ListApps) -> Result<AppDefaults> {
    let cluster = view.formation().map_or("", |formation| &formation.lineage);
    let scope = format!("{cluster}/{}", input.tenant.unwrap_or_default());
    let is_enabled = palisade_workloads::network::is_enabled(&cx.context, view)?;
    let can_encrypt = crate::project::vault::Vault::can_encrypt(&cx.context, view);
    Ok(AppDefaults {
        network: Open::Known(if is_enabled { Network::Cluster } else { Network::Node }),
        // The CLI of 0.8.0 cannot read a response without these three.
        takes_source: true,
        takes_part: true,
        limits_restarts: true,
        takes_project: can_encrypt == Some(true),
        awaits_key: can_encrypt == Some(false),
        checkout_scope: Some(scope),
        takes_ancestry: release::cluster_runs(view, release::Gate::V0_9),
    })
}

impl Check for ListApps {}
impl Check for AppSelector {}
impl Check for GetAppDocument {}

pub(crate) fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    ListApps { tenant }: ListApps,
    after: &str,
) -> Result<Records<'a, AppRecord>> {
    Ok(Box::new(APPS.behind(view, after).filter_map(move |found| match found {
        Ok((_, row)) if tenant.as_ref().is_some_and(|tenant| *tenant != row.value.tenant) => None,
        Ok((_, row)) => Some(summary(&cx.context, view, &row).map(|(record, _)| record)),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

pub(crate) fn get(cx: &MethodContext, view: &View, input: AppSelector) -> Result<AppRecord> {
    let found = super::found(APPS.get(view, &scoped(&input.tenant, &input.app))?, &input.app)?;
    let (cx, row) = (&cx.context, &found.value);
    let (mut record, workloads) = summary(cx, view, &found)?;

    let mut instances = Vec::new();
    for workload in &workloads {
        instances.extend(apps::instances(cx, view, &workload.id, INSTANCES_MAX - instances.len())?);
    }

    let deploys = row.deploys(view)?;
    let member = |member| member_record(cx, view, row, &deploys, &workloads, member);
    record.members = Some(row.members.iter().map(member).collect::<Result<_>>()?);
    let history = deploys.iter().rev().map(|deploy| -> Result<DeployRecord> {
        let token_name = token_name(cx, view, &deploy.created_by, &row.tenant)?;
        Ok(DeployRecord { token_name, ..deploy_record(cx, view, deploy)? })
    });
    record.history = Some(history.collect::<Result<_>>()?);
    record.flags = row.flags(cx, view)?;
    record.commit = row.last_deploy(view)?.and_then(DeployRow::present_commit);
    record.instances = Some(apps::with_origins(view, instances)?);
    record.volumes = Some(apps::with_snapshots(cx, view, row.volumes(cx, view)?)?);
    record.deploy.steps = Some(cx.service::<Jobs>()?.steps(view, &record.deploy.job)?);
    Ok(record)
}

pub(crate) fn document(_: &MethodContext, view: &View, input: GetAppDocument) -> Result<Document> {
    let GetAppDocument { app, tenant, version } = input;
    let row = super::found(APPS.get(view, &scoped(&tenant, &app))?, &app)?.value;
    let newest = row.deploys(view)?.into_iter().rfind(|deploy| deploy.cause != Cause::Down);
    let version = version.or(newest.map(|deploy| deploy.version)).unwrap_or(row.version);
    row.document(view, version)?.ok_or_else(|| {
        Error::new(Code::NotFound, format!("app {app} has no document of version {version}"))
            .hint(format!("`palisade app show {app}` lists the deploys that are kept"))
    })
}

fn deploy_record(cx: &Context, view: &View, deploy: &DeployRow) -> Result<DeployRecord> {
    let progress = deploy.progress(cx, view)?;
    Ok(DeployRecord {
        version: deploy.version,
        cause: deploy.title(),
        untouched: deploy.scope.untouched.iter().cloned().collect(),
        job: deploy.job.clone(),
        state: progress.state.into(),
        message: progress.message,
        created_by: deploy.created_by.clone(),
        token_name: None,
        commit: deploy.commit.clone(),
        sent_files: deploy.sent_files.clone(),
        created_at: rfc3339(deploy.created_at_ms),
        finished_at: progress.finished_at,
        steps: None,
    })
}

/// A principal, with the name of its token if it is one.
pub(crate) fn display_name(
    cx: &Context,
    view: &View,
    principal: &str,
    tenant: &str,
) -> Result<String> {
    Ok(match token_name(cx, view, principal, tenant)? {
        Some(name) => format!("{name} ({principal})"),
        None => principal.to_owned(),
    })
}

fn token_name(cx: &Context, view: &View, principal: &str, tenant: &str) -> Result<Option<String>> {
    let Some(access) = cx.ports.access.filled() else { return Ok(None) };
    access.token_name(view, principal, tenant)
}

fn lock_record(lock: &Lock) -> LockRecord {
    LockRecord {
        message: lock.message.clone(),
        locked_by: lock.by.clone(),
        locked_at: rfc3339(lock.at_ms),
    }
}

fn preview_record(preview: &Preview) -> PreviewRecord {
    PreviewRecord {
        lifetime: palisade_values::duration::exact(preview.lifetime_ms),
        expires_at: rfc3339(preview.expires_at_ms),
    }
}

/// An app as lists show it, and those of its workloads that exist.
pub(super) fn summary(
    cx: &Context,
    view: &View,
    found: &Versioned<AppRow>,
) -> Result<(AppRecord, Vec<Observed>)> {
    let row = &found.value;
    let mut workloads = Vec::new();
    let mut urls = Vec::new();
    let mut problem = None;
    for Member { service, name, .. } in
        row.members.iter().filter(|member| member.kind == Kind::Workload)
    {
        let is_own = |workload: &Observed| {
            workload.spec.app.as_ref().is_some_and(|own| own.name == row.name)
        };
        let Some(workload) = apps::observe(cx, view, &row.tenant, name)?.filter(is_own) else {
            problem.get_or_insert(format!(
                "workload {name} is missing; `palisade up` creates it again"
            ));
            continue;
        };
        if !matches!(workload.status.phase.known(), Some(Phase::Running | Phase::Stopped)) {
            problem.get_or_insert(format!("{service}: {}", workload.status.message));
        }
        urls.extend(workload.routes.iter().map(|route| Url {
            service: service.clone(),
            url: route.url.clone(),
            problem: route.problem.clone(),
            awaits_certificate: route.awaits_certificate,
        }));
        workloads.push(workload);
    }

    let latest = row.latest(view)?;
    let deploy = deploy_record(cx, view, &latest)?;
    let (state, message) = match (deploy.state.known(), latest.cause, problem) {
        (Some(State::Running), Cause::Down, _) => (AppState::Removing, deploy.message.clone()),
        (Some(State::Running), ..) => (AppState::Deploying, deploy.message.clone()),
        (Some(State::Done), Cause::Down, _) => (AppState::Down, "its volumes are kept".to_owned()),
        (Some(State::Done), _, Some(problem)) => (AppState::Degraded, problem),
        (Some(State::Done), _, None) => (AppState::Running, String::new()),
        _ => (AppState::Failed, deploy.message.clone()),
    };
    let is_cancelled = deploy.state == State::Cancelled;
    let restored = if is_cancelled { restored(cx, view, row, &workloads)? } else { None };

    let mut record = AppRecord {
        id: row.key(),
        name: row.name.clone(),
        tenant: row.tenant.clone(),
        version: row.version,
        network: latest.network.into(),
        source: row.source.clone(),
        flags: None,
        commit: None,
        lock: row.lock.as_ref().map(lock_record),
        preview: row.preview.as_ref().map(preview_record),
        clone: row.cloned.as_ref().map(Into::into),
        copy_of: row.original.as_ref().map(|original| original.name.clone()),
        state: state.into(),
        condition: None,
        restored,
        message,
        healthy: workloads.iter().map(|workload| workload.status.healthy).sum(),
        desired: workloads.iter().map(|workload| workload.status.desired).sum(),
        urls,
        deploy,
        members: None,
        instances: None,
        volumes: None,
        history: None,
        created_at: rfc3339(row.created_at_ms),
        updated_at: rfc3339(row.updated_at_ms),
        revision: found.stamp.modified_rev,
    };
    record.condition = Some(crate::condition::of(&record, &workloads));
    Ok((record, workloads))
}

/// The last deploy that succeeded, if the later ones have left no change.
fn restored(
    cx: &Context,
    view: &View,
    row: &AppRow,
    workloads: &[Observed],
) -> Result<Option<Restored>> {
    let is_undone = |journal: &Journal| {
        !journal.has_set_schedules
            && journal.schedules_problem.is_empty()
            && journal.workloads.iter().all(|entry| entry.fate == Fate::Undone)
    };
    let deploys = row.deploys(view)?;
    let last = deploys.iter().rfind(|deploy| !deploy.journal.as_ref().is_some_and(is_undone));
    let Some(last) = last.filter(|last| last.cause != Cause::Down) else { return Ok(None) };
    if last.progress(cx, view)?.state != State::Done {
        return Ok(None);
    }

    let wanted = row.document(view, last.version)?.unwrap_or_default().workloads.len();
    let is_well = workloads.len() >= wanted
        && workloads.iter().all(|workload| {
            matches!(workload.status.phase.known(), Some(Phase::Running | Phase::Stopped))
        });
    let state = if is_well { AppState::Running } else { AppState::Degraded };
    Ok(Some(Restored { version: last.version, state: state.into() }))
}

/// An enum value as the API writes it.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

fn member_record(
    cx: &Context,
    view: &View,
    row: &AppRow,
    deploys: &[DeployRow],
    workloads: &[Observed],
    member: &Member,
) -> Result<MemberRecord> {
    let Member { kind, service, name, image } = member.clone();
    let (state, message) = ("missing".to_owned(), String::new());
    let mut record = MemberRecord {
        kind: kind.into(),
        service,
        name,
        image,
        state,
        condition: None,
        healthy: 0,
        desired: 0,
        message,
        job: None,
        has_image_data: false,
    };

    match kind {
        Kind::Step => {
            let ran = deploys
                .iter()
                .rev()
                .find_map(|deploy| Some((deploy, *deploy.steps.get(&member.service)?)));
            record.job = ran.map(|(deploy, _)| deploy.job.clone());
            record.state = match ran {
                // An error ends a step before it can record that.
                Some((deploy, State::Running)) => word(deploy.progress(cx, view)?.state),
                Some((_, state)) => word(state),
                None => "pending".to_owned(),
            };
        }
        Kind::Schedule => {
            let found = palisade_batch::apps::schedule(
                &mut Tx::new(view.clone()),
                &row.tenant,
                &member.name,
            )?;
            if found.is_some_and(|schedule| schedule.app() == Some(&row.name)) {
                "scheduled".clone_into(&mut record.state);
            }
        }
        Kind::Workload | Kind::Volume => {
            if let Some(Observed { spec, status, has_image_data, .. }) =
                workloads.iter().find(|workload| workload.spec.name == member.name)
            {
                record.has_image_data = *has_image_data;
                record.image = spec.task.image.clone();
                record.message = status.message.clone();
                record.state = word(status.phase);
                record.condition = status.condition;
                record.healthy = status.healthy;
                record.desired = status.desired;
            }
        }
    }
    Ok(record)
}
