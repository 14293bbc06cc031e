//! The methods `jobs.*`.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Resource, Result, Verb, Watched, access::TUNNEL,
    method::Records,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    JobRecord, Jobs, api, attach,
    listing::{self, Filter},
    logs,
    process::waiting::Explainer,
    records::{BY_PARENT, BY_TENANT, JOBS, JobRow},
    responses::{self, StepRecord},
    sweep::copies::Selection,
};

/// Input of `jobs.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListJobs {
    /// Return only this tenant's jobs.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only this job and the jobs that it fanned out.
    #[serde(default)]
    pub job: Option<String>,
    /// Return only jobs that have not ended.
    #[serde(default)]
    pub active: bool,
}

/// Identifies a job.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "JobSelector")]
pub struct OneJob {
    /// The ID.
    pub job: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `jobs.steps`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ListJobSteps")]
pub struct ListSteps {
    /// The ID.
    pub job: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only this step with its copies, or this copy.
    #[serde(default)]
    pub step: Option<String>,
    /// Which copies of the job's `sweeps` to return. Default: `all`.
    #[serde(default)]
    pub copies: Option<Selection>,
}

/// Input of `jobs.cancel`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CancelJob {
    /// The ID.
    pub job: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Also cancel the jobs that it fanned out.
    #[serde(default)]
    pub children: bool,
    /// Also cancel its cleanup steps.
    #[serde(default)]
    pub skip_cleanup: bool,
}

impl Check for ListJobs {}
impl Check for OneJob {}
impl Check for ListSteps {}
impl Check for CancelJob {}

pub(crate) fn all() -> Vec<Method> {
    let on = |value: &Value| {
        let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant("job", text("job"), text("tenant"))
    };
    let read = "compute:jobs:read";
    vec![
        api::LIST_JOBS.listing(read, list)
            .summary("List unfinished and recently finished jobs.")
            .watched(Watched::Records)
            .on(on),
        api::GET_JOB.query(read, get)
            .summary("Get a job.")
            .on(on),
        api::LIST_STEPS.listing(read, steps)
            .summary("List the steps of a job.")
            .watched(Watched::Records)
            .on(on),
        Method::stream("jobs", "logs", "compute:jobs:logs", logs::open)
            .summary("Read or follow the log of a step that runs a task or a build.")
            .rest(Verb::Get, "/jobs/{job}/steps/{step}/logs")
            .on(on),
        Method::query("jobs", "attach", "compute:jobs:logs", attach::target)
            .summary("Open a WebSocket that carries the standard streams of a task that you submitted with `attach`.")
            .rest(Verb::Get, "/jobs/{job}/steps/{step}/attach")
            .media(TUNNEL)
            .on(on),
        api::CANCEL_JOB.mutation("compute:jobs:cancel", cancel)
            .summary("Cancel a job. No more steps start except cleanup steps, and running steps are interrupted where that is safe.")
            .on(on),
    ]
}

pub(crate) fn find(view: &View, id: &String, tenant: Option<&String>) -> Result<Versioned<JobRow>> {
    let found = JOBS.get(view, id)?;
    found.filter(|row| tenant.is_none_or(|tenant| *tenant == row.value.tenant)).ok_or_else(|| {
        Error::not_found("job", id).hint("run `palisade job ls` to list the jobs that are kept")
    })
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    ListJobs { tenant, job, active }: ListJobs,
    after: &str,
) -> Result<Records<'a, JobRecord>> {
    let explainer = Explainer::new(&cx.context, view, job.clone());
    let rows: Box<dyn Iterator<Item = _>> = match (job, &tenant) {
        (Some(id), _) => {
            let mut family = JOBS.by_index(view, BY_PARENT, &id)?;
            family.push((id.clone(), find(view, &id, tenant.as_ref())?));
            family.retain(|(id, _)| id.as_str() > after);
            family.sort_by(|a, b| a.0.cmp(&b.0));
            Box::new(family.into_iter().map(Ok))
        }
        (None, Some(tenant)) => Box::new(JOBS.by_index_behind(view, BY_TENANT, tenant, after)),
        (None, None) => Box::new(JOBS.behind(view, after)),
    };
    let is_wanted = move |row: &JobRow| {
        !(active && row.state.ended) && tenant.as_ref().is_none_or(|tenant| *tenant == row.tenant)
    };
    Ok(Box::new(rows.filter_map(move |found| {
        match found {
            Ok((_, Versioned { value, stamp })) => is_wanted(&value)
                .then(|| explainer.job(with_name(cx, view, &value, stamp.modified_rev)?)),
            Err(corrupt) => Some(Err(corrupt.into())),
        }
    })))
}

fn with_name(cx: &MethodContext, view: &View, row: &JobRow, revision: u64) -> Result<JobRecord> {
    let token_name = cx.token_name(view, &row.created_by, (&row.tenant, "compute:jobs:read"))?;
    Ok(JobRecord { token_name, ..responses::job(view, row, revision)? })
}

fn get(cx: &MethodContext, view: &View, input: OneJob) -> Result<JobRecord> {
    let found = find(view, &input.job, input.tenant.as_ref())?;
    let record = with_name(cx, view, &found.value, found.stamp.modified_rev)?;
    Explainer::new(&cx.context, view, Some(input.job)).job(record)
}

fn steps<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListSteps,
    after: &str,
) -> Result<Records<'a, StepRecord>> {
    let job = find(view, &input.job, input.tenant.as_ref())?.value;
    let first = after.parse::<u32>().map_or(0, |at| at.saturating_add(1));
    let filter = Filter { name: input.step, copies: input.copies.unwrap_or_default(), first };
    listing::steps(&cx.context, view, job.id, filter)
}

fn cancel(cx: &MethodContext, tx: &mut Tx, input: CancelJob) -> Result<JobRecord> {
    let found = find(tx.view(), &input.job, input.tenant.as_ref())?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let (jobs, row, by) = (cx.context.service::<Jobs>()?, found.value, &cx.principal.name);
    let children = if input.children { jobs.open_children(tx.view(), &row.id)? } else { vec![] };
    let mut record = responses::job(tx.view(), &row, found.stamp.modified_rev)?;
    if row.state.ended && children.is_empty() && record.cancelled_by.is_none() {
        let detail = format!("job {} has already ended, so it cannot be cancelled", row.id);
        return Err(Error::new(Code::InvalidState, detail)
            .hint(format!("`palisade job show {}` shows its result", row.id)));
    }
    for id in children.iter().chain([&row.id]) {
        if input.skip_cleanup { jobs.abort(tx, id, by) } else { jobs.cancel(tx, id, by) }?;
    }
    if !row.state.ended {
        record.cancelled_by.get_or_insert_with(|| by.clone());
    }
    Ok(record)
}
