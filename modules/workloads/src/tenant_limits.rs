//! Applies a tenant's default and required resource limits to specs, and finds the workloads that escape a quota.

use std::collections::BTreeMap;

use palisade_contract::{Code, Error, Finding, Problems, Result, Severity};
use palisade_instances::volumes::{self, VOLUMES, VolumeRow};
use palisade_scheduler::placement::cpumem::{self, Request};
use palisade_state::View;
use palisade_tenancy::{LimitRule, Limits, has_resource_quotas};
use serde_json::{Value, json};

use crate::{
    records::WORKLOADS,
    spec::{Exemption, WorkloadSpec},
};

const NAMES_MAX: usize = 10;

type Resources = BTreeMap<String, Value>;

/// Problems of the resources themselves are reported by the capacity module.
fn request(resources: &Resources) -> Request {
    cpumem::resources(resources, "", &mut Problems::default())
}

/// A limit that a spec does not set.
struct Missing {
    field: &'static str,
    rule: LimitRule,
    /// Reads this limit.
    of: fn(Request) -> u64,
    /// The default as the spec writes it.
    written: fn(u64) -> String,
}

fn missing(view: &View, spec: &WorkloadSpec) -> Result<Vec<Missing>> {
    let limits = Limits::of(view, &spec.tenant)?;
    let request = request(&spec.resources);
    let mut missing = Vec::new();
    // Pinned cores are a limit, and a higher `cpu-limit` would pin more of them.
    if request.cpu_limit_milli == 0 && !cpumem::is_pinned(&spec.resources) {
        let of = |request: Request| request.cpu_limit_milli;
        let written = palisade_values::cpus::exact;
        missing.push(Missing { field: "cpu-limit", rule: limits.cpu, of, written });
    }
    if request.memory_limit_bytes == 0 {
        let of = |request: Request| request.memory_limit_bytes;
        let written = |bytes: u64| match bytes % (1 << 20) {
            0 => format!("{}MiB", bytes >> 20),
            _ => bytes.to_string(),
        };
        missing.push(Missing { field: "memory-limit", rule: limits.memory, of, written });
    }

    // A default that an admin has set was in force before the upgrade too.
    if spec.is_exempt(Exemption::NoLimits) {
        missing.retain(|limit| !limit.rule.is_implied);
    }
    Ok(missing)
}

/// Adds the tenant's default for each limit that a spec does not set. It leaves invalid values for validation.
///
/// The spec must have the exemptions with which it will be stored.
pub(crate) fn add_defaults(view: &View, spec: &mut WorkloadSpec) -> Result<()> {
    let mut problems = Problems::default();
    let of_sidecars = spec.sidecars.iter().map(|sidecar| &sidecar.resources);
    for value in of_sidecars.chain([&spec.resources]).filter_map(|all| all.get(cpumem::NAME)) {
        cpumem::parse(value, "", &mut problems);
    }
    if problems.into_result().is_err() {
        return Ok(());
    }

    for Missing { field, rule, of, written } in missing(view, spec)? {
        let Some(default) = rule.default else { continue };
        let set = |resources: &mut Resources, limit: u64| {
            let fields = resources.entry(cpumem::NAME.to_owned()).or_insert_with(|| json!({}));
            fields[field] = written(limit).into();
        };

        // Each sidecar needs a part of the instance's limit, and something must be left for the main task.
        let mut sidecars_take = 0_u64;
        for sidecar in &mut spec.sidecars {
            if of(request(&sidecar.resources)) == 0 {
                set(&mut sidecar.resources, default);
            }
            sidecars_take = sidecars_take.saturating_add(of(request(&sidecar.resources)));
        }
        let extra = if sidecars_take < default { 0 } else { sidecars_take };
        set(&mut spec.resources, default.saturating_add(extra));
    }
    Ok(())
}

/// Refuses a spec without a limit that the tenant requires, or that its quota needs. Only a workload that is older than
/// the quota can lack the latter, and it would grow without being counted.
pub(crate) fn require(view: &View, spec: &WorkloadSpec) -> Result<()> {
    let mut problems = Problems::default();
    for Missing { field, rule, .. } in missing(view, spec)? {
        let fix = match rule.default {
            Some(_) => "apply the spec again to get the tenant's default",
            None => "set it in the spec",
        };
        if rule.required || rule.is_implied {
            let at = format!("/resources/{}/{field}", cpumem::NAME);
            problems.add(at, format!("is required in tenant {}; {fix}", spec.tenant));
        }
    }
    problems.into_result()
}

