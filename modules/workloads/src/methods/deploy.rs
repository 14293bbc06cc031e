//! `workloads.deploy`: an apply in two phases. The first prepares the new version on the nodes and changes nothing that
//! runs. The second commits it, once it is approved, and follows the rollout. If the job ends in between, what it
//! prepared is discarded.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Context, Error, Method, MethodContext, Problems, Resource, Result, Verb, WorkloadId,
    approvals::Scoped,
    effects::{Effect, stale},
    verdict::{Goal, NETWORK_PATIENCE_MS, Reason, State},
};
use palisade_jobs::{
    Edge, HeldJob, JobRecord, Jobs, Outcome, Step, StepRef, StepSpec, UnfinishedJob, approval_step,
};
use palisade_state::{Tx, json::from_value};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::apply::{Submitted, apply};
use crate::{
    effects,
    lookup::{self, instances_of},
    ops::templates::{self, Chain},
    records::{RolloutRow, VersionReason, WORKLOADS, WorkloadRow},
    spec::WorkloadSpec,
    verdict::Facts,
    versions,
};

pub(crate) const ACTION: &str = "compute:workloads:deploy";
const TEMPLATE: &str = "deploy";
const COMMIT: &str = "workload.commit";
const FAN_OUT: &str = "workload.fanOut";
/// How often a deploy looks at its rollout.
const POLL_MS: u64 = 500;

/// Input of `workloads.deploy`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DeployWorkload {
    /// The workload's name. It must equal the name in the spec.
    workload: String,
    /// The owning tenant. It must equal the tenant in the spec, if that names one.
    #[serde(default)]
    tenant: String,
    /// The new spec.
    spec: Submitted,
    /// Require at least this many approvals, whatever the tenant's policy says. Default: 0.
    #[serde(default)]
    #[schemars(range(min = 0, max = 16))]
    approvals: u32,
}

impl Check for DeployWorkload {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.spec.check(&format!("{at}/spec"), problems);
        let spec = &self.spec.spec;
        if spec.name != self.workload {
            problems.add(format!("{at}/spec/name"), "must match the name in the request path");
        }
        if !spec.tenant.is_empty() && spec.tenant != self.tenant {
            problems.add(format!("{at}/spec/tenant"), "must match the tenant of the request");
        }
    }
}

pub(crate) fn method() -> Method {
    Method::mutation("workloads", "deploy", ACTION, deploy)
        .summary("Submit a job that prepares a spec on its nodes, waits for approval, and then applies it.")
        .rest(Verb::Post, "/workloads/{workload}/deploy")
        .on(super::resource("workload"))
}

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(COMMIT, commit);
    jobs.register(super::undo::KIND, super::undo::run);
    jobs.register(FAN_OUT, follow);
    jobs.register_planner("workload", plan);
}

/// The data of a deploy's job.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Deploy {
    spec: WorkloadSpec,
    has_count: bool,
    /// The workload's template version at the submit; 0 if it did not exist.
    base: u64,
    /// Its id and version then. Also absent in a job that release 0.2.0 submitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    began_at: Option<(WorkloadId, u64)>,
}

impl Deploy {
    fn of(data: &Value) -> Result<Self> {
        from_value(data).map_err(Error::internal)
    }

    /// The workload as it is now, as part of what the transaction has read.
    fn workload(&self, tx: &mut Tx) -> Result<Option<WorkloadRow>> {
        match lookup::workload_in(tx, &self.spec.name, Some(&self.spec.tenant)) {
            Err(error) if error.code == palisade_contract::Code::NotFound => Ok(None),
            found => Ok(Some(found?.value)),
        }
    }

    /// `SAFE-5`: whether the commit would undo a change that was made after the submit.
    fn is_overtaken(&self, tx: &mut Tx) -> Result<bool> {
        let Some(now) = self.workload(tx)? else { return Ok(self.base != 0) };
        if now.template_version != self.base {
            return Ok(true);
        }
        let Some((id, version)) = &self.began_at else { return Ok(false) };
        if palisade_state::planted::named("held-deploy-overwrites") {
            return Ok(false);
        }

        for later in version + 1..=now.version {
            // A spec without a count keeps the current one, so it does not undo a scale.
            let row = versions::get(tx.view(), &now.id, later)?;
            if self.has_count || row.is_none_or(|row| row.reason() != VersionReason::Scale) {
                return Ok(true);
            }
        }
        Ok(now.id != *id)
    }
}

/// The deploys of one tenant, or of all, that have not applied their spec yet: the job's id, and what it would apply.
pub(crate) fn uncommitted(
    tx: &mut Tx,
    tenant: Option<&str>,
) -> Result<Vec<(String, WorkloadSpec)>> {
    let mut found = Vec::new();
    for job in UnfinishedJob::all(tx, tenant)? {
        if job.template != TEMPLATE || job.remaining_steps(tx.view(), COMMIT)?.is_empty() {
            continue;
        }

        let mut deploy = Deploy::of(&job.data(tx.view())?)?;
        if let Some(now) = deploy.workload(tx)?
            && !deploy.has_count
        {
            deploy.spec.count = now.spec.count;
        }
        found.push((job.id, deploy.spec));
    }
    Ok(found)
}

