//! `APP-8`: a preview or a staging copy that has a credential of production gets a clone's limits on the network and on
//! schedules, so that it cannot mail production's customers or write to its buckets.
//!
//! Each deploy decides again, so the limits end once the copy has its own values.

use std::collections::BTreeSet;

use palisade_contract::{
    MethodContext, Result,
    harms::{self, Harm, HarmKind},
    secrets::APP_VALUE_PREFIX,
};
use palisade_credentials::credential_in;
use palisade_state::{Tx, View};
use palisade_workloads::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::shared_values::{in_file, outside_url};
use crate::{
    clones::{Permit, Permits},
    copies,
    data::{each_task, specs},
    document::Document,
    methods::Request,
    project::{secrets_in, vault::Vault},
    records::{APPS, AppRow, Cause, scoped},
};

/// The limits, each with what it means for the copy.
const LIMITS: [(Permit, &str); 2] = [
    (Permit::Network, "its containers connect only to each other"),
    (Permit::Schedules, "it runs no schedules"),
];

/// The credentials that a copy has in common with production.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SharedCredentials {
    /// The copy's variables and secrets that have them.
    pub names: BTreeSet<String>,
    /// The limits that a user has lifted.
    pub permits: Permits,
}

impl SharedCredentials {
    pub(crate) fn forbids(&self, permit: Permit) -> bool {
        !self.names.is_empty() && !self.permits.contains(&permit)
    }

    fn listed(&self) -> String {
        Vec::from_iter(self.names.iter().map(String::as_str)).join(", ")
    }

    fn warning(&self, row: &AppRow) -> Option<String> {
        let limits = LIMITS.into_iter().filter(|(permit, _)| self.forbids(*permit));
        let (permits, effects): (Permits, Vec<&str>) = limits.unzip();
        (!effects.is_empty()).then(|| {
            format!(
                "this copy has the same {} as production, so {}; give it its own values with --env-file, or run \
                 `palisade app permit {} {}`",
                self.listed(),
                effects.join(", and "),
                row.argument(),
                Permit::list(&permits),
            )
        })
    }
}

/// A place in a document that may have a credential.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Setting {
    Variable {
        name: String,
        text: String,
    },
    HiddenVariable {
        name: String,
        secret: String,
    },
    Secret(String),
    /// A credential in the mounted file at this path.
    Mounted {
        path: String,
        value: String,
    },
}

struct Credential {
    /// That of its variable or its secret.
    name: String,
    value: Vec<u8>,
}

fn add_settings(task: &Value, found: &mut BTreeSet<Setting>) {
    for (name, value) in task["env"].as_object().into_iter().flatten() {
        let name = name.clone();
        if let Some(text) = value.as_str().filter(|text| credential_in(&name, text).is_some()) {
            found.insert(Setting::Variable { name, text: text.to_owned() });
        } else if let Some(secret) = value["secret"].as_str() {
            found.insert(if secret.starts_with(APP_VALUE_PREFIX) {
                Setting::HiddenVariable { name, secret: secret.to_owned() }
            } else {
                Setting::Secret(secret.to_owned())
            });
        }
    }

    for (path, file) in task["files"].as_object().into_iter().flatten() {
        let text = file.as_str().or(file["content"].as_str()).unwrap_or_default();
        let mounted =
            |value: &str| Setting::Mounted { path: path.clone(), value: value.to_owned() };
        found.extend(in_file(text).into_iter().map(mounted));
    }

    let files = serde_json::json!({ "files": task["files"] });
    found.extend(secrets_in(files).into_iter().map(Setting::Secret));
    for rest in task.to_string().split("${secret:").skip(1) {
        found.extend(rest.split_once('}').map(|(name, _)| Setting::Secret(name.to_owned())));
    }
}

fn settings(mut document: Document) -> BTreeSet<Setting> {
    let mut found = BTreeSet::new();
    for (_, spec) in specs(&mut document) {
        each_task(spec, |task| add_settings(task, &mut found));
    }
    found
}

