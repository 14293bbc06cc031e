//! `workloads.apply`, and what all changes of a spec share.

use std::borrow::Cow;

use palisade_contract::{
    Check, Code, Context, Error, MethodContext, Open, Problems, Result, WorkloadId, node::Wanted,
};
use palisade_state::{Tx, Versioned, View, json::from_value};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;

use super::plan::{self, WorkloadPlan};
use crate::{
    failover,
    lookup::by_name,
    lookup::{self, instances_of},
    membership,
    records::{InstanceRow, Origin, Origins, RolloutRow, VersionReason, WorkloadRow},
    secrets,
    snapshot::Snapshot,
    spec::{DOCKER, WorkloadSpec},
    status::responses::{self, WorkloadResponse},
    store::start_or_stop,
    tenancy,
    versions::{self, Cause, Change},
};

/// The response of the methods that change a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "WorkloadChangeResult")]
pub struct ChangeResponse {
    /// The workload.
    #[serde(flatten)]
    pub workload: WorkloadResponse,
    /// The effect of the call on the workload.
    pub change: Open<Change>,
    /// The effect on the workload's instances.
    pub plan: WorkloadPlan,
}

/// Input of `workloads.apply`: a spec, and whether it names a count.
pub(crate) struct Submitted {
    pub spec: WorkloadSpec,
    pub has_count: bool,
}

impl<'de> Deserialize<'de> for Submitted {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let mut spec = from_value::<WorkloadSpec>(&value).map_err(de::Error::custom)?;
        if spec.task.image.is_some() && value.get("driver").is_none() {
            DOCKER.clone_into(&mut spec.driver);
        }
        Ok(Self { spec, has_count: value.get("count").is_some() })
    }
}

impl JsonSchema for Submitted {
    fn schema_name() -> Cow<'static, str> {
        WorkloadSpec::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        WorkloadSpec::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        WorkloadSpec::json_schema(generator)
    }
}

impl Check for Submitted {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.spec.check(at, problems);
    }
}

pub(super) fn apply(
    cx: &MethodContext,
    tx: &mut Tx,
    mut input: Submitted,
) -> Result<ChangeResponse> {
    let before = by_name(tx, &input.spec.tenant, &input.spec.name)?.map(|row| row.value.spec);
    crate::exemptions::admit(tx.view(), &mut input.spec, before.as_ref())?;
    membership::check_unchanged(&cx.context, tx, before.as_ref(), &input.spec)?;
    let warnings = crate::routing::warnings(&cx.context, tx.view(), &[&input.spec])?;
    let mut response = apply_as(cx, tx, input, Cause::Edit(VersionReason::Apply), None, &[])?;
    response.plan.warnings.extend_harmless(warnings);
    Ok(response)
}

/// Applies a spec whose exemptions are admitted, whichever app it names. The secrets named in `assumed` need not exist.
pub(crate) fn apply_as(
    cx: &MethodContext,
    tx: &mut Tx,
    input: Submitted,
    cause: Cause,
    origin: Option<Origin>,
    assumed: &[String],
) -> Result<ChangeResponse> {
    let Submitted { mut spec, has_count } = input;
    crate::tenant_limits::add_defaults(tx.view(), &mut spec)?;
    spec.mount_written_files(tx.view())?;
    crate::backup_setting::inherit(tx.view(), &mut spec)?;

    let mut problems = Problems::default();
    cx.context.ports.capacity.get()?.check(&spec.resources, "/resources", &mut problems);
    let stored = by_name(tx, &spec.tenant, &spec.name)?.map(|row| row.value.spec);
    crate::plan::image_data::keep_by_default(&mut spec, stored.as_ref());
    secrets::require(&cx.context, tx, &spec, stored.as_ref().as_slice(), &mut problems)?;
    tenancy::check_user(&cx.context, tx.view(), &spec, &mut problems)?;
    tenancy::check_container(&cx.context, tx.view(), &spec, &mut problems)?;

    let path = spec.workload.take();
    let found = by_name(tx, &spec.tenant, &spec.name)?;
    let is_named = |path: &String| {
        *path == spec.name || found.as_ref().is_some_and(|row| row.value.id.as_str() == path)
    };
    if path.is_some_and(|path| !is_named(&path)) {
        problems.add("/name", "must match the name in the request path");
    }

    // Again, because the tenant's defaults were added.
    spec.check_size("", &mut problems);
    spec.check_autoscale_request(&mut problems);
    secrets::assuming(problems.into_result(), &spec.tenant, assumed)?;

    let now = found.as_ref().map(|found| &found.value.spec);
    if let Some(now) = now
        && !has_count
        && !spec.is_per_node()
    {
        spec.count = now.count;
    }
    spec.keep_autoscaled_count(now);

    match found {
        Some(mut found) => {
            crate::conversion::retry(tx, &found.value)?;
            if let Some(origin) = origin {
                found.value.origins.set(found.value.version + 1, origin);
            }
            accept(cx, tx, &found, spec, cause)
        }
        None => create(cx, tx, spec, origin.unwrap_or_default()),
    }
}

pub(crate) fn new_row(cx: &Context, view: &View, spec: WorkloadSpec) -> WorkloadRow {
    let now_ms = view.clock().wall_ms;
    WorkloadRow {
        id: WorkloadId::mint(&*cx.rt),
        spec,
        version: 1,
        template_version: 1,
        restarts: 0,
        created_at_ms: now_ms,
        updated_at_ms: now_ms,
        removing: false,
        nodes: None,
        origins: Origins::default(),
    }
}

