//! The methods `fleet.*`. Operations belong to the cluster, whichever tenants own their nodes.

use palisade_contract::{
    Check, Error, Method, MethodContext, Resource, Result, Verb, input::Nothing, method::Records,
};
use palisade_jobs::{JobRecord, Jobs};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    NodeResult, NodeResultStatus, OperationRecord, api, reboot,
    records::{self, MEMBERS, OPERATIONS, OperationRow, RESULTS},
    responses::{self, GroupRecord},
    run,
};

/// The id of the group of nodes that never started. It sorts after every hash.
const NOT_STARTED: &str = "not-started";

/// Only who may run commands on nodes may read their output, which can show anything that root can read.
const RUN: &str = "compute:fleet:run";

/// Identifies a fleet operation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "FleetOperationSelector")]
pub struct OneOperation {
    /// The ID.
    pub operation: String,
}

impl Check for OneOperation {}

pub(crate) fn all() -> Vec<Method> {
    let on =
        |input: &Value| Resource::cluster("fleet", input["operation"].as_str().unwrap_or_default());
    let read = "compute:fleet:read";
    vec![
        Method::mutation("fleet", "run", RUN, run::submit)
            .summary("Start a job that runs a command on many nodes.")
            .rest(Verb::Post, "/fleet/run")
            .on(on),
        Method::mutation("fleet", "reboot", "compute:fleet:reboot", reboot::submit)
            .summary("Start a job that drains and reboots many nodes.")
            .rest(Verb::Post, "/fleet/reboot")
            .on(on),
        api::LIST_OPERATIONS.listing(read, list)
            .summary("List unfinished and recent commands, reboots and agent upgrades.")
            .on(on),
        api::GET_OPERATION.query(read, get)
            .summary("Get a fleet operation.")
            .on(on),
        api::LIST_RESULTS.listing(read, results)
            .summary("List the results of a fleet operation, with the nodes that have each. Output needs `compute:fleet:run`.")
            .on(on),
    ]
}

fn find(cx: &MethodContext, view: &View, id: &String) -> Result<(JobRecord, OperationRow)> {
    let job = cx.context.service::<Jobs>()?.get(view, id)?;
    job.zip(OPERATIONS.get(view, id)?.map(|row| row.value)).ok_or_else(|| {
        Error::not_found("fleet operation", id)
            .hint("run `palisade fleet ls` to list those that are kept")
    })
}

fn get(cx: &MethodContext, view: &View, input: OneOperation) -> Result<OperationRecord> {
    find(cx, view, &input.operation).map(|(job, row)| responses::operation(job, row))
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, OperationRecord>> {
    let jobs = cx.context.service::<Jobs>()?;
    let records = OPERATIONS.behind(view, after).map(move |found| {
        let (id, row) = found?;
        Ok(jobs.get(view, &id)?.map(|job| responses::operation(job, row.value)))
    });
    Ok(Box::new(records.filter_map(Result::transpose)))
}

fn results<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: OneOperation,
    after: &str,
) -> Result<Records<'a, GroupRecord>> {
    let (job, row) = find(cx, view, &input.operation)?;
    let prefix = format!("{}/", job.id);
    let (access, on) = (cx.context.ports.access.get()?, Resource::cluster("fleet", &job.id));
    let shows_output = access.authorize(view, &cx.principal, RUN, &on).is_ok();
    let stored =
        RESULTS.behind(view, &format!("{prefix}{after}")).map_while(move |found| match found {
            Ok((key, result)) => {
                let result = if shows_output { result.value } else { without_output(result.value) };
                key.strip_prefix(&prefix).map(|id| group(view, &key, id, result))
            }
            Err(corrupt) => Some(Err(corrupt.into())),
        });
    let has_rest = job.is_finished() && row.started < row.total() && after < NOT_STARTED;
    let rest =
        has_rest.then_some(job.id).into_iter().map(move |id| not_started(cx, view, &id, &row));
    Ok(Box::new(stored.chain(rest)))
}

fn without_output(mut result: NodeResult) -> NodeResult {
    if !result.stdout.is_empty() || !result.stderr.is_empty() {
        (result.stdout, result.stderr, result.truncated) = (String::new(), String::new(), false);
        result.message = format!("{}; reading the output needs {RUN}", result.message);
    }
    result
}

fn group(view: &View, key: &str, id: &str, result: NodeResult) -> Result<GroupRecord> {
    let members = MEMBERS.with_prefix(view, format!("{key}/").as_bytes())?;
    let mut nodes: Vec<String> = members.into_iter().map(|(_, name)| name.value).collect();
    nodes.sort();
    Ok(GroupRecord { id: id.to_owned(), result, nodes })
}

fn not_started(
    cx: &MethodContext,
    view: &View,
    job: &str,
    row: &OperationRow,
) -> Result<GroupRecord> {
    let (port, mut nodes) = (cx.context.ports.nodes.get()?, Vec::new());
    for id in records::nodes(view, job, row.started, row.total())? {
        nodes.push(port.find(view, id.as_str())?.map_or_else(|| id.key(), |node| node.name));
    }
    let result =
        NodeResult { status: NodeResultStatus::Skipped, ..NodeResult::succeeded("not started") };
    Ok(GroupRecord { id: NOT_STARTED.to_owned(), result, nodes })
}
