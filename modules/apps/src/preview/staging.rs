//! `APP-8`: gives a staging copy its own hosts, ports and data where its files ask for those of the original.
//!
//! What the user has made different, as with `--var`, stays as it is written.

use std::collections::BTreeSet;

use palisade_contract::{Result, upgrade::require_release};
use palisade_state::Tx;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    hosts,
    isolation::{Outside, SPEC_TEXTS, TASK_TEXTS, free_fixed_ports, replace_tcp_routes},
};
use crate::{
    clones::Permit,
    data::{each_task, items, specs},
    document::Document,
    records::{AppRow, Original},
};

/// Something that an app and its copy must not both have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Claim {
    Route {
        host: String,
        path: String,
    },
    Port(u64),
    /// A volume's `name`.
    Volume(String),
    /// Writable data from outside the app, by [`Outside::volume`].
    Data(String),
}

fn ports(spec: &Value) -> Vec<u64> {
    let numbers = |(list, field): (&str, &'static str)| {
        spec[list].as_array().into_iter().flatten().filter_map(move |entry| entry[field].as_u64())
    };
    [("ports", "port"), ("routes", "tcp")].into_iter().flat_map(numbers).collect()
}

fn claims(mut document: Document) -> BTreeSet<Claim> {
    let named = document.volumes.iter().filter(|entry| !entry.name.is_empty());
    let mut all = BTreeSet::from_iter(named.map(|entry| Claim::Volume(entry.name.clone())));

    for (_, spec) in specs(&mut document) {
        all.extend(ports(spec).into_iter().map(Claim::Port));
        for route in items(spec, "/routes") {
            // With `moveTo`, the original hands the route over.
            let Some(host) = route["host"].as_str().filter(|_| route["moveTo"].is_null()) else {
                continue;
            };
            let path = route["path"].as_str().unwrap_or_default().trim_end_matches('/').to_owned();
            all.insert(Claim::Route { host: host.to_ascii_lowercase(), path });
        }
        each_task(spec, |task| {
            for mount in items(task, "/mounts").filter(|mount| mount["readOnly"] != true) {
                all.extend(
                    mount
                        .as_object()
                        .and_then(Outside::of)
                        .map(|outside| Claim::Data(outside.volume)),
                );
            }
        });
    }
    all
}

/// What a clone gives up of a snapshot's document. That includes the routes which its source was handing over.
pub fn claims_of_clone(document: &Document) -> BTreeSet<Claim> {
    let mut document = document.clone();
    for (_, spec) in specs(&mut document) {
        for route in items(spec, "/routes").filter_map(Value::as_object_mut) {
            route.remove("moveTo");
        }
    }
    claims(document)
}

fn hosts_of(app: &str, claims: &BTreeSet<Claim>) -> BTreeSet<String> {
    let host = |claim: &Claim| match claim {
        Claim::Route { host, .. } => hosts::to_replace(app, host),
        _ => None,
    };
    claims.iter().filter_map(host).collect()
}

/// A value of the original's variables, as its copy gets it.
pub fn with_own_hosts(value: &str, app: &str, original: &Document) -> String {
    hosts::replaced(value, app, &hosts_of(app, &claims(original.clone())))
}

/// Records the original of a new app, and rewrites the document of a staging copy. Returns warnings.
pub fn separate(
    tx: &mut Tx,
    row: &mut AppRow,
    copy_of: Option<&str>,
    document: &mut Document,
) -> Result<Vec<String>> {
    // An app that has run with shared data would lose it.
    let named =
        copy_of.filter(|name| (row.version == 0 || row.preview.is_some()) && *name != row.name);
    let Some(name) = row.original.as_ref().map(|original| original.name.as_str()).or(named) else {
        return Ok(Vec::new());
    };
    require_release(tx.view(), 6, "staging copies")?;
    let other = AppRow::read_or_new(tx, &row.tenant, name)?;
    let theirs = other.last_document(tx.view())?;
    // One folder can hold the files of unrelated apps.
    if row.original.is_none() && theirs.names().is_disjoint(&document.names()) {
        return Ok(Vec::new());
    }

    let publishes = !row.forbids(Permit::Ports);
    let had = claims(row.last_document(tx.view())?);
    let original = row.original.get_or_insert(Original { name: other.name, ..Original::default() });
    if row.preview.is_some() {
        return Ok(Vec::new());
    }

    let contested = &(&claims(theirs) & &claims(document.clone())) - &had;
    original.contested.extend(contested);
    let warnings = rewrite(&row.name, &original.contested, publishes, document);
    Ok(warnings
        .into_iter()
        .map(|what| format!("as a copy of {}, it {what}", original.name))
        .collect())
}

fn rewrite(
    app: &str,
    contested: &BTreeSet<Claim>,
    publishes: bool,
    document: &mut Document,
) -> BTreeSet<String> {
    let hosts = hosts_of(app, contested);
    let replace_hosts = |value: &mut Value, pointers: &[&str]| {
        for pointer in pointers {
            if let Some(setting) = value.pointer_mut(pointer) {
                hosts::replace_in(setting, app, &hosts);
            }
        }
    };

    let mut warnings = BTreeSet::new();
    for entry in document
        .volumes
        .extract_if(.., |entry| contested.contains(&Claim::Volume(entry.name.clone())))
    {
        warnings.insert(format!("has its own volume in place of {}", entry.name));
    }

    for (_, spec) in specs(document) {
        if let Some(port) =
            ports(spec).into_iter().find(|port| contested.contains(&Claim::Port(*port)))
        {
            if publishes {
                warnings.insert(format!(
                    "publishes a free port in place of {port}; `palisade ps` shows it"
                ));
            }
            free_fixed_ports(spec);
            replace_tcp_routes(spec);
        }
        for route in items(spec, "/routes") {
            if let Some(Value::String(host)) = route.get_mut("host")
                && hosts::to_replace(app, host).is_some_and(|name| hosts.contains(&name))
            {
                *host = hosts::of_route(app, host);
            }
        }
        replace_hosts(spec, &SPEC_TEXTS);

        let can_share = spec["mode"] != "perNode";
        each_task(spec, |task| {
            replace_hosts(task, &TASK_TEXTS);
            for mount in items(task, "/mounts").filter_map(Value::as_object_mut) {
                if let Some(outside) = Outside::of(mount)
                    && contested.contains(&Claim::Data(outside.volume.clone()))
                {
                    warnings.insert(outside.replace(mount, can_share));
                }
            }
        });
    }
    warnings
}