fn create(
    cx: &MethodContext,
    tx: &mut Tx,
    spec: WorkloadSpec,
    origin: Origin,
) -> Result<ChangeResponse> {
    cx.check_if_match(0)?;
    crate::placement::check_policy(&cx.context, tx.view(), &spec)?;
    crate::tenant_limits::admit_volumes(tx.view(), &spec)?;
    failover::admit::workload(&cx.context, tx.view(), &spec, &[])?;

    let mut row = new_row(&cx.context, tx.view(), spec);
    row.origins.set(row.version, origin);
    tenancy::ask(&cx.context, tx, &row, &[])?;
    crate::routing::admit(&cx.context, tx, &row.spec)?;
    crate::routing::request_protections(&cx.context, tx, None, Some(&row.spec))?;
    versions::first(tx, &row, &cx.principal.name)?;
    answer(cx, tx, None, (&row, None), &[], (Change::Created, 0))
}

/// Makes `spec` the newest of a workload, unless it is already.
pub(super) fn accept(
    cx: &MethodContext,
    tx: &mut Tx,
    found: &Versioned<WorkloadRow>,
    spec: WorkloadSpec,
    cause: Cause,
) -> Result<ChangeResponse> {
    let before = changeable(cx, found)?;
    let rows = instances_of(tx.view(), &before.id)?;
    if before.spec.same_meaning(&spec) && !matches!(cause, Cause::Retry) {
        return same_version(cx, tx, found, before, &rows);
    }

    failover::admit::workload(&cx.context, tx.view(), &spec, &rows)?;
    // A policy that has tightened since must not keep anybody from stopping or shrinking a workload.
    let is_less = spec.wanted != Wanted::Up || spec.count < before.spec.count;
    if !(is_less && before.spec.same_template(&spec) && spec.priority <= before.spec.priority) {
        crate::placement::check_policy(&cx.context, tx.view(), &spec)?;
        crate::tenant_limits::admit_volumes(tx.view(), &spec)?;
    }
    // Routes that have lost their domain must not keep anybody from stopping or scaling a workload.
    if spec.routes != before.spec.routes {
        crate::routing::admit(&cx.context, tx, &spec)?;
        crate::routing::request_protections(&cx.context, tx, Some(&before.spec), Some(&spec))?;
    }

    let (after, rollout) = versions::advance(tx, before, &rows, spec, (cause, &cx.principal.name))?;
    tenancy::ask(&cx.context, tx, &after, &rows)?;
    start_or_stop(&cx.context, tx, (before, &after), &rows)?;

    let new = (&after, rollout.as_ref());
    let response = answer(cx, tx, Some(before), new, &rows, (Change::Updated, 0))?;
    if after.template_version != before.template_version {
        let names = std::collections::BTreeSet::from_iter(&response.plan.replace);
        let replaced = rows.iter().filter(|row| names.contains(&row.name));
        crate::plan::image_data::admit(&Snapshot::new(&cx.context, tx.view()), new, replaced)?;
    }
    Ok(response)
}

/// The response to a call that creates no version.
pub(super) fn same_version(
    cx: &MethodContext,
    tx: &Tx,
    found: &Versioned<WorkloadRow>,
    after: &WorkloadRow,
    rows: &[InstanceRow],
) -> Result<ChangeResponse> {
    let outcome = if found.value == *after {
        (Change::Unchanged, found.stamp.modified_rev)
    } else {
        (Change::Updated, 0)
    };
    let rollout = versions::rollout(tx.view(), after)?;
    answer(cx, tx, Some(&found.value), (after, rollout.as_ref()), rows, outcome)
}

/// The workload, when it may be changed at all and is at the revision that `If-Match` names.
pub(super) fn changeable<'a>(
    cx: &MethodContext,
    found: &'a Versioned<WorkloadRow>,
) -> Result<&'a WorkloadRow> {
    cx.check_if_match(found.stamp.modified_rev)?;
    if found.value.removing {
        return Err(Error::new(
            Code::InvalidState,
            format!("workload {} is being removed", found.value.spec.name),
        )
        .hint("wait until `palisade workload ls` no longer shows it, then apply it again"));
    }
    Ok(&found.value)
}

/// The answer to a change.
pub(super) fn answer(
    cx: &MethodContext,
    tx: &Tx,
    before: Option<&WorkloadRow>,
    (after, rollout): (&WorkloadRow, Option<&RolloutRow>),
    rows: &[InstanceRow],
    (change, revision): (Change, u64),
) -> Result<ChangeResponse> {
    let after = &Snapshot::new(&cx.context, tx.view()).sized(after, rows)?;
    let mut plan = plan::of(cx, tx.view(), before, (after, rollout), rows)?;
    if before.is_none_or(|before| before.spec.storage() != after.spec.storage()) {
        plan.warnings.extend_harmless(crate::conversion::warning(tx.view(), &after.spec)?);
    }

    let workload =
        responses::workload_with(&cx.context, tx.view(), (after.clone(), rollout), rows, revision)?;
    Ok(ChangeResponse { workload, change: change.into(), plan })
}

/// A workload by id or name, as part of what the transaction has read.
pub(super) fn named(
    tx: &mut Tx,
    workload: &str,
    tenant: Option<&String>,
) -> Result<Versioned<WorkloadRow>> {
    lookup::workload_in(tx, workload, tenant)
}
