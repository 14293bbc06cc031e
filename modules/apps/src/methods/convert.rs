//! `apps.convert` and `apps.stage`, with which a client that has images to build prepares `apps.up`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_compose::{Bundle, Conversion, Finding};
use palisade_contract::{Check, Code, Error, MethodContext, Problems, Result};
use palisade_state::{Tx, View, json::from_value};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::project::{
    convert::{Held, refuse},
    record,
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
    /// What cannot be converted. If there is anything, only `variables` and `clientVariables` are set too.
    refusals: Vec<ComposeFinding>,
    /// Where it differs from what Compose would do.
    notes: Vec<ComposeFinding>,
    /// The app's variables that are overridden, and the missing files whose deployed content is used.
    warnings: Vec<String>,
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

/// Returns the conversion, and the id of its record unless it is refused.
fn run(
    cx: &MethodContext,
    view: &View,
    held: &mut Held,
    project: &Value,
) -> Result<(Conversion, String)> {
    // The parser's message could quote a password.
    let bundle: Bundle = from_value(project).map_err(|_| {
        Error::new(Code::InvalidInput, "the project is not one that `palisade up` has gathered")
            .hint("to deploy Compose files through REST, use POST /apps/{app}/deploy")
    })?;
    let mut record = held.record.clone();
    let conversion = held.convert(cx, view, &bundle, &record)?;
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
    Ok((conversion, record.id()))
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
    let (conversion, record) = run(cx, view, &mut held, &input.project)?;

    let response = AppConversion {
        refusals: listed(conversion.refusals),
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
        warnings: conversion.warnings,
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
    let (conversion, record) = run(cx, tx.view(), &mut held, &input.project)?;
    refuse(&conversion.refusals)?;
    if record != input.record {
        return Err(record::outdated());
    }

    held.vault.store(cx, tx, &input.secrets)?;
    Ok(AppStaging { record })
}
