//! Creates, updates and removes the workloads of an app.

use palisade_contract::{
    Context, MethodContext, Result, WorkloadId,
    node::Wanted,
    tenants::{Amounts, Charging},
};
use palisade_state::{Tx, View};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    lookup::instances_of,
    methods::{
        OneWorkload, WorkloadPlan,
        apply::{self, Submitted},
        change,
    },
    plan::quota::Usage,
    records::{Origin, VersionReason, WORKLOADS, WorkloadRow},
    routing::Routing,
    snapshot::Snapshot,
    spec::{RouteEntry, WorkloadSpec},
    tenant_limits,
    versions::{self, Cause},
};

/// A workload as it is stored.
#[derive(Clone, Debug)]
pub struct Current {
    /// Its id.
    pub id: WorkloadId,
    /// Its newest spec.
    pub spec: WorkloadSpec,
    /// The version at which its instances last had to change.
    pub template_version: u64,
    /// The image that its newest version runs; empty until an instance has reported it.
    pub digest: String,
    /// It is being removed.
    pub is_removing: bool,
    /// Its rollout has halted.
    pub is_halted: bool,
    pub(super) row: WorkloadRow,
}

/// A workload by name, as part of what the transaction has read.
pub fn current(tx: &mut Tx, tenant: &str, name: &str) -> Result<Option<Current>> {
    let Some(found) = crate::lookup::by_name(tx, tenant, name)? else { return Ok(None) };
    let (view, row) = (tx.view(), found.value);
    let version = versions::get(view, &row.id, row.version)?;
    Ok(Some(Current {
        id: row.id.clone(),
        spec: row.spec.clone(),
        template_version: row.template_version,
        digest: version.map(|version| version.image_digest).unwrap_or_default(),
        is_removing: row.removing,
        is_halted: versions::rollout(view, &row)?.is_some_and(|rollout| rollout.halt.is_some()),
        row,
    }))
}

/// A spec that an app wants.
#[derive(Clone, Debug)]
pub struct Desired {
    /// The spec, under its full name.
    pub spec: WorkloadSpec,
    /// The deploy that applies it.
    pub origin: Origin,
    has_count: bool,
}

impl Desired {
    /// Reads a spec as `workloads.apply` does. It is not checked.
    ///
    /// # Errors
    /// The value is not a spec.
    pub fn parse(value: &Value) -> Result<Self, serde_json::Error> {
        let Submitted { spec, has_count } = Submitted::deserialize(value)?;
        Ok(Self { spec, origin: Origin::default(), has_count })
    }

    /// Fills in what the spec leaves to the cluster: the tenant's default limits, parts of `backup`, `keepImageVolumes`,
    /// and the count of a workload that exists.
    pub fn complete(&mut self, view: &View, current: Option<&Current>) -> Result<()> {
        let spec = &mut self.spec;
        if let Some(current) = current
            && !self.has_count
            && !spec.is_per_node()
        {
            // A service that was scaled to zero by hand would let a deploy succeed without running.
            spec.count = current.spec.count.max(1);
            self.has_count = current.spec.count == 0;
        }
        spec.keep_autoscaled_count(current.map(|current| &current.spec));
        tenant_limits::add_defaults(view, spec)?;
        spec.mount_written_files(view)?;
        crate::backup_setting::inherit(view, spec)?;

        // The digest in `app` is chosen later, so it is no difference here.
        let before =
            current.map(|current| WorkloadSpec { app: spec.app.clone(), ..current.spec.clone() });
        crate::plan::image_data::keep_by_default(spec, before.as_ref());
        Ok(())
    }

    /// Applies it with the checks of `workloads.apply`, and tries a halted rollout again. The secrets named in `assumed`
    /// need not exist.
    pub fn deploy(
        &self,
        cx: &MethodContext,
        tx: &mut Tx,
        assumed: &[String],
    ) -> Result<WorkloadPlan> {
        let before = current(tx, &self.spec.tenant, &self.spec.name)?;
        let is_retry = before.is_some_and(|old| old.is_halted && old.spec.same_process(&self.spec));
        let cause = if is_retry { Cause::Retry } else { Cause::Edit(VersionReason::Up) };
        let submitted = Submitted { spec: self.spec.clone(), has_count: self.has_count };
        Ok(apply::apply_as(cx, tx, submitted, cause, Some(self.origin.clone()), assumed)?.plan)
    }

