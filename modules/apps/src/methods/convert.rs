//! `apps.convert` and `apps.stage`, with which a client that has images to build prepares `apps.up`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_compose::{Bundle, Conversion, Finding, Merged, checkout::Checkout};
use palisade_contract::{Check, Code, Error, MethodContext, Problems, Result, Warnings};
use palisade_state::{Tx, View, json::from_value, planted};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::project::{
    convert::{Held, refuse},
    record::{self, Record},
    variables,
};

/// Input of `apps.convert`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ConvertApp {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The project's files, variables and flags, as `palisade up` gathers them.
    #[schemars(extend("writeOnly" = true))]
    project: Value,
    /// Convert it for the cluster network, although the app runs outside it.
    #[serde(default)]
    join_network: bool,
    /// Allow routes without protection at addresses that a Traefik middleware may protect.
    #[serde(default)]
    open_routes: bool,
    /// The history of the checkout and its owner's choices, as `palisade up` keeps them. Default: it has none.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    checkout: Option<Value>,
}

/// Input of `apps.stage`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct StageApp {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The project, as for `apps.convert`.
    #[schemars(extend("writeOnly" = true))]
    project: Value,
    /// Convert it for the cluster network, although the app runs outside it.
    #[serde(default)]
    join_network: bool,
    /// The checkout, as for `apps.convert`.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    checkout: Option<Value>,
    /// The `record` that `apps.convert` has returned.
    record: String,
    /// Which of its `missing` secrets to store.
    secrets: BTreeSet<String>,
}

impl Check for ConvertApp {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
    }
}

impl Check for StageApp {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
    }
}

/// A message about a key of a Compose file.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ComposeFinding {
    /// Such as `services.web.ports[0]`.
    path: String,
    /// What is the matter, and what to do.
    message: String,
}

/// A converted project.
#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AppConversion {
    /// What cannot be converted. If there is anything, there is no `document`.
    refusals: Vec<ComposeFinding>,
    /// The variables and secrets on which the checkout's owner has to decide. `apps.stage` refuses until then.
    conflicts: Vec<ComposeFinding>,
    /// The keyed hashes that the checkout is to remember.
    seen: Value,
    /// Where it differs from what Compose would do.
    notes: Vec<ComposeFinding>,
    /// The app's variables that are overridden, and the missing files whose deployed content is used.
    warnings: Warnings,
    /// The names of the app's variables.
    variables: Vec<String>,
    /// The values of the variables in paths, image names and builds, which the client needs.
    client_variables: BTreeMap<String, String>,
    /// The input of `apps.up`, without the digests of built images and sent files.
    document: Value,
    /// By service, the pointer of its built image in the document.
    builds: BTreeMap<String, String>,
    /// The files and directories to send, each with its `path`, its `volume` and the `pointers` of its mounts.
    seeds: Value,
    /// The `record` for `apps.stage` and `apps.up`.
    record: String,
    /// Whether that is the app's present record.
    is_current: bool,
    /// The secrets that `apps.stage` has to store first.
    missing: Vec<String>,
}

/// The response of `apps.stage`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct AppStaging {
    /// The `record` for `apps.up`.
    record: String,
}

/// `APP-14`: takes from a checkout's project only what its owner has changed.
fn merge(held: &Held, project: &Value, checkout: Option<&Value>) -> Result<Merged> {
    // The parser's message could quote a password.
    let invalid = |_| {
        Error::new(Code::InvalidInput, "the project is not one that `palisade up` has gathered")
            .hint("to deploy Compose files through REST, use POST /apps/{app}/deploy")
    };
    let mut bundle: Bundle = from_value(project).map_err(invalid)?;
    let checkout: Option<Checkout> = checkout.map(from_value).transpose().map_err(invalid)?;
    bundle.edits.clear();
    if planted::named("checkout-replaces-values") {
        return Ok(Merged { bundle, ..Merged::default() });
    }

    let mut options = held.options.clone();
    options.app_variables = held.vault.variables(&held.record)?;
    options.app_templates = held.record.templates();
    let deployed = held.files.as_ref().map(|files| &files.bundle);
    Ok(bundle.merge(deployed, checkout.as_ref(), &options))
}

