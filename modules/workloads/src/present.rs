//! The workloads and instances that have a name now, each with its state in a sentence.

use std::collections::BTreeSet;

use palisade_capacity::service::Pools;
use palisade_contract::{
    Context, InstanceId, Open, Result, WorkloadId, node::InstancePhase, verdict::Goal,
};
use palisade_state::View;

use crate::{
    cache::Cache,
    records::{BY_NAME, INSTANCES, InstanceRow, WORKLOADS},
    status::{condition::WorkloadCondition, responses},
    verdict::Facts,
};

/// A workload or an instance that exists.
#[derive(Clone, Debug)]
pub struct Present {
    /// Its name.
    pub name: String,
    /// Its tenant.
    pub tenant: String,
    /// Completes a sentence about it, such as "is running at version 3, with 2 of 2 instances healthy".
    pub state: String,
    /// A clause for each of its volumes that lacks space. A health check may not notice that.
    pub shortages: Vec<String>,
}

fn shortages(cx: &Context, view: &View, instance: &InstanceRow) -> Result<Vec<String>> {
    let Some(place) = instance.place.as_ref().filter(|_| !instance.volumes.is_empty()) else {
        return Ok(Vec::new());
    };
    let mut all = cx.ports.nodes.get()?.volume_shortages(view, &place.node)?;
    all.retain(|(id, _)| instance.volumes.values().any(|own| own == id));
    Ok(all.into_iter().map(|(_, why)| why).collect())
}

fn with_message(state: String, message: &str) -> String {
    if message.is_empty() { state } else { format!("{state}: {message}") }
}

/// Adds where the first of these instances that waits for a node stands in the queue.
fn with_standing<'a>(
    (cx, view): (&Context, &View),
    state: String,
    instances: impl IntoIterator<Item = &'a InstanceRow>,
) -> Result<String> {
    let waiting = instances.into_iter().filter(|row| row.place.is_none());
    let ids = Vec::from_iter(waiting.map(|row| row.id.clone()));
    let standings = cx.service::<dyn Pools>()?.standings(cx, view, &ids)?;
    Ok(match standings.values().min_by_key(|standing| standing.position) {
        Some(standing) => format!("{}; {standing}", state.trim_end_matches('.')),
        None => state,
    })
}

/// The workloads with this id or name, of a tenant or of any.
///
/// # Errors
/// A record cannot be read.
pub fn workloads(cx: &Context, view: &View, name: &str, of: Option<&str>) -> Result<Vec<Present>> {
    let rows: Vec<_> = match WorkloadId::parse(name) {
        Some(id) => WORKLOADS.get(view, &id.key())?.into_iter().collect(),
        None => WORKLOADS.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row).collect(),
    };

    let mut found = Vec::new();
    for row in rows.iter().filter(|row| of.is_none_or(|tenant| tenant == row.value.spec.tenant)) {
        let instances = Cache::of(cx).of_workload(view, &row.value.id)?;
        let facts = Facts::read(cx, view, &row.value, instances.values().collect())?;
        let (spec, status) = (facts.spec(), facts.status());
        let phase = match status.condition() {
            Open::Known(WorkloadCondition::Pending) => "pending",
            Open::Known(WorkloadCondition::Progressing) => "progressing",
            Open::Known(WorkloadCondition::Running) => "running",
            Open::Known(WorkloadCondition::Degraded) => "degraded",
            Open::Known(WorkloadCondition::CrashLoop) => "in a crash loop",
            Open::Known(WorkloadCondition::Stopped) => "stopped",
            Open::Known(WorkloadCondition::Removing) => "being removed",
            Open::Unknown(text) => text,
        };
        let version = row.value.version;
        let healthy = status.healthy;
        let desired = status.desired;
        let state = format!(
            "is {phase} at {}, with {healthy} of {desired} instances healthy",
            row.value.label(version)
        );
        let state = with_message(state, &facts.judge(Some(version), Goal::Ready).message);
        let state = with_standing((cx, view), state, instances.values())?;

        // Instances can share a volume.
        let mut all = BTreeSet::new();
        for instance in instances.values() {
            all.extend(shortages(cx, view, instance)?);
        }
        let shortages = Vec::from_iter(all);
        found.push(Present {
            name: spec.name.clone(),
            tenant: spec.tenant.clone(),
            state,
            shortages,
        });
    }
    Ok(found)
}

/// The instances with this id or name, of a tenant or of any.
///
/// # Errors
/// A record cannot be read.
pub fn instances(cx: &Context, view: &View, name: &str, of: Option<&str>) -> Result<Vec<Present>> {
    let rows: Vec<_> = match InstanceId::parse(name) {
        Some(id) => INSTANCES.get(view, &id.key())?.into_iter().collect(),
        None => INSTANCES.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row).collect(),
    };

    let mut found = Vec::new();
    for row in rows.iter().filter(|row| of.is_none_or(|tenant| tenant == row.value.tenant)) {
        let shown = responses::instance(cx, view, &row.value, 0)?;
        let phase = match shown.status.condition() {
            Open::Known(InstancePhase::Pending) => "is pending",
            Open::Known(InstancePhase::Starting) => "is starting",
            Open::Known(InstancePhase::Healthy) => "is healthy",
            Open::Known(InstancePhase::Unhealthy) => "is unhealthy",
            Open::Known(InstancePhase::Stopping) => "is stopping",
            Open::Known(InstancePhase::Exited) => "has exited",
            Open::Known(InstancePhase::Failed) => "has failed",
            Open::Known(InstancePhase::CrashLoop) => "is in a crash loop",
            Open::Known(InstancePhase::Stopped) => "is stopped",
            Open::Known(InstancePhase::Lost) => "is lost",
            Open::Unknown(text) => text,
        };
        let state = match shown.node_name.as_str() {
            "" => phase.to_owned(),
            node => format!("{phase} on {node}"),
        };
        let state = with_message(state, &shown.status.message);
        let state = with_standing((cx, view), state, [&row.value])?;
        let shortages = shortages(cx, view, &row.value)?;
        found.push(Present { name: shown.name, tenant: shown.tenant, state, shortages });
    }
    Ok(found)
}
