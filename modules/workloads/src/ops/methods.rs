//! `instances.start`, `stop`, `restart` and `rebuild`.

use std::collections::{BTreeMap, btree_map::Entry};

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Problems, Result, Verb,
};
use palisade_jobs::{JobRecord, JobRequest, JobState, Jobs, Outcome, Step, StepSpec};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::templates::{self, Chain, FAN_OUT};
use crate::{
    lookup,
    plan::{Cluster, fits, hold, needs_build},
    records::{INSTANCES, InstanceRow, WORKLOADS, WorkloadRow},
    snapshot::Snapshot,
    versions,
};

pub(crate) const ACTION: &str = "compute:instances:operate";
/// The most instances in one operation.
const INSTANCES_MAX: usize = 1000;
/// The most children that one poll submits.
const CHILDREN_MAX: usize = 50;

/// Selects the instances of an operation. Set either `instances` or `workload`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct OperateInstances {
    /// IDs or names of at most 1,000 instances of one tenant.
    #[serde(default)]
    instances: Vec<String>,
    /// All instances of this workload, given by ID or name.
    #[serde(default)]
    workload: Option<String>,
    /// The tenant that the instances must belong to.
    #[serde(default)]
    tenant: Option<String>,
    /// At most this many at a time. Default: all, and 1 for a rebuild.
    #[serde(default)]
    #[schemars(range(min = 1, max = 1000))]
    parallel: Option<usize>,
}

impl Check for OperateInstances {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.instances.is_empty() == self.workload.is_none() {
            problems.add(at, "must have exactly one of instances and workload");
        }
        if self.instances.len() > INSTANCES_MAX {
            problems.add(
                format!("{at}/instances"),
                format!("must have at most {INSTANCES_MAX} entries"),
            );
        }
    }
}

pub(crate) fn all() -> Vec<Method> {
    let method = |name: &'static str, summary| {
        Method::mutation(
            "instances",
            name,
            ACTION,
            move |cx: &MethodContext, tx: &mut Tx, input: OperateInstances| {
                operate(cx, tx, name, &input)
            },
        )
        .summary(summary)
        .rest(Verb::Post, &format!("/instance-operations/{name}"))
        .on(lookup::resource("instance"))
    };
    vec![
        method("start", "Submit a job that starts stopped instances, on the latest version."),
        method("stop", "Submit a job that stops instances. They keep their allocations."),
        method("restart", "Submit a job that stops instances and starts them again."),
        method(
            "rebuild",
            "Submit a job that prepares the latest version and switches instances to it in place.",
        ),
    ]
}

fn refused(detail: String, hint: &str) -> Error {
    Error::new(Code::InvalidState, detail).hint(hint)
}

fn selected(view: &View, input: &OperateInstances) -> Result<Vec<InstanceRow>> {
    let (tenant, mut rows) = (input.tenant.as_ref(), Vec::new());
    if let Some(name) = &input.workload {
        rows = lookup::instances_of(view, &lookup::workload(view, name, tenant)?.value.id)?;
        rows.retain(|row| row.is_live() && !row.has_finished());
        if rows.is_empty() || rows.len() > INSTANCES_MAX {
            let detail = format!(
                "{name} has {} instances, but an operation takes 1 to {INSTANCES_MAX}",
                rows.len()
            );
            return Err(refused(
                detail,
                "name the instances, or use the `palisade workload` commands",
            ));
        }
    }

    for name in &input.instances {
        let row = lookup::instance(view, name, tenant)?.value;
        if !row.is_live() || row.has_finished() {
            let detail = format!("{} has finished or is being removed", row.name);
            return Err(refused(
                detail,
                "`palisade workload restart` runs finished instances again",
            ));
        }
        if rows.first().is_some_and(|first| first.tenant != row.tenant) {
            return Err(Error::new(
                Code::InvalidInput,
                "the instances belong to different tenants",
            )
            .hint("submit one operation for each tenant"));
        }
        if rows.iter().all(|other| other.id != row.id) {
            rows.push(row);
        }
    }
    Ok(rows)
}

fn workload_of(view: &View, row: &InstanceRow) -> Result<WorkloadRow> {
    let found = WORKLOADS.get(view, &row.workload.key())?.map(|found| found.value);
    found.ok_or_else(|| Error::not_found("workload", &row.workload_name))
}

fn operate(
    cx: &MethodContext,
    tx: &mut Tx,
    template: &'static str,
    input: &OperateInstances,
) -> Result<JobRecord> {
    let (context, view) = (&cx.context, tx.view().clone());
    let rows = selected(&view, input)?;
    let subject = match (&input.workload, rows.as_slice()) {
        (None, [only]) => only.name.clone(),
        (Some(_), [first, ..]) => first.workload_name.clone(),
        _ => format!("{} instances", rows.len()),
    };

    let mut request = match rows.as_slice() {
        [only] if template == "rebuild" => rebuild(context, &view, only)?,
        _ if template == "rebuild" => {
            for row in &rows {
                rebuild(context, &view, row)?;
            }
            let ids: Vec<_> = rows.iter().map(|row| &row.id).collect();
            let fan_out =
                StepSpec::new("fan-out", FAN_OUT).input(json!([ids, input.parallel.unwrap_or(1)]));
            templates::job("rebuild-many", &subject, vec![fan_out], &rows)?
        }
        _ => templates::job(
            template,
            &subject,
            power(context, &view, template, &rows, input.parallel)?,
            &rows,
        )?,
    };

    request.created_by.clone_from(&cx.principal.name);
    context.service::<Jobs>()?.submit(context, tx, request)
}

