//! The workloads and instances that have a name now, each with its state in a sentence.

use palisade_contract::{
    Context, InstanceId, Result, WorkloadId, node::InstancePhase, verdict::Goal,
};
use palisade_state::View;

use crate::{
    cache::Cache,
    records::{BY_NAME, INSTANCES, Phase, WORKLOADS},
    status::responses,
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
}

fn with_message(state: String, message: &str) -> String {
    if message.is_empty() { state } else { format!("{state}: {message}") }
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
        let phase = match status.phase {
            Phase::Pending => "pending",
            Phase::Progressing => "progressing",
            Phase::Running => "running",
            Phase::Degraded => "degraded",
            Phase::Stopped => "stopped",
            Phase::Removing => "being removed",
        };
        let version = row.value.version;
        let healthy = status.healthy;
        let desired = status.desired;
        let state = format!(
            "is {phase} at {}, with {healthy} of {desired} instances healthy",
            row.value.label(version)
        );
        let state = with_message(state, &facts.judge(Some(version), Goal::Ready).message);
        found.push(Present { name: spec.name.clone(), tenant: spec.tenant.clone(), state });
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
        let phase = match shown.status.phase {
            InstancePhase::Pending => "is pending",
            InstancePhase::Starting => "is starting",
            InstancePhase::Healthy => "is healthy",
            InstancePhase::Unhealthy => "is unhealthy",
            InstancePhase::Stopping => "is stopping",
            InstancePhase::Exited => "has exited",
            InstancePhase::Failed => "has failed",
            InstancePhase::CrashLoop => "is in a crash loop",
            InstancePhase::Stopped => "is stopped",
            InstancePhase::Lost => "is lost",
        };
        let state = match shown.node_name.as_str() {
            "" => phase.to_owned(),
            node => format!("{phase} on {node}"),
        };
        let state = with_message(state, &shown.status.message);
        found.push(Present { name: shown.name, tenant: shown.tenant, state });
    }
    Ok(found)
}