/// Fails with `QUOTA_EXCEEDED` if a tenant's volumes use up its quota. A tenant can still
/// restore the volumes named in `restored`, unless it has kept a copy of one.
///
/// # Errors
/// That, or a record cannot be read.
pub fn require_volume_quota(view: &View, tenant: &str, restored: &[String]) -> Result<()> {
    let Some((quota, all)) = volume_quota(view, tenant)? else { return Ok(()) };
    let is_alone =
        |name: &String| all.iter().filter(|volume| volume.plain_name() == name).count() == 1;
    if !restored.is_empty() && restored.iter().all(is_alone) {
        return Ok(());
    }

    let used: u64 = all.iter().filter_map(|volume| volume.upkeep.bytes).sum();
    if used < quota {
        return Ok(());
    }

    let [used, quota] = [used, quota].map(palisade_values::size::rounded);
    let detail = format!(
        "tenant {tenant} can get no new volume: its volumes take {used}, and its quota is {quota}"
    );
    Err(Error::new(Code::QuotaExceeded, detail)
        .hint("delete files or volumes, or raise the quota with `palisade tenant set-limits --volume-quota`"))
}

/// A tenant's quota for volumes and the volumes that count against it, if it has that quota.
fn volume_quota(view: &View, tenant: &str) -> Result<Option<(u64, Vec<VolumeRow>)>> {
    let Some(quota) = Limits::of(view, tenant)?.volume_bytes else { return Ok(None) };
    let all = VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value);
    Ok(Some((
        quota,
        all.filter(|row| row.tenant == tenant && row.counts_against_quota()).collect(),
    )))
}

/// Refuses a workload that needs a new volume while its tenant's quota is used up.
pub(crate) fn admit_volumes(view: &View, spec: &WorkloadSpec) -> Result<()> {
    let last = format!("{}-{}", spec.name, spec.count);
    admit(view, spec, |name, volume| name == volumes::name(&last, volume))
}

/// The same for a task, whose volumes are named `<pipeline>.<step>.<volume>`.
pub(crate) fn admit_task_volumes(view: &View, spec: &WorkloadSpec) -> Result<()> {
    admit(view, spec, |name, volume| {
        name == volumes::name("", volume)
            || name.strip_suffix(&format!(".{volume}")).is_some_and(|task| task.contains('.'))
    })
}

/// `is_for` tells whether the volume of a name is the one that the spec mounts under another.
fn admit(view: &View, spec: &WorkloadSpec, is_for: impl Fn(&str, &str) -> bool) -> Result<()> {
    let wanted = spec.volumes();
    if wanted.is_empty() || spec.count == 0 {
        return Ok(());
    }
    let Some((_, all)) = volume_quota(view, &spec.tenant)? else { return Ok(()) };
    let exists = |volume: &String| all.iter().any(|row| is_for(&row.name, volume));
    if wanted.iter().all(exists) { Ok(()) } else { require_volume_quota(view, &spec.tenant, &[]) }
}

/// The `doctor` finding for workloads that request none of a resource for which their tenant has a quota.
pub(crate) fn finding(view: &View) -> Result<Option<Finding>> {
    let mut names = Vec::new();
    for found in WORKLOADS.page(view, &[], None) {
        let row = found?.1.value;
        let (has_cpu_quota, has_memory_quota) = has_resource_quotas(view, &row.spec.tenant)?;
        let need = request(&row.spec.resources).need();
        let escapes =
            (has_cpu_quota && need.cpu_milli == 0, has_memory_quota && need.memory_bytes == 0);
        let quotas = match escapes {
            _ if row.removing => continue,
            (false, false) => continue,
            (true, false) => "cpu",
            (false, true) => "memory",
            (true, true) => "cpu and memory",
        };
        names.push(format!("{}/{} ({quotas})", row.spec.tenant, row.spec.name));
    }

    names.sort();
    Ok((!names.is_empty()).then(|| Finding {
        check: "workloads.escapes-quota".to_owned(),
        severity: Severity::Warning,
        message: format!(
            "workloads do not count against their tenants' quotas, because they set no request or limit: {}",
            names[..names.len().min(NAMES_MAX)].join(", ")
        ),
        fix: "set `resources` in their specs, and apply them again".to_owned(),
        count: u64::try_from(names.len()).ok(),
    }))
}
