//! The defaults of 0.7.0 that the members of an app keep.
//!
//! A document is stored as it was written, and a step has no stored spec. So each deploy and each snapshot records the
//! exemptions beside its document, and a rollback or a restore brings them back with it.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, Result};
use palisade_state::{Tx, View};
use palisade_workloads::{
    exemptions,
    spec::{Exemption, Exemptions, WorkloadSpec},
};
use serde::{Deserialize, Serialize};

use crate::{
    admit::own_workload,
    records::{AppRow, Kind, Member},
    resolve::{Resolved, Resolver},
};

/// The exemptions of the members that have any, by short name, or `<schedule>/<step>`. What an earlier release stored has
/// no such map, and all its members are exempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Exempt(Option<BTreeMap<String, BTreeSet<Exemption>>>);

impl Exempt {
    /// `EXEMPT-1`: what these members keep from those that the app has now.
    pub(crate) fn admit(
        cx: &Context,
        tx: &mut Tx,
        app: &AppRow,
        resolved: &Resolved,
    ) -> Result<Self> {
        let view = tx.view().clone();
        let mut admitted = Vec::new();
        let workloads = resolved.workloads.iter().map(|item| (&item.member, &item.spec.spec));
        let steps = resolved.steps.iter().map(|item| (&item.member, &item.spec));
        for (member, spec) in workloads.chain(steps) {
            let mut spec = spec.clone();
            exemptions::admit(&view, &mut spec, deployed(cx, tx, app, member)?.as_ref())?;
            admitted.push((member.service.clone(), spec.exemptions));
        }
        for item in &resolved.schedules {
            let mut pipeline = item.spec.clone();
            pipeline.admit_exemptions(&view, own_schedule(tx, app, &item.member)?.as_ref())?;
            for task in pipeline.tasks() {
                admitted.push((task_key(&item.member.service, &task.name), task.exemptions));
            }
        }

        let listed = admitted
            .into_iter()
            .map(|(key, kept)| (key, kept.unwrap_or_else(|| Exemption::ALL.into())));
        Ok(Self(Some(listed.filter(|(_, kept)| !kept.is_empty()).collect())))
    }

    /// Those of one workload, step or task, as its spec has them.
    pub(crate) fn of(&self, key: &str) -> Exemptions {
        let kept = self.0.as_ref()?.get(key).cloned().unwrap_or_default();
        (kept.len() < Exemption::ALL.len()).then_some(kept)
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.0.is_none()
    }
}

/// The key of a task of a schedule.
pub(crate) fn task_key(schedule: &str, step: &str) -> String {
    format!("{schedule}/{step}")
}

/// The spec that a member has now. A schedule has one only if it is a single task.
pub(crate) fn deployed(
    cx: &Context,
    tx: &mut Tx,
    app: &AppRow,
    member: &Member,
) -> Result<Option<WorkloadSpec>> {
    Ok(match member.kind {
        Kind::Workload => own_workload(tx, &app.tenant, &app.name, &member.name)?
            .filter(|workload| !workload.is_removing)
            .map(|workload| workload.spec),
        Kind::Step => last_good_step(cx, tx.view(), app, &member.service)?,
        Kind::Schedule => own_schedule(tx, app, member)?.and_then(|schedule| schedule.only_task()),
        Kind::Volume => None,
    })
}

fn own_schedule(
    tx: &mut Tx,
    app: &AppRow,
    member: &Member,
) -> Result<Option<palisade_batch::Pipeline>> {
    let found = palisade_batch::apps::schedule(tx, &app.tenant, &member.name)?;
    Ok(found.filter(|schedule| schedule.app() == Some(app.name.as_str())))
}

fn last_good_step(
    cx: &Context,
    view: &View,
    app: &AppRow,
    service: &str,
) -> Result<Option<WorkloadSpec>> {
    let Some(good) = app.last_good(cx, view)? else { return Ok(None) };
    let document = app.document(view, good.version)?.unwrap_or_default();
    let Some(position) = document.steps.iter().position(|step| step.spec.name() == service) else {
        return Ok(None);
    };
    let resolver = Resolver::of(&document, app, good.network).exempting(&good.exempt);
    Ok(Some(resolver.one(Resolver::step, position)?.spec))
}