/// Returns the conversion, and the id of its record unless it is refused.
fn run(
    cx: &MethodContext,
    view: &View,
    held: &mut Held,
    bundle: &Bundle,
) -> Result<(Conversion, String)> {
    let mut record = held.record.clone();
    variables::apply_edits(cx, view, &mut held.vault, &mut record, &bundle.edits)?;
    let mut conversion = held.convert(cx, view, bundle, &record)?;
    conversion.bundle.edits.clone_from(&bundle.edits);
    if conversion.refusals.is_empty() {
        // `apps.run` gets only the spec of such a service, which does not say where it may run.
        if let Some(service) = bundle.service_to_run() {
            crate::clones::checks::command_of_project(
                &held.row,
                &conversion.app.document,
                service,
            )?;
        }
        held.add_files(&mut record, conversion.bundle.clone(), &conversion.app)?;
    }
    // `apps.up` starts from the app's variables too, and finds the edits in the files.
    Ok((conversion, Record { files: record.files, ..held.record.clone() }.id()))
}

/// Tells the user what a merge has decided. A CLI that sends no checkout knows neither conflicts nor the flags.
fn explain(conversion: &mut Conversion, merged: &mut Merged, has_checkout: bool) {
    if !has_checkout {
        conversion.warnings.extend(conversion.ignored_edit.take());
        for mut conflict in merged.conflicts.drain(..) {
            conflict.message += "; upgrade `palisade`, which lets you choose";
            conversion.refusals.push(conflict);
        }
    }
    if has_checkout && !merged.kept.is_empty() {
        let names = Vec::from_iter(merged.kept.iter().map(String::as_str)).join(", ");
        conversion.warnings.push(format!(
            "what is deployed stays, although this checkout differs: {names}; --use-local=NAME replaces one"
        ));
    }
    for name in &merged.repeated {
        conversion.warnings.push(format!(
            "using --var {name} of an earlier deploy; `palisade env unset {name}` removes it"
        ));
    }
    // The client must not build with a value that the deploy does not have.
    for name in &merged.kept_for_client {
        conversion.client_variables.entry(name.clone()).or_default();
    }
}

fn listed(findings: Vec<Finding>) -> Vec<ComposeFinding> {
    findings.into_iter().map(|Finding { path, message }| ComposeFinding { path, message }).collect()
}

pub(crate) fn convert(cx: &MethodContext, view: &View, input: ConvertApp) -> Result<AppConversion> {
    let mut held = Held::read(cx, &mut Tx::new(view.clone()), &input.tenant, &input.app)?;
    held.options.has_network |= input.join_network;
    if input.open_routes {
        held.options.open_addresses = None;
    }
    let mut merged = merge(&held, &input.project, input.checkout.as_ref())?;
    let (mut conversion, record) = run(cx, view, &mut held, &merged.bundle)?;
    explain(&mut conversion, &mut merged, input.checkout.is_some());

    let response = AppConversion {
        refusals: listed(conversion.refusals),
        conflicts: listed(merged.conflicts),
        seen: json!(merged.seen),
        variables: held.record.variables.keys().cloned().collect(),
        client_variables: conversion.client_variables,
        ..AppConversion::default()
    };
    if !response.refusals.is_empty() {
        return Ok(response);
    }

    let app = conversion.app;
    Ok(AppConversion {
        notes: listed(app.notes),
        warnings: Warnings::harmless(conversion.warnings),
        document: app.document,
        builds: app
            .builds
            .into_iter()
            .flat_map(|build| build.services.into_iter().zip(build.pointers))
            .collect(),
        seeds: json!(app.seeds),
        is_current: record == held.record.id(),
        record,
        missing: held.vault.pending(),
        ..response
    })
}

pub(crate) fn stage(cx: &MethodContext, tx: &mut Tx, input: StageApp) -> Result<AppStaging> {
    let mut held = Held::read(cx, tx, &input.tenant, &input.app)?;
    held.options.has_network |= input.join_network;
    held.options.open_addresses = None;
    let merged = merge(&held, &input.project, input.checkout.as_ref())?;
    refuse(&merged.conflicts).map_err(|error| error.hint("run the command again"))?;
    let (conversion, record) = run(cx, tx.view(), &mut held, &merged.bundle)?;
    refuse(&conversion.refusals)?;
    if record != input.record {
        return Err(record::outdated());
    }

    held.vault.store(cx, tx, &input.secrets)?;
    Ok(AppStaging { record })
}
