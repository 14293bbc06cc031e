//! Keeps the members that do not change in the form in which an earlier release deployed them. See
//! [`crate::project::deferred`].

use std::collections::BTreeSet;

use palisade_contract::{MethodContext, Result};
use palisade_state::Tx;
use serde_json::Value;

use super::Request;
use crate::{
    document::{Document, Network},
    project::deferred::earlier_form,
    records::AppRow,
};

/// Each member's short name, and its spec or its pipeline.
fn members(document: &mut Document) -> impl Iterator<Item = (String, &mut Value)> {
    let workloads = document.workloads.iter_mut().map(|spec| &mut spec.value);
    let steps = document.steps.iter_mut().map(|step| &mut step.spec.value);
    let schedules = document.schedules.iter_mut().map(|schedule| &mut schedule.value);
    let all = workloads.chain(steps).chain(schedules);
    all.map(|member| (member["name"].as_str().unwrap_or_default().to_owned(), member))
}

/// Gives the members with these names their earlier form. Returns those that this changes, each with whether it then
/// equals the deployed one.
fn restore(
    document: &mut Document,
    deployed: &mut Document,
    names: &BTreeSet<String>,
) -> Vec<(String, bool)> {
    let mut restored = Vec::new();
    for (name, member) in members(document).filter(|(name, _)| names.contains(name)) {
        let Some((_, old)) = members(deployed).find(|(other, _)| *other == name) else { continue };
        let earlier = earlier_form(old, member);
        if earlier != *member {
            restored.push((name, earlier == *old));
            *member = earlier;
        }
    }
    restored
}

/// Changes the request's document, and returns a note if it does.
pub(super) fn keep(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    request: &mut Request,
    network: Network,
) -> Result<Option<String>> {
    let mut names = request.unedited.clone();
    names.retain(|name| {
        let is_forced = request.part.as_ref().is_some_and(|part| part.recreate.contains(name));
        request.scope.touches(name) && !is_forced
    });
    if names.is_empty() {
        return Ok(None);
    }
    let mut deployed = match row.last_good(&cx.context, tx.view())? {
        Some(good) => row.document(tx.view(), good.version)?.unwrap_or_default(),
        None => row.last_document(tx.view())?,
    };

    // Only a plan shows whether a workload restarts for another reason, such as a new image or secret.
    let sent = request.document.clone();
    let exempt = request.exempt.clone();
    let restored = restore(&mut request.document, &mut deployed, &names);
    let mut resolved = request.resolve(cx, tx, row, network)?;
    let plan = request.plan(tx, row, &mut resolved)?;

    let mut kept = BTreeSet::new();
    for (name, is_same) in restored {
        let mut workloads = plan.workloads.iter().zip(&resolved.workloads);
        let stays = match workloads.find(|(_, item)| item.member.service == name) {
            Some((planned, item)) => {
                planned.current.as_ref().is_some_and(|now| now.spec.same_process(&item.spec.spec))
            }
            None => is_same,
        };
        if stays {
            kept.insert(name);
        }
    }

    request.document = sent;
    request.exempt = exempt;
    restore(&mut request.document, &mut deployed, &kept);
    let listed = Vec::from_iter(kept).join(" ");
    Ok((!listed.is_empty()).then(|| {
        format!(
            "some settings of the files apply only when their service next changes; to apply them now, run \
             `palisade up --force-recreate {listed}`"
        )
    }))
}
