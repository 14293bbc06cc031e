//! Decides which defaults of 0.7.0 a new spec keeps, and lists the specs that keep one.
//!
//! No migration marks the specs of earlier releases. They are exempt because they lack the field, wherever they are
//! stored: in a table, a history, a waiting job or a backup. So each spec that a caller sends must pass [`admit`], which
//! writes the field.
//!
//! # Invariants
//! - `EXEMPT-1` A spec that a caller sends has an exemption only if the one that it replaces has it, with the same setting.

use std::collections::BTreeSet;

use palisade_contract::{Context, Finding, Problems, Result, Severity, risks::full_name};
use palisade_scheduler::placement::cpumem;
use palisade_state::View;
use palisade_tenancy::has_resource_quotas;

use crate::{
    records::WORKLOADS,
    spec::{Exemption, WorkloadSpec},
    task::with_default_limits,
    tenancy,
};

const NAMES_MAX: usize = 20;

/// `EXEMPT-1`: replaces what a caller has put into `exemptions`. `before` is the stored spec that this one succeeds.
///
/// # Errors
/// A record cannot be read.
pub fn admit(view: &View, spec: &mut WorkloadSpec, before: Option<&WorkloadSpec>) -> Result<()> {
    spec.exemptions = Some(BTreeSet::new());
    let Some(before) = before else { return Ok(()) };

    let mut kept = BTreeSet::new();
    for exemption in Exemption::ALL {
        if before.is_exempt(exemption) && is_unchanged(view, exemption, spec, before)? {
            kept.insert(exemption);
        }
    }
    // A spec that keeps all of them stays equal to the stored one.
    spec.exemptions = (kept.len() < Exemption::ALL.len()).then_some(kept);
    Ok(())
}

fn is_unchanged(
    view: &View,
    exemption: Exemption,
    spec: &WorkloadSpec,
    before: &WorkloadSpec,
) -> Result<bool> {
    Ok(match exemption {
        Exemption::Root => spec.has_users_of(before),
        Exemption::NoLimits => {
            // A stored workload has its tenant's defaults, which its file lacks.
            let exempt = WorkloadSpec { exemptions: before.exemptions.clone(), ..spec.clone() };
            let completed = with_default_limits(view, exempt)?;
            [limits(spec), limits(&completed)].contains(&limits(before))
        }
        Exemption::NodePorts => {
            spec.network == before.network
                && spec.ports.len() == before.ports.len()
                && spec.ports.iter().all(|port| before.ports.contains(port))
        }
    })
}

/// Its limits for CPU and memory; 0: none. The capacity module reports the problems of invalid resources.
fn limits(spec: &WorkloadSpec) -> [u64; 2] {
    let request = cpumem::resources(&spec.resources, "", &mut Problems::default());
    [request.cpu_limit_milli, request.memory_limit_bytes]
}

/// What a spec would lose without its exemptions.
fn in_effect(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<Vec<&'static str>> {
    let mut kept = Vec::new();
    if spec.keeps_root() && tenancy::isolated_user(cx, view, &spec.tenant)?.is_none() {
        kept.push("root");
    }

    let (has_cpu_quota, has_memory_quota) = has_resource_quotas(view, &spec.tenant)?;
    let [cpu_milli, memory_bytes] = limits(spec);
    let lacks_limit = (has_cpu_quota && cpu_milli == 0) || (has_memory_quota && memory_bytes == 0);
    if lacks_limit && spec.is_exempt(Exemption::NoLimits) {
        kept.push("no limits");
    }

    if spec.is_exempt(Exemption::NodePorts) && !spec.route_only_ports().is_empty() {
        kept.push("open ports");
    }
    Ok(kept)
}

/// The finding of `doctor --production`. `others` has further tasks, each after what it belongs to, such as `schedule a`.
///
/// # Errors
/// A record cannot be read.
pub fn finding(
    cx: &Context,
    view: &View,
    others: Vec<(String, WorkloadSpec)>,
) -> Result<Option<Finding>> {
    let rows = WORKLOADS.all(view)?.into_iter().map(|(_, row)| row.value);
    let workloads = rows
        .filter(|row| !row.removing)
        .map(|row| (format!("workload {}", full_name(&row.spec.tenant, &row.spec.name)), row.spec));

    let mut entries = BTreeSet::new();
    for (name, spec) in workloads.chain(others) {
        let kept = in_effect(cx, view, &spec)?;
        if !kept.is_empty() {
            entries.insert(format!("{name} ({})", kept.join(", ")));
        }
    }

    let shown = Vec::from_iter(entries.iter().take(NAMES_MAX).map(String::as_str)).join(", ");
    Ok((!entries.is_empty()).then(|| Finding {
        check: "workloads.exempt".to_owned(),
        severity: Severity::Warning,
        message: format!("workloads and schedules keep the defaults of 0.7.0: {shown}"),
        fix: "deploy each with another setting: for root, set task.user, such as \"65530\"; for no limits, set \
              cpu-limit and memory-limit; for open ports, set `private: true` on the port"
            .to_owned(),
        count: u64::try_from(entries.len()).ok(),
    }))
}