fn credentials(vault: &mut Vault, settings: BTreeSet<Setting>) -> Result<Vec<Credential>> {
    let mut found = Vec::new();
    for setting in settings {
        let (name, text) = match setting {
            Setting::Variable { name, text } => (name, text),
            Setting::HiddenVariable { name, secret } => {
                (name, vault.open_text(&secret)?.unwrap_or_default())
            }
            Setting::Secret(name) => {
                found.extend(vault.open(&name)?.map(|value| Credential { name, value }));
                continue;
            }
            Setting::Mounted { path, value } => {
                found.push(Credential { name: path, value: value.into() });
                continue;
            }
        };
        if let Some(value) = credential_in(&name, &text).or_else(|| outside_url(&text)) {
            // A dry run names secrets that are not stored yet. This lets the vault open one that has the same text.
            vault.add_value(&text)?;
            found.push(Credential { name, value: value.into() });
        }
    }
    Ok(found)
}

/// The settings of a copy's original. If its files name none, those of the apps that have one of its services.
fn of_production(view: &View, copy: &AppRow, document: &Document) -> Result<BTreeSet<Setting>> {
    let mut found = BTreeSet::new();
    for (_, other) in APPS.with_prefix(view, scoped(&copy.tenant, "").as_bytes())? {
        let other = other.value;
        let is_original = other.name == copy.original_name();
        if is_original || (copy.original.is_none() && !other.is_copy()) {
            let theirs = other.last_document(view)?;
            if is_original || !theirs.names().is_disjoint(&document.names()) {
                found.extend(settings(theirs));
            }
        }
    }
    Ok(found)
}

/// The names of a request's credentials that are production's. `before` has those of the last deploy.
fn shared_names(
    cx: &MethodContext,
    view: &View,
    (row, before): (&AppRow, &BTreeSet<String>),
    request: &Request,
) -> Result<BTreeSet<String>> {
    let own = settings(request.document.clone());
    if own.is_empty() {
        return Ok(BTreeSet::new());
    }

    let mut vault = Vault::new(&cx.context, view, row)?.with_pending(request.new_secrets.clone());
    let mut theirs = credentials(&mut vault, of_production(view, row, &request.document)?)?;
    // A key that production has replaced since may still be valid.
    let earlier = credentials(&mut vault, settings(row.last_document(view)?))?;
    theirs.extend(earlier.into_iter().filter(|credential| before.contains(&credential.name)));

    let mut own = credentials(&mut vault, own)?;
    own.retain(|credential| theirs.iter().any(|other| other.value == credential.value));
    Ok(own.into_iter().map(|credential| credential.name).collect())
}

/// Decides the limits of a deploy, and gives them to its request and its app. Returns a warning that names them.
pub(crate) fn settle(
    cx: &MethodContext,
    view: &View,
    row: &mut AppRow,
    request: &mut Request,
) -> Result<Option<String>> {
    // A clone has these limits whatever its values, and a copy from before 0.8.0 keeps what it has.
    let is_new = row.version == 0 && request.cause == Cause::Up && request.restore.is_none();
    if is_new && row.is_copy() && row.cloned.is_none() {
        row.shared_credentials = Some(SharedCredentials::default());
    }
    let Some(mut shared) = row.shared_credentials.clone() else { return Ok(None) };

    shared.names = shared_names(cx, view, (row, &shared.names), request)?;
    shared.permits.extend(&request.permits);
    if !shared.names.is_empty() && cx.context.consent().allows(HarmKind::ShareData) {
        shared.permits.extend(LIMITS.map(|(permit, _)| permit));
    }

    let warning = shared.warning(row);
    request.shared_credentials = Some(shared.clone());
    row.shared_credentials = Some(shared);
    Ok(warning)
}

/// Refuses specs that the limit on the network cannot confine, as without the cluster network.
pub(crate) fn check(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    specs: &[WorkloadSpec],
) -> Result<()> {
    let shared = row.shared_credentials.as_ref();
    let Some(shared) = shared.filter(|shared| shared.forbids(Permit::Network)) else {
        return Ok(());
    };
    let Some(reason) = specs.iter().find_map(copies::checks::escapes_network) else {
        return Ok(());
    };

    let name = &row.name;
    let message = format!(
        "{name} has the same {} as production, and cannot be kept from using that outside: {reason}",
        shared.listed()
    );
    let hint = format!(
        "give it its own values with --env-file, or with `palisade env set --app {}`",
        row.argument()
    );
    let harm = Harm::new(HarmKind::ShareData, format!("app/{name}"), message).hint(hint);
    harms::admit(&cx.context, tx, vec![harm])
}
