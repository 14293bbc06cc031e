//! Has the nodes that may take a workload over pull its images in advance.
//!
//! Only a failed pull sets a timer. Otherwise the reconciler's resync notices within minutes that one is due.

use std::collections::BTreeSet;

use palisade_backoff::backoff_ms;
use palisade_contract::{Context, NodeId, Result, cause::Cause};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{JobRequest, Jobs, StepSpec};
use palisade_node_config::{images, wire::PULL_ONLY};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{placed_volumes, standby_status};
use crate::{
    plan::{Cluster, adopt::allows, can_run},
    records::{RECONCILE_KIND, Rows, TIMER_KIND, WorkloadRow},
    snapshot::Snapshot,
    spec::{DOCKER, WorkloadSpec},
};

/// The kind of step that pulls one image on the node in its target.
pub(crate) const PULL: &str = "workload.pullAhead";
/// In a cluster of three nodes, these are all the others.
const SPARE_NODES: usize = 2;
/// The most nodes of standbys that pull for one workload.
const NODES_MAX: usize = 32;
/// An agent removes an image that has not been used for three days, and a pull counts as a use.
const REFRESH_MS: u64 = 12 * 3_600_000;
/// The pause after a failure doubles each time, because each try is a job and a request to the registry.
const RETRY_MS_MIN: u64 = 30_000;
const RETRY_MS_MAX: u64 = 3_000_000;

/// By workload id.
pub(crate) const PULLS: Table<String, Pull> = Table::new("workload_advance_pulls", &[]);

/// The last job that pulled a workload's images.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Pull {
    template_version: u64,
    nodes: BTreeSet<NodeId>,
    /// Its id, until it has ended.
    job: Option<String>,
    failure: Option<String>,
    /// The pause after that failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_ms: Option<u64>,
    /// When it is repeated, in logical milliseconds.
    due_ms: u64,
}

/// The input of a step.
#[derive(Serialize, Deserialize)]
pub(crate) struct Image {
    pub workload: String,
    /// The position of the init task or sidecar, unless it is the main task's image.
    pub companion: Option<usize>,
}

pub(super) fn failure(view: &View, workload: &WorkloadRow) -> Result<Option<String>> {
    let failure = PULLS.get(view, &workload.id.key())?.and_then(|row| row.value.failure);
    Ok(failure.map(|why| format!("another node cannot pull its image: {why}")))
}

pub(crate) fn forget(tx: &mut Tx, workload: &WorkloadRow) -> Result<()> {
    let key = workload.id.key();
    if PULLS.get(tx.view(), &key)?.is_some() {
        tx.delete(&PULLS, &key)?;
    }
    Ok(())
}

/// Takes the next step for a workload that has no rollout under way.
pub(crate) fn tend(cx: &Context, tx: &mut Tx, workload: &WorkloadRow, rows: &Rows) -> Result<()> {
    let (spec, key) = (&workload.spec, workload.id.key());
    if spec.failover_limits().is_none() || spec.driver != DOCKER {
        return forget(tx, workload);
    }
    let Some(jobs) = cx.optional_service::<Jobs>() else { return Ok(()) };
    let now_ms = tx.view().clock().now_ms;

    let mut last = tx.get(&PULLS, &key)?.unwrap_or_default();
    if let Some(job) = last.job.take() {
        let Some(end) = Snapshot::new(cx, tx.view()).job_end(&job)? else { return Ok(()) };
        let retry_ms = last.retry_ms.map_or(RETRY_MS_MIN, |ms| backoff_ms(ms, 1, RETRY_MS_MAX));
        last.retry_ms = end.failure.is_some().then_some(retry_ms);
        last.due_ms = now_ms + last.retry_ms.unwrap_or(REFRESH_MS);
        last.failure = end.failure;
        tx.put(&PULLS, &key, &last)?;
    }

    // Only an instance that has run says which image a tag stands for.
    if !rows.values().any(|row| row.is_ready() && workload.is_current(row)) {
        return Ok(());
    }
    let (nodes, template_version) =
        (spare_nodes(cx, tx.view(), spec, rows)?, workload.template_version);
    if nodes.is_empty() {
        return forget(tx, workload);
    }
    if last.template_version != template_version || !nodes.is_subset(&last.nodes) {
        last.retry_ms = None;
    } else if now_ms < last.due_ms {
        if last.failure.is_some() {
            tx.enqueue_after(TIMER_KIND, &key, last.due_ms - now_ms)?;
        }
        return Ok(());
    }

    let cx = &cx.caused_by(Cause::controller("other nodes need the image to take over"));
    let job = jobs.submit(cx, tx, request(workload, &nodes)?)?.id;
    Ok(tx.put(&PULLS, &key, &Pull { template_version, nodes, job: Some(job), ..last })?)
}

/// The nodes of its standbys, and then others that could run it and do not.
fn spare_nodes(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
    rows: &Rows,
) -> Result<BTreeSet<NodeId>> {
    let mut standbys = BTreeSet::new();
    for volume in placed_volumes(view, spec)? {
        standbys.extend(standby_status(cx, view, &volume)?.map(|standby| standby.node_name));
    }

    let occupied =
        BTreeSet::from_iter(rows.values().filter(|row| row.is_live()).filter_map(|row| row.node()));
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| {
        node.applies_its_spec()
            && (node.schedulable || standbys.contains(&node.name))
            && (node.tenant.is_empty() || node.tenant == spec.tenant)
            && !occupied.contains(&node.id)
            && node.capabilities().has_driver(PULL_ONLY)
            && allows(spec, node)
            && can_run(node, spec)
    });
    // The hash keeps a workload's choice stable, and spreads the workloads.
    nodes.sort_by_cached_key(|node| {
        (!standbys.contains(&node.name), images::key(&format!("{}/{}", node.name, spec.name)))
    });
    nodes.truncate(standbys.len().clamp(SPARE_NODES, NODES_MAX));
    Ok(nodes.into_iter().map(|node| node.id).collect())
}

fn request(workload: &WorkloadRow, nodes: &BTreeSet<NodeId>) -> Result<JobRequest> {
    let spec = &workload.spec;
    let mut known = BTreeSet::from([spec.task.image.clone()]);
    let mut tasks = vec![None];
    for (position, companion) in spec.companion_specs().enumerate() {
        if known.insert(companion.task.image) {
            tasks.push(Some(position));
        }
    }

    let mut steps = Vec::new();
    for node in nodes {
        for &companion in &tasks {
            let image = Image { workload: workload.id.key(), companion };
            let step = StepSpec::new(format!("pull-{}", steps.len() + 1), PULL);
            steps.push(step.on(node.as_str()).input(json!(image)));
        }
    }

    let mut request = JobRequest::new("pull-ahead", &spec.name, steps)?;
    request.tenant.clone_from(&spec.tenant);
    request.wake = vec![(RECONCILE_KIND.to_owned(), workload.id.key())];
    Ok(request)
}