/// A subgraph for each instance. With `parallel`, each waits for the success of the one so many places before it.
fn power(
    cx: &Context,
    view: &View,
    template: &str,
    rows: &[InstanceRow],
    parallel: Option<usize>,
) -> Result<Vec<StepSpec>> {
    let (mut steps, mut workloads) = (Vec::new(), BTreeMap::new());
    for (position, row) in rows.iter().enumerate() {
        let workload = match workloads.entry(&row.workload) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(workload_of(view, row)?),
        };
        if template != "stop" && !workload.is_up() {
            let hint = format!("start it with `palisade workload start {}`", row.workload_name);
            return Err(refused(format!("workload {} is stopped", row.workload_name), &hint));
        }

        let before = parallel.and_then(|parallel| position.checked_sub(parallel));
        let chain = Chain::new(
            view,
            row,
            workload,
            before.map(|at| format!("{}.reconcile", rows[at].name)),
        )?;
        let chain = match template {
            "stop" => chain.stop(),
            "restart" if !row.is_off => chain.restart(),
            _ => match version_to_start(cx, view, row, workload)? {
                Some(version) => chain.want("up").rebuild(version),
                None => chain.want("up").start(),
            },
        };
        steps.extend(chain.steps);
    }
    Ok(steps)
}

/// The version to rebuild a stopped instance on before it starts, if it is stale or has no build. While a rollout is on
/// hold, that is the last good version.
fn version_to_start(
    cx: &Context,
    view: &View,
    row: &InstanceRow,
    workload: &WorkloadRow,
) -> Result<Option<u64>> {
    let cluster = &Snapshot::new(cx, view);
    let open = versions::rollout(view, workload)?.filter(|rollout| !rollout.complete);
    let held = open.filter(|rollout| hold::is_held(workload, rollout));
    let wanted = held.map_or(Some(workload.version), |rollout| rollout.fallback);
    if let Some(version) =
        wanted.filter(|version| row.is_off && !workload.is_current(row) && *version > row.version)
        && let Some(spec) = cluster.version(workload, version)?
        && fits(cluster, (workload, row), &spec)?
    {
        return Ok(Some(version));
    }
    Ok((row.place.is_some() && needs_build(cluster, row, workload)?).then_some(row.version))
}

fn rebuild(cx: &Context, view: &View, row: &InstanceRow) -> Result<JobRequest> {
    let workload = workload_of(view, row)?;
    if !fits(&Snapshot::new(cx, view), (&workload, row), &workload.spec)? {
        let detail = format!(
            "{} cannot be rebuilt in place on {}",
            row.name,
            workload.label(workload.version)
        );
        return Err(refused(
            detail,
            "it needs a node, and the same resources, ports, volumes and placement as that version",
        ));
    }
    Chain::new(view, row, &workload, None)?.rebuild(workload.version).job("rebuild")
}

#[derive(Default, Serialize, Deserialize)]
struct Fanned {
    submitted: usize,
    open: Vec<String>,
    failure: Option<String>,
}

/// Rebuilds instances as child jobs, a few at a time. It submits no more after a failure or a cancel.
pub(super) fn fan_out(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let (ids, parallel): (Vec<String>, usize) = step.input()?;
    let mut memo = step.memo::<Fanned>()?.unwrap_or_default();
    let view = tx.view().clone();
    for id in std::mem::take(&mut memo.open) {
        match step.jobs.get(&view, &id)? {
            Some(child) if child.is_finished() && child.state != JobState::Done => {
                let why = if child.error.is_empty() {
                    format!("job {id} was cancelled")
                } else {
                    child.error
                };
                memo.failure.get_or_insert(why);
            }
            Some(child) if child.is_finished() => {}
            _ => memo.open.push(id),
        }
    }
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }

    let mut room = CHILDREN_MAX;
    while memo.failure.is_none() && memo.open.len() < parallel {
        let Some(id) = ids.get(memo.submitted) else { break };
        if room == 0 {
            step.jobs.wake(tx, &step.reference)?;
            break;
        }
        memo.submitted += 1;
        room -= 1;

        // An instance that is gone needs no rebuild.
        let row = INSTANCES.get(&view, id)?.map(|row| row.value).filter(|row| row.is_live());
        match row.map(|row| rebuild(step.cx, &view, &row)) {
            Some(Ok(child)) => memo.open.push(step.fan_out(tx, child)?.id),
            Some(Err(error)) => memo.failure = Some(error.detail),
            None => {}
        }
    }

    step.remember(&memo)?;
    step.say(format!("{} of {} instances done", memo.submitted - memo.open.len(), ids.len()));
    Ok(match memo.failure {
        _ if !memo.open.is_empty() => Outcome::Waiting,
        Some(why) => Outcome::Failed(why),
        None if memo.submitted < ids.len() => Outcome::Waiting,
        None => Outcome::Done,
    })
}
