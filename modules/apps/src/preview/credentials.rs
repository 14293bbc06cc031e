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
use palisade_state::{Tx, View};
use palisade_workloads::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    clones::{Permit, Permits},
    copies,
    data::{each_task, specs},
    document::Document,
    methods::Request,
    project::{secrets_in, vault::Vault},
    records::{APPS, AppRow, Cause, scoped},
};

/// A word in a variable's name that makes it a credential, or the end of one, as in `PGPASSWORD`.
const ENDINGS: [&str; 6] = ["APIKEY", "CREDENTIALS", "PASSWD", "PASSWORD", "SECRET", "TOKEN"];
/// These also end ordinary words, so they count only by themselves.
const WORDS: [&str; 6] = ["KEY", "KEYS", "PASS", "PASSPHRASE", "PW", "PWD"];
/// The values of settings such as `ALLOW_EMPTY_PASSWORD`.
const NO_VALUES: [&str; 9] = ["", "0", "1", "false", "no", "off", "on", "true", "yes"];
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
    Variable { name: String, text: String },
    HiddenVariable { name: String, secret: String },
    Secret(String),
}

struct Credential {
    /// That of its variable or its secret.
    name: String,
    value: Vec<u8>,
}

/// The part of a variable's value that is a credential.
fn credential_in<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    let user = value.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
    if let Some((_, password)) = user.and_then(|(user, _)| user.split_once(':')) {
        return Some(password).filter(|password| !password.is_empty());
    }

    let name = name.to_ascii_uppercase();
    let is_telling =
        |word: &str| WORDS.contains(&word) || ENDINGS.iter().any(|ending| word.ends_with(ending));
    let has_word = name.split(|letter: char| !letter.is_ascii_alphabetic()).any(is_telling);
    // A path is no credential. The secret behind it is compared by itself.
    let is_path = name.ends_with("_FILE") || value.starts_with("/run/secrets/");
    let has_value = !NO_VALUES.contains(&value.to_ascii_lowercase().as_str());
    (has_word && has_value && !is_path).then_some(value)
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
        };
        if let Some(value) = credential_in(&name, &text) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_known_by_its_name_or_its_url() {
        for (name, value, credential) in [
            ("STRIPE_KEY", "sk", Some("sk")),
            ("PGPASSWORD", "pw", Some("pw")),
            ("mail.apiKey", "k", Some("k")),
            ("MAIL_URL", "smtp://shop:p@w@mail.test:25", Some("p@w")),
            ("SITE", "https://shop.test:8443/", None),
            ("TZ", "UTC", None),
            ("KEYBOARD_MONKEY", "us", None),
            ("ALLOW_EMPTY_PASSWORD", "Yes", None),
            ("POSTGRES_PASSWORD_FILE", "/run/pw", None),
        ] {
            assert_eq!(credential_in(name, value), credential, "{name}={value}");
        }
    }
}
