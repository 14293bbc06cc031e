//! `workloads.verdict`: whether a workload has reached a goal.

use palisade_contract::{
    Check, Error, Method, MethodContext, Result,
    verdict::{Goal, Verdict},
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{api, cache::Cache, lookup, verdict::Facts};

/// Input of `workloads.verdict`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetWorkloadVerdict {
    /// The ID or name.
    pub workload: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The version that should reach the goal. A later one supersedes it. Without a version, a rollout that is paused,
    /// halted or waiting for promotion is not waited for.
    #[serde(default)]
    pub version: Option<u64>,
    /// What the workload should reach. Default: `ready`.
    #[serde(default)]
    pub goal: Goal,
}

impl Check for GetWorkloadVerdict {}

pub(crate) fn method() -> Method {
    api::GET_VERDICT
        .query("compute:workloads:read", verdict)
        .summary(
            "Get whether a change of a workload is done, is still waiting or has failed, and why.",
        )
        .on(lookup::resource("workload"))
}

fn verdict(cx: &MethodContext, view: &View, input: GetWorkloadVerdict) -> Result<Verdict> {
    let workload = lookup::workload(view, &input.workload, input.tenant.as_ref())?.value;
    if let Some(version) = input.version.filter(|version| *version > workload.version) {
        return Err(Error::not_found("version", &version.to_string()));
    }

    let rows = Cache::of(&cx.context).of_workload(view, &workload.id)?;
    let facts = Facts::read(&cx.context, view, &workload, rows.values().collect())?;
    Ok(facts.judge(input.version, input.goal))
}
