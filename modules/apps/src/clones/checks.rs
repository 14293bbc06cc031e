//! Refuses a deploy or a command that would break one of the invariants of clones.

use palisade_contract::{Code, Context, Error, Result};
use palisade_state::View;
use serde_json::Value;

use super::{Cloned, OnlyIn};
use crate::{
    copies::{self, Case},
    document::Document,
    methods::Request,
    records::AppRow,
    resolve::Resolved,
};

/// Checks a deploy of an app, if that is a clone. `row` does not have the new members yet.
pub(crate) fn deploy(
    cx: &Context,
    view: &View,
    row: &AppRow,
    request: &Request,
    resolved: &Resolved,
) -> Result<()> {
    let Some(cloned) = &row.cloned else { return Ok(()) };
    if row.version > 0 && cloned.trial.is_some() {
        return Err(Error::new(
            Code::InvalidState,
            format!("app {} only exists to test a backup", row.name),
        )
        .hint("`palisade app clone` creates a clone that stays"));
    }

    copies::checks::limits(row, &resolved.specs())?;
    steps(cloned, request)?;
    copies::checks::names_are_free(cx, view, row, resolved, Case::Cloned)
}

/// Whether a workload's spec in a document lets clients outside the app connect to it.
pub(crate) fn is_exposed(spec: &Value) -> bool {
    let mut ports = spec["ports"].as_array().into_iter().flatten();
    has_routes(spec) || ports.any(|port| port["publish"] == true || port["port"].is_number())
}

fn has_routes(spec: &Value) -> bool {
    spec["routes"].as_array().is_some_and(|routes| !routes.is_empty())
}

/// `CLONE-3`
fn steps(cloned: &Cloned, request: &Request) -> Result<()> {
    let document = &request.document;
    for step in cloned.pending_steps.iter().filter(|_| cloned.trial.is_none()) {
        if document.only_in(step) != Some(OnlyIn::Clone) || !request.scope.touches(step) {
            return Err(Error::new(
                Code::InvalidState,
                format!("the step {step} has not succeeded in this clone yet"),
            )
            .hint("deploy the whole app, with that step"));
        }
        let awaited = document.ancestors(step);
        if let Some(spec) = document
            .workloads
            .iter()
            .find(|spec| has_routes(&spec.value) && awaited.contains(spec.name()))
        {
            let detail = format!(
                "the step {step} must end before the routes of {} open, but it waits for that service",
                spec.name()
            );
            return Err(Error::new(Code::InvalidState, detail)
                .hint("let it depend only on services without routes, such as the database"));
        }
    }
    Ok(())
}

/// `CLONE-3`: refuses to run a step for clones as a command in another app.
pub(crate) fn command(row: &AppRow, document: &Document, service: &str) -> Result<()> {
    document.only_in(service).map_or(Ok(()), |_| require_clone(row, service))
}

/// As [`command`], for a converted project. Its document may have invalid members that the command does not need.
pub(crate) fn command_of_project(row: &AppRow, document: &Value, service: &str) -> Result<()> {
    let mut steps = document["steps"].as_array().into_iter().flatten();
    let step = steps.find(|step| step["spec"]["name"] == service && !step["onlyIn"].is_null());
    step.map_or(Ok(()), |_| require_clone(row, service))
}

fn require_clone(row: &AppRow, service: &str) -> Result<()> {
    if row.cloned.is_some() {
        return Ok(());
    }
    Err(Error::new(
        Code::InvalidState,
        format!("{service} runs only in clones, and app {} is not one", row.name),
    )
    .hint("`palisade app clone` creates one"))
}
