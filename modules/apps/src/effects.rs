//! The plans of an app's jobs, as approvers see them (`QUO-7`).

use palisade_contract::{Context, Error, Result, effects::Effect};
use palisade_jobs::{HeldJob, images_note};
use palisade_state::{Tx, View, json::from_value};
use palisade_workloads::{
    apps::Current,
    effects::{self, Transition},
    spec::WorkloadSpec,
};
use serde_json::json;

use crate::{
    admit::{DeployPlan, claim_schedule, removals},
    data::reason_to_keep,
    records::{AppRow, Cause, Kind},
    resolve::Resolved,
    responses::MemberChange,
    steps::{
        self, JobData, Running,
        command::{self, Command},
    },
};

/// A member that leaves, and its workload.
type Removal = (MemberChange, Option<Current>);

/// What a job would do now. Health and progress are left out, so that they do not make a plan stale.
pub(crate) fn plan(cx: &Context, tx: &mut Tx, job: &HeldJob) -> Result<Vec<Effect>> {
    if job.template == command::TEMPLATE {
        let Command { member, spec, digest, terminal, .. } =
            from_value::<Command>(&job.data).map_err(Error::internal)?;
        let effect = run(&member.name, &spec, Some(&digest));
        return Ok(vec![effect.setting(&json!({ "terminal": terminal }))]);
    }

    let running = Running::of_job(tx, &job.tenant, &job.id, &job.data)?;
    if running.deploy.cause != Cause::Down {
        return deploy(cx, tx, &running, job);
    }

    let removed = removals(tx, &running.app, &[])?;
    let mut plan = Vec::from_iter(removed.iter().filter_map(removal));
    plan.extend(lost_by_removal(cx, tx.view(), &removed)?);
    if running.deploy.removes_volumes {
        let listed = JobData::of(&job.data)?.volumes.unwrap_or_default();
        plan.extend(volumes(cx, tx.view(), &running.app, &listed)?);
    }
    Ok(plan)
}

fn deploy(cx: &Context, tx: &mut Tx, running: &Running, job: &HeldJob) -> Result<Vec<Effect>> {
    let Running { app, deploy } = running;
    let document = running.document(tx)?;
    let mut resolved = running.resolver(&document).all()?;
    let changes = DeployPlan::new(tx, app, &mut resolved, &deploy.digests, &deploy.scope)?;

    let mut plan = Vec::from_iter(changes.removed.iter().filter_map(removal));
    for (planned, item) in changes.workloads.iter().zip(&resolved.workloads) {
        let (now, spec) = (planned.current.as_ref(), &item.spec.spec);
        if deploy.scope.touches(&item.member.service)
            && now.is_none_or(|now| !crate::admit::is_same(&now.spec, spec))
        {
            let change = (now.map(|now| &now.spec), Some(spec));
            plan.push(effects::of_workload(now.map_or("", |now| now.id.as_str()), change));
        }
    }
    plan.extend(lost_by_deploy(cx, tx.view(), &changes, &resolved)?);
    if let Some(own) = &deploy.take_over {
        let effect = Effect::new("stop", format!("compose-project/{}", own.choice.project));
        plan.push(effect.setting(&json!(own.choice)));
    }
    if let Some(restore) = &deploy.restore {
        let source = json!({ "snapshot": restore.snapshot, "takenAt": palisade_contract::time::rfc3339(restore.at_ms) });
        for name in restore.backups.iter().flat_map(|backups| backups.names()) {
            let effect = Effect::new("restore", format!("volume/{name}"));
            plan.push(effect.setting(&json!({ "backup": "the newest" })));
        }
        for volume in &restore.volumes {
            plan.push(Effect::new("restore", format!("volume/{}", volume.name)).setting(&source));
        }
    }

    for (item, entry) in resolved.steps.iter().zip(&document.steps) {
        let service = &item.member.service;
        if !deploy.is_tentative
            && job.steps.iter().any(|step| step.kind == steps::ONE_OFF && step.id == *service)
        {
            let limits = json!({ "retries": entry.retries.unwrap_or(0), "timeout": entry.timeout });
            plan.push(
                run(&item.member.name, &item.spec, deploy.digests.get(service)).setting(&limits),
            );
        }
    }

    for item in &resolved.schedules {
        let now = claim_schedule(tx, &app.tenant, &app.name, &item.member.name)?;
        if deploy.scope.touches(&item.member.service) && now.as_ref() != Some(&item.spec) {
            let action = if now.is_some() { "update" } else { "create" };
            let effect = Effect::new(action, format!("schedule/{}", item.member.name));
            let spec = json!(item.spec);
            plan.push(effect.changing(&json!(now), &spec).noting(images_note(&spec, "")));
        }
    }
    Ok(plan)
}

fn run(name: &str, spec: &WorkloadSpec, digest: Option<&String>) -> Effect {
    let mut values = json!(spec);
    values["imageDigest"] = json!(digest.filter(|digest| !digest.is_empty()));
    let note = images_note(&values, digest.map_or("", String::as_str));
    Effect::new("run", format!("task/{name}")).setting(&values).noting(note)
}

fn removal((member, workload): &Removal) -> Option<Effect> {
    if member.kind == Kind::Schedule {
        return Some(Effect::new("remove", format!("schedule/{}", member.name)));
    }
    let now = workload.as_ref().filter(|workload| !workload.is_removing)?;
    let id = format!("{}, version {}", now.id, now.template_version);
    Some(effects::of_workload(&id, (Some(&now.spec), None)))
}

/// The volumes that the job may delete, and any others that the same request would delete now.
fn volumes(cx: &Context, view: &View, app: &AppRow, listed: &[String]) -> Result<Vec<Effect>> {
    let mut plan = Vec::new();
    for volume in app.volumes(cx, view)? {
        if listed.contains(&volume.id) || reason_to_keep(view, app, &volume.name)?.is_none() {
            plan.push(effects::of_volume(&volume.name, &volume.id, false));
        }
    }
    Ok(plan)
}

fn leaving(removed: &[Removal]) -> Vec<Transition<'_>> {
    let workloads = removed
        .iter()
        .filter_map(|(_, workload)| workload.as_ref().filter(|workload| !workload.is_removing));
    workloads.map(|workload| (Some(&workload.spec), None)).collect()
}

/// The shared volumes that would keep fewer backups without these members.
pub(crate) fn lost_by_removal(
    cx: &Context,
    view: &View,
    removed: &[Removal],
) -> Result<Vec<Effect>> {
    effects::lost_backups(cx, view, &leaving(removed))
}

/// The volumes that would keep fewer backups after a deploy.
pub(crate) fn lost_by_deploy(
    cx: &Context,
    view: &View,
    plan: &DeployPlan,
    resolved: &Resolved,
) -> Result<Vec<Effect>> {
    let mut changes = leaving(&plan.removed);
    for (planned, item) in plan.workloads.iter().zip(&resolved.workloads) {
        changes.push((planned.current.as_ref().map(|now| &now.spec), Some(&item.spec.spec)));
    }
    effects::lost_backups(cx, view, &changes)
}
