//! Specs that run once, for the modules that run batch tasks and builds.

use palisade_contract::{
    Check, Context, InstanceId, Problems, Result, WorkloadId,
    instance_options::InstanceOptions,
    node::{InstanceSpec, Wanted},
    ports::Demand,
    removal::Removable,
    tenants::Amounts,
};
use palisade_state::{Tx, View};

use crate::{records::WorkloadRow, secrets, spec::Spec, tenancy, volumes};

/// Finds the problems of a task's spec, with their pointers below `at`.
pub fn check(spec: &Spec, at: &str, problems: &mut Problems) {
    spec.check(at, problems);
    if spec.task.build.is_some() {
        problems.add(format!("{at}/task/build"), "is only for workloads; build in an earlier step");
    }
    if let Some(position) = spec.task.mounts.iter().position(|mount| mount.volume.is_some()) {
        let message = "is only for workloads; a task can mount a hostPath";
        problems.add(format!("{at}/task/mounts/{position}/volume"), message);
    }
}

/// A task's spec with its tenant's default limits.
///
/// # Errors
/// A record cannot be read.
pub fn with_default_limits(view: &View, mut spec: Spec) -> Result<Spec> {
    crate::tenant_limits::add_defaults(view, &spec.tenant, &mut spec.resources)?;
    Ok(spec)
}

/// Whether a task needs a resource.
#[must_use]
pub fn needs(spec: &Spec, what: Removable<'_>) -> bool {
    crate::removal::needs(spec, 1, what)
}

/// Checks what depends on the cluster: resources, secrets, the tenant's isolation and the pool's policy.
///
/// # Errors
/// `INVALID_INPUT` with the problems.
pub fn admit(cx: &Context, tx: &mut Tx, spec: &Spec) -> Result<()> {
    let mut problems = Problems::default();
    cx.ports.capacity.get()?.check(&spec.resources, "/resources", &mut problems);
    secrets::require(cx, tx, spec, &mut problems)?;
    tenancy::check_user(cx, tx.view(), spec, &mut problems)?;
    tenancy::check_container(cx, tx.view(), spec, &mut problems)?;
    problems.into_result()?;
    crate::placement::check_policy(cx, tx.view(), spec)
}

/// A new instance of a spec, without ports, volumes or limits. `digest` pins its image, unless it is empty.
///
/// # Errors
/// A record cannot be read.
pub fn instance(
    cx: &Context,
    view: &View,
    spec: &Spec,
    name: &str,
    digest: &str,
) -> Result<(InstanceSpec, InstanceOptions)> {
    let mut options = spec.shared_options();
    (options.container, options.health) = (spec.container_options(digest), None);
    options.mounts = volumes::host_mounts(spec);
    let instance = InstanceSpec {
        id: InstanceId::mint(&*cx.rt),
        name: name.to_owned(),
        workload: spec.name.clone(),
        spec_version: 1,
        wanted: Wanted::Up,
        driver: spec.wanted_driver(),
        command: spec.argv(),
        env: spec.task.texts(),
        secret_env: secrets::uses(cx, view, spec)?,
        working_dir: spec.task.working_dir.clone(),
        user: tenancy::user(cx, view, spec)?,
        resources: Default::default(),
        ports: Default::default(),
        health: None,
        restart: spec.restart_policy(),
        stop_signal: spec.stop_signal.clone(),
        stop_grace_ms: spec.stop_grace.ms(),
        labels: Default::default(),
        files: spec.task.plain_files(),
        fence: Default::default(),
    };
    Ok((instance, options))
}

/// A workload of one instance that is never stored.
fn as_workload(cx: &Context, spec: &Spec) -> WorkloadRow {
    WorkloadRow {
        id: WorkloadId::mint(&*cx.rt),
        spec: Spec { count: 1, ..spec.clone() },
        version: 1,
        template_version: 1,
        restarts: 0,
        created_at_ms: 0,
        updated_at_ms: 0,
        removing: false,
        nodes: None,
    }
}

/// What one instance of a spec needs of a node. The caller sets `group` and `wake`.
#[must_use]
pub fn demand(cx: &Context, spec: &Spec, id: &InstanceId) -> Demand {
    crate::reconcile::demand(&as_workload(cx, spec), id.clone())
}

/// What one instance of a spec takes of its tenant's quotas.
#[must_use]
pub fn amounts(cx: &Context, spec: &Spec) -> Amounts {
    Amounts { workloads: 0, ..tenancy::amounts(&as_workload(cx, spec)) }
}

/// Whether a task needs the secret of this name.
#[must_use]
pub fn uses_secret(spec: &Spec, name: &str) -> bool {
    spec.task.all_secrets().iter().any(|(_, secret)| secret.secret == name)
}
