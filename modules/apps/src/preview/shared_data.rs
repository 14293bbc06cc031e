//! Notices when an app and its copy would use one database outside both, whichever of them gets its address last.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Context, Result,
    harms::{Harm, HarmCheck, HarmKind},
};
use palisade_state::{Changes, Tx};
use serde_json::Value;

use crate::{
    clones::Permit,
    data::{each_task, items, specs},
    document::Document,
    project::vault::Vault,
    records::{APPS, AppRow, DOCUMENTS, numbered, scoped},
};

/// What the schemes of databases and queues, and the names of variables with their hosts, begin with.
const STORES: [&str; 13] = [
    "amqp",
    "clickhouse",
    "database",
    "db",
    "jdbc",
    "maria",
    "mongo",
    "mssql",
    "mysql",
    "pg",
    "postg",
    "redis",
    "sqlserver",
];

pub(crate) fn check() -> HarmCheck {
    HarmCheck::new(APPS.name(), find)
}

/// The environment variables and host paths of all tasks.
#[derive(Default)]
struct Settings {
    variables: BTreeMap<String, Vec<Value>>,
    written_paths: BTreeSet<String>,
}

impl Settings {
    fn of(mut document: Document) -> Self {
        let mut all = Self::default();
        for (_, spec) in specs(&mut document) {
            each_task(spec, |task| {
                for (name, value) in task["env"].as_object().into_iter().flatten() {
                    all.variables.entry(name.clone()).or_default().push(value.clone());
                }
                for mount in items(task, "/mounts").filter(|mount| mount["readOnly"] != true) {
                    if mount.as_object().and_then(crate::copies::Outside::of).is_some() {
                        all.written_paths.extend(mount["hostPath"].as_str().map(str::to_owned));
                    }
                }
            });
        }
        all
    }

    fn has(&self, name: &str, forms: &[Value]) -> bool {
        self.variables
            .get(name)
            .is_some_and(|values| values.iter().any(|value| forms.contains(value)))
    }
}

fn find(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    for change in changes.of(&APPS)? {
        let was_closed =
            change.before.as_ref().is_some_and(|before| before.forbids(Permit::Network));
        let version = change.before.map_or(0, |before| before.version);
        let Some(app) = change.after.filter(|after| after.version > version) else { continue };
        let Some(document) = tx.get(&DOCUMENTS, &numbered(&app.key(), app.version))? else {
            continue;
        };

        for (_, other) in APPS.with_prefix(tx.view(), scoped(&app.tenant, "").as_bytes())? {
            let other = other.value;
            if !copies(&app, &other) && !copies(&other, &app) {
                continue;
            }
            let shared =
                Vec::from_iter(newly_shared(cx, tx, (&app, &document), &other, was_closed)?)
                    .join(", ");
            if !shared.is_empty() {
                let (name, other) = (&app.name, &other.name);
                let message = format!(
                    "{name} could change the data of {other}, because both have the same {shared}"
                );
                let hint = format!(
                    "give it other values with --env-file, or with `palisade env set --app {name}`"
                );
                harms.push(
                    Harm::new(HarmKind::ShareData, format!("app/{name}"), message).hint(hint),
                );
            }
        }
    }
    Ok(harms)
}

fn copies(copy: &AppRow, app: &AppRow) -> bool {
    copy.original.as_ref().is_some_and(|original| original.name == app.name)
}

/// The variables and host paths that a new document has in common with another app, and that the last one lacked.
fn newly_shared(
    cx: &Context,
    tx: &Tx,
    (app, document): (&AppRow, &Document),
    other: &AppRow,
    was_closed: bool,
) -> Result<BTreeSet<String>> {
    let view = tx.view();
    let new = Settings::of(document.clone());
    let old = Settings::of(app.last_document(view)?);
    let theirs = Settings::of(other.last_document(view)?);
    let mut vault = Vault::new(cx, view, app)?;

    let mut shared = &(&new.written_paths & &theirs.written_paths) - &old.written_paths;
    // A clone reaches no database outside it until its network is opened.
    if app.forbids(Permit::Network) || other.forbids(Permit::Network) {
        return Ok(shared);
    }
    for (name, values) in &theirs.variables {
        for value in values {
            let text = match value["secret"].as_str() {
                Some(secret) => vault.open_text(secret)?,
                None => value.as_str().map(str::to_owned),
            };
            let Some(text) = text.filter(|text| is_outside_store(name, text)) else { continue };

            let forms = [
                value.clone(),
                serde_json::json!({ "secret": vault.add_value(&text)? }),
                text.into(),
            ];
            if new.has(name, &forms) && (was_closed || !old.has(name, &forms)) {
                shared.insert(name.clone());
            }
        }
    }
    Ok(shared)
}

/// Whether a variable has the address of a database or a queue that is not a service of its own app.
fn is_outside_store(name: &str, value: &str) -> bool {
    let is_store =
        |word: &str| STORES.iter().any(|store| word.to_ascii_lowercase().starts_with(store));
    let address = match value.split_once("://") {
        Some((scheme, rest)) if is_store(scheme) => rest.rsplit('@').next().unwrap_or_default(),
        None if name.to_ascii_uppercase().contains("HOST") && name.split('_').any(is_store) => {
            value
        }
        _ => return false,
    };
    let host = address.split([':', '/', '?', ';']).next().unwrap_or_default();
    host.contains('.') && !host.starts_with("127.") && host != "0.0.0.0"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_database_outside_the_app_counts() {
        for (name, value, is_outside) in [
            ("DATABASE_URL", "postgres://shop:a@db.example.com/shop", true),
            ("SPRING_URL", "jdbc:mysql://10.0.0.5:3306/shop", true),
            ("WORDPRESS_DB_HOST", "db.example.com:3306", true),
            ("DATABASE_URL", "postgres://shop:a.b@db/shop.main", false),
            ("REDIS_HOST", "127.0.0.1", false),
            ("SENTRY_DSN", "https://key@errors.example.com/1", false),
            ("MAIL_HOST", "mail.example.com", false),
        ] {
            assert_eq!(is_outside_store(name, value), is_outside, "{name}={value}");
        }
    }
}