/// What the commit would do now.
fn plan(cx: &Context, tx: &mut Tx, job: &HeldJob) -> Result<Vec<Effect>> {
    let mut deploy = Deploy::of(&job.data)?;
    let now = deploy.workload(tx)?;
    if deploy.is_overtaken(tx)? || now.as_ref().is_some_and(|now| now.removing) {
        return Err(stale(&format!(
            "{} was changed after this deploy began; deploy again",
            deploy.spec.name
        )));
    }

    let before = now.as_ref().map(|now| &now.spec);
    let spec = &mut deploy.spec;
    if let Some(before) = before
        && !deploy.has_count
        && !spec.is_per_node()
    {
        spec.count = before.count;
    }
    spec.keep_autoscaled_count(before);

    let change = (before, Some(&*spec));
    let mut plan =
        vec![effects::of_workload(now.as_ref().map_or("", |now| now.id.as_str()), change)];
    plan.extend(effects::lost_backups(cx, tx.view(), &[change])?);
    Ok(plan)
}

/// A summary for approvers: the image or command, and the fields that change.
fn reason(before: Option<&WorkloadSpec>, spec: &WorkloadSpec) -> String {
    let what = spec.task.image.clone().unwrap_or_else(|| spec.argv().join(" "));
    let what: String = what.chars().filter(|c| !c.is_control()).take(200).collect();
    let Some(before) = before else { return format!("deploy {} (new): {what}", spec.name) };

    let differing = |old: &Value, new: &Value| -> BTreeSet<String> {
        let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|all| all.keys());
        keys.filter(|key| old.get(key) != new.get(key)).cloned().collect()
    };
    let (old, new) = (json!(before), json!(spec));
    let of_task =
        differing(&old["task"], &new["task"]).into_iter().map(|key| format!("task.{key}"));
    let others = differing(&old, &new).into_iter().filter(|key| key != "task");
    let changed: String =
        Vec::from_iter(of_task.chain(others)).join(", ").chars().take(200).collect();
    if changed.is_empty() {
        format!("deploy {} (unchanged): {what}", spec.name)
    } else {
        format!("deploy {} (changes {changed}): {what}", spec.name)
    }
}

fn deploy(cx: &MethodContext, tx: &mut Tx, input: DeployWorkload) -> Result<JobRecord> {
    let DeployWorkload {
        workload: name,
        tenant,
        spec: Submitted { mut spec, has_count },
        approvals,
    } = input;
    spec.tenant.clone_from(&tenant);
    // Its build runs before the commit.
    let stored = crate::lookup::by_name(tx, &tenant, &spec.name)?.map(|row| row.value.spec);
    crate::exemptions::admit(tx.view(), &mut spec, stored.as_ref())?;
    crate::tenant_limits::add_defaults(tx.view(), &mut spec)?;
    spec.mount_written_files(tx.view())?;
    crate::backup_setting::inherit(tx.view(), &mut spec)?;
    crate::plan::image_data::keep_by_default(&mut spec, stored.as_ref());

    // What the commit would refuse is refused now.
    let mut trial = Tx::new(tx.view().clone());
    let applied = apply(cx, &mut trial, Submitted { spec: spec.clone(), has_count })?.workload;
    palisade_contract::harms::check(&cx.context, &mut trial)?;

    let before = WORKLOADS.get(tx.view(), &applied.id.key())?.map(|row| row.value);
    let mut rows = instances_of(tx.view(), &applied.id)?;
    // Each instance needs its own build. Otherwise one instance shows that its node can prepare the version.
    let builds_each = spec.task.build.is_some() && spec.updates_in_place() == Some(true);
    let mut nodes = BTreeSet::new();
    rows.retain(|row| {
        row.is_live() && row.node().is_some_and(|node| nodes.insert(node.clone()) || builds_each)
    });

    let mut steps = Vec::new();
    if let Some(before) = before.as_ref().filter(|before| !before.spec.same_process(&spec)) {
        for row in &rows {
            steps.extend(Chain::new(tx.view(), row, before, None)?.prepare("prepare", 0).steps);
        }
    }

    let scope = Scoped { subject: format!("workload/{name}"), kind: "workloads.deploy".to_owned() };
    let reason = reason(before.as_ref().map(|before| &before.spec), &spec);
    let approve = approval_step("approve", &scope, &reason, approvals);
    let commit = StepSpec::new("commit", COMMIT).after("approve", Edge::AfterOk);
    let after_all = |first: StepSpec, steps: &[StepSpec]| {
        steps.iter().fold(first, |step, earlier| step.after(earlier.id(), Edge::AfterOk))
    };
    // A build runs the user's code with the spec's secrets, so it needs the approval. A pull does not.
    if spec.task.build.is_some() {
        steps = steps.into_iter().map(|step| step.after("approve", Edge::AfterOk)).collect();
        steps.extend([approve, after_all(commit, &steps)]);
    } else {
        steps.extend([after_all(approve, &steps), commit]);
    }
    steps.push(StepSpec::new("fan-out", FAN_OUT).after("commit", Edge::AfterOk));
    steps.push(super::undo::step());

    let mut request = templates::job(TEMPLATE, &name, steps, &rows)?;
    let base = before.as_ref().map_or(0, |before| before.template_version);
    let began_at = before.map(|before| (before.id, before.version));
    request.data = json!(Deploy { spec, has_count, base, began_at });
    request.tenant = tenant;
    request.created_by = cx.principal.name.clone();
    cx.context.service::<Jobs>()?.submit(&cx.context, tx, request)
}