    /// Starts the instances of the workload that are down, if this spec wants them to run, and tries failed conversions
    /// of its volumes again. Returns whether there were any.
    pub fn revive(&self, cx: &Context, tx: &mut Tx, current: &Current) -> Result<bool> {
        let stays = |old: &WorkloadSpec| old.same_but_for_size(&self.spec);
        let starts = self.spec.wanted == Wanted::Up
            && crate::revive::instances(cx, tx, &current.row, stays)?;
        Ok(crate::conversion::retry(tx, &current.row)? || starts)
    }

    /// Charges a trial transaction with the more of what the workload takes now and what it would take, because a deploy
    /// does not promise to shrink one workload before it grows another.
    ///
    /// # Errors
    /// `QUOTA_EXCEEDED`.
    pub fn charge(&self, cx: &Context, trial: &mut Tx, current: Option<&Current>) -> Result<()> {
        let view = trial.view().clone();
        let wanted = |row: &WorkloadRow| -> Result<Amounts> {
            let row = Snapshot::new(cx, &view).sized(row, &instances_of(&view, &row.id)?)?;
            Ok(Usage::of(&row, []).charge(row.count().into()))
        };

        let before = match current {
            Some(current) => wanted(&current.row)?,
            None => Amounts::default(),
        };
        let row = match current {
            Some(current) => WorkloadRow { spec: self.spec.clone(), ..current.row.clone() },
            None => apply::new_row(cx, &view, self.spec.clone()),
        };
        let after = wanted(&row)?;

        let most = after.combined(&before, u64::max);
        cx.ports.charge(trial, &row.spec.tenant, &row.subject(), most, Charging::Asked)
    }

    /// Whether it cannot run beside a workload that is on its way out: both want a fixed port, or write to one volume.
    #[must_use]
    pub fn displaces(&self, old: &WorkloadSpec) -> bool {
        let new = &self.spec;
        let has_port = |number| old.ports.iter().any(|port| port.port == Some(number));
        new.ports.iter().filter_map(|port| port.port).any(has_port)
            || new
                .written_remote_volumes()
                .any(|own| old.written_remote_volumes().any(|other| other == own))
            || (new.task.has_volumes()
                && old.task.has_volumes()
                && !new.shared_volumes().is_disjoint(&old.shared_volumes()))
    }
}

/// Starts the removal of a workload, as `workloads.remove` does.
pub fn start_removal(cx: &MethodContext, tx: &mut Tx, current: &Current) -> Result<WorkloadPlan> {
    let tenant = Some(current.spec.tenant.clone());
    Ok(change::remove(cx, tx, OneWorkload { workload: current.id.key(), tenant })?.plan)
}

/// Makes a trial transaction see the cluster as it will be when a workload is gone.
pub fn forget(cx: &Context, trial: &mut Tx, current: &Current) -> Result<()> {
    release_routes(cx, trial, current, |_| true)?;
    trial.delete(&WORKLOADS, &current.id.key())?;
    let (tenant, subject) = (&current.spec.tenant, current.row.subject());
    cx.ports.charge(trial, tenant, &subject, Amounts::default(), Charging::Settled)
}

/// Frees some routes of a workload, for another to ask for in the same transaction. Its spec stays as it is.
pub fn release_routes(
    cx: &Context,
    tx: &mut Tx,
    current: &Current,
    is_released: impl Fn(&RouteEntry) -> bool,
) -> Result<()> {
    let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(()) };
    if !current.spec.routes.iter().any(&is_released) {
        return Ok(());
    }

    let mut spec = current.spec.clone();
    spec.routes.retain(|route| !is_released(route));
    match routing.admit(cx, tx, &spec) {
        // It may have lost another of its routes before. That is for its own update to report.
        Err(error) if is_refusal(&error) => Ok(()),
        other => other,
    }
}

fn is_refusal(error: &palisade_contract::Error) -> bool {
    use palisade_contract::Code::{AccessDenied, Conflict};
    matches!(error.code, AccessDenied | Conflict)
}