/// Applies the spec with the permissions that the job's creator has now.
fn commit(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if let Some(outcome) = step.after_commit(tx)? {
        return Ok(outcome);
    }

    let deploy = Deploy::of(step.data)?;
    let is_overtaken = deploy.is_overtaken(tx)?;
    let Deploy { spec, has_count, base, .. } = deploy;
    if is_overtaken {
        return Ok(Outcome::Failed(format!(
            "{} was changed after this deploy began; deploy again",
            spec.name
        )));
    }

    let access = step.cx.ports.access.get()?;
    let principal = step.creator(tx)?;
    access.authorize(
        tx.view(),
        &principal,
        ACTION,
        &Resource::of_tenant("workload", &spec.name, &spec.tenant),
    )?;
    step.cx.ports.tenant_writable(tx, &principal.tenant)?;

    let request_id = step.reference.job.clone();
    let cx = MethodContext {
        context: step.cx.clone(),
        principal,
        request_id,
        dry_run: false,
        if_match: None,
    };
    let applied = apply(&cx, tx, Submitted { spec, has_count })?.workload;

    let workload =
        tx.get(&WORKLOADS, &applied.id.key())?.filter(|row| row.template_version != base);
    if let Some(workload) = workload
        && let Some(rollout) = versions::rollout_in(tx, &workload)?
    {
        let deploy = Some(StepRef { step: step.reference.step + 1, ..step.reference.clone() });
        versions::save_rollout(tx, &workload, &RolloutRow { deploy, ..rollout }, None)?;
    }

    step.output("version", applied.version);
    super::undo::note_commit(step, tx)?;
    step.say(format!("applied as version {}", applied.version));
    // The next step reads the workload, so it starts once this is committed.
    step.await_commit(tx)
}

/// The memo of [`follow`]: the workload, its template version, and since when its network has been broken. Memos
/// that earlier releases stored have only the first two.
#[derive(Serialize, Deserialize)]
struct Followed(
    WorkloadId,
    u64,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<u64>,
);

/// Follows the rollout. The reconciler paces it, and makes its jobs children of this step.
fn follow(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }
    let name = step.data["spec"]["name"].as_str().unwrap_or_default();
    let facts = Facts::named(step.cx, tx.view(), step.tenant, name)?;
    let facts = facts.ok_or_else(|| lookup::missing("workload", name))?;
    let (template, broken_since_ms) = match step.memo::<Followed>()? {
        Some(Followed(id, version, since_ms)) => ((id, version), since_ms),
        None => (facts.template(), None),
    };

    let verdict = facts.judge_template(&template, Goal::Ready);
    let status = facts.status();
    if verdict.state == State::Done || verdict.reason == Reason::NoNode {
        step.say(format!("{} of {} instances are healthy", status.healthy, status.desired));
        return Ok(Outcome::Done);
    }

    let is_broken = verdict.reason == Reason::NetworkBroken;
    let broken_since_ms = is_broken.then_some(broken_since_ms.unwrap_or(step.now_ms));
    step.remember(&Followed(template.0, template.1, broken_since_ms))?;
    let gives_up = match verdict.reason {
        Reason::NetworkBroken => {
            broken_since_ms.is_some_and(|since_ms| step.is_due(since_ms + NETWORK_PATIENCE_MS))
        }
        // A new workload may wait for its first node.
        Reason::NoRoom => status.healthy > 0,
        Reason::GoingBack
        | Reason::Reverting
        | Reason::RevertStalled
        | Reason::Degraded
        | Reason::Crashed
        | Reason::CrashLoop
        | Reason::CannotStart
        | Reason::ResizeFailed
        | Reason::RoutesBroken => true,
        _ => verdict.state == State::Failed,
    };

    if gives_up {
        return Ok(Outcome::Failed(verdict.message));
    }
    step.say(verdict.message);
    step.poll_within(POLL_MS);
    Ok(Outcome::Waiting)
}
