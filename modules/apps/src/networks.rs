//! `APP-13`: decides which of the networks with a `name` an app shares with others.
//!
//! A network that it may not share loses its name, and so stays the app's own. The result is what the app stores, so
//! consent is needed only once.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Code, Error, MethodContext, Result, harms::HarmKind};
use palisade_state::Tx;
use palisade_workloads::{
    apps::access::newest_specs,
    spec::{NetworkId, WorkloadSpec},
};
use serde_json::Value;

use crate::{
    access,
    clones::Permit,
    data::specs,
    document::Document,
    records::{APPS, AppRow, Cause, scoped},
};

/// How many of a network's members a message names.
const LISTED_MAX: usize = 5;

/// An app, or a workload outside any.
struct Neighbour {
    title: String,
    networks: BTreeSet<NetworkId>,
    is_confined: bool,
}

/// The specs of an app's last deploy, even if it is down.
fn last_specs(tx: &Tx, row: &AppRow) -> Result<Vec<WorkloadSpec>> {
    let mut deploys = row.deploys(tx.view())?.into_iter();
    let Some(last) = deploys.rfind(|deploy| deploy.cause != Cause::Down) else {
        return Ok(Vec::new());
    };
    let resolved = access::resolve_deploy(tx.view(), row, &last)?;
    Ok(resolved.map(|resolved| resolved.specs()).unwrap_or_default())
}

fn neighbours(tx: &mut Tx, own: &AppRow) -> Result<Vec<Neighbour>> {
    let mut all = Vec::new();
    // Through the transaction, so that two apps cannot both find a network empty.
    for (_, row) in tx.scan(&APPS, scoped(&own.tenant, "").as_bytes())? {
        if row.name != own.name {
            all.push(Neighbour {
                title: format!("app {}", row.name),
                networks: last_specs(tx, &row)?
                    .iter()
                    .flat_map(WorkloadSpec::network_ids)
                    .collect(),
                is_confined: row.forbids(Permit::Network),
            });
        }
    }
    for spec in newest_specs(tx.view(), &own.tenant)?.iter().filter(|spec| spec.app.is_none()) {
        let title = format!("workload {}", spec.name);
        all.push(Neighbour { title, networks: spec.network_ids(), is_confined: false });
    }
    Ok(all)
}

/// `CLONE-2`: refuses a new clone if another app already waits on one of the networks that it would have.
pub(crate) fn check_unshared(tx: &mut Tx, clone: &AppRow) -> Result<()> {
    for Neighbour { title, networks, .. } in neighbours(tx, clone)? {
        if let Some(network) = networks.iter().find(|network| network.app == clone.name) {
            let detail = format!("{title} is on the network {network}, which would be the clone's");
            return Err(Error::new(Code::InvalidState, detail).hint("give the clone another name"));
        }
    }
    Ok(())
}

/// Makes an entry of `networks` one that only its app is on.
pub(crate) fn keep_apart(entry: &mut Value) {
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|field, _| !["name", "external", "unlisted"].contains(&field.as_str()));
    }
}

/// Each entry of `networks` that has a name, with its key and that name.
fn named_entries(document: &mut Document) -> Vec<(String, String, &mut Value)> {
    let mut all = Vec::new();
    for (_, spec) in specs(document) {
        let networks = spec.get_mut("networks").and_then(Value::as_object_mut);
        for (key, entry) in networks.into_iter().flatten() {
            if let Some(name) = entry["name"].as_str().filter(|name| !name.is_empty()) {
                all.push((key.clone(), name.to_owned(), entry));
            }
        }
    }
    all
}

/// Whether an app gets onto a network that it is not on yet.
enum Verdict {
    Joins,
    /// It joins an external network that has no other member.
    JoinsAlone,
    /// With the reason.
    StaysApart(String),
}

/// An app that asks for new networks.
struct Applicant<'a> {
    row: &'a AppRow,
    neighbours: Vec<Neighbour>,
    /// The keys of the networks that it has had to itself.
    unnamed: BTreeSet<String>,
    is_limited: bool,
    has_consent: bool,
}

impl Applicant<'_> {
    fn judge(&self, key: &str, name: &str, is_external: bool) -> Verdict {
        let ids = BTreeSet::from_iter(NetworkId::named(name));
        let members = Vec::from_iter(
            self.neighbours.iter().filter(|other| !other.networks.is_disjoint(&ids)),
        );
        let was_apart = self.unnamed.contains(key);
        let needs_consent = self.row.is_copy() || (was_apart && !members.is_empty());

        let reason = if self.row.cloned.is_some() {
            "a clone shares no network".to_owned()
        } else if self.row.is_copy() && !is_external {
            "a copy has its own in its place".to_owned()
        } else if let Some(clone) = members.iter().find(|other| other.is_confined) {
            format!("{} is a confined clone", clone.title)
        } else if self.is_limited && (needs_consent || members.is_empty()) {
            // In the other cases, the admission of its deploy refuses it.
            "an operator must first run `palisade up --allow join-network`".to_owned()
        } else if needs_consent && !self.has_consent {
            let titles = members.iter().take(LISTED_MAX).map(|other| other.title.as_str());
            let others = match members.len() {
                0 => "the apps that join it".to_owned(),
                1..=LISTED_MAX => Vec::from_iter(titles).join(", "),
                _ => Vec::from_iter(titles).join(", ") + " and more",
            };
            format!(
                "to connect it with {others} on every port, deploy once with --allow join-network"
            )
        } else if is_external && members.is_empty() {
            return Verdict::JoinsAlone;
        } else {
            return Verdict::Joins;
        };
        Verdict::StaysApart(reason)
    }
}

/// Rewrites a document's networks. `row` is the app before the deploy. Returns warnings.
pub(crate) fn settle(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    document: &mut Document,
) -> Result<Vec<String>> {
    let mut entries = named_entries(document);
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    if row.is_copy() {
        // Other apps would take its services for those of the original.
        entries.iter_mut().for_each(|(.., entry)| entry["unlisted"] = true.into());
    }

    let had = Vec::from_iter(last_specs(tx, row)?.iter().flat_map(WorkloadSpec::memberships));
    entries.retain(|(_, name, _)| had.iter().all(|(_, before)| before.name != *name));
    if entries.is_empty() {
        return Ok(Vec::new());
    }

    let unnamed = had.into_iter().filter(|(_, before)| before.name.is_empty());
    let applicant = Applicant {
        row,
        neighbours: neighbours(tx, row)?,
        unnamed: unnamed.map(|(key, _)| key).collect(),
        is_limited: access::is_limited(cx, tx.view(), &row.tenant)?,
        has_consent: cx.context.consent().explicit_kinds().contains(&HarmKind::JoinNetwork),
    };

    let mut warnings = BTreeMap::new();
    for (key, name, entry) in entries {
        let warning = match applicant.judge(&key, &name, entry["external"] == true) {
            Verdict::Joins => continue,
            Verdict::JoinsAlone => format!(
                "no other app is on the external network {name} yet; containers that Docker runs by itself cannot join it"
            ),
            Verdict::StaysApart(reason) => {
                keep_apart(entry);
                format!("the network {name} connects only this app's services: {reason}")
            }
        };
        warnings.insert(name, warning);
    }
    Ok(warnings.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clones::Cloned, records::Original};

    /// It has run with its own network `old`, beside the app `my-shop`.
    fn applicant(row: &AppRow) -> Applicant<'_> {
        let networks = NetworkId::named("my-shop_default").into_iter().collect();
        Applicant {
            row,
            neighbours: vec![Neighbour {
                title: "app my-shop".into(),
                networks,
                is_confined: false,
            }],
            unnamed: ["old".to_owned()].into(),
            is_limited: false,
            has_consent: false,
        }
    }

    fn joins(applicant: &Applicant, key: &str) -> bool {
        matches!(applicant.judge(key, "my_shop_default", true), Verdict::Joins)
    }

    #[test]
    fn apps_that_have_run_apart_need_the_consent_of_an_operator() {
        let row = AppRow::default();
        let mut blog = applicant(&row);
        assert!(joins(&blog, "new") && !joins(&blog, "old"), "APP-13");
        assert!(matches!(blog.judge("old", "empty", true), Verdict::JoinsAlone));
        blog.has_consent = true;
        assert!(joins(&blog, "old"));
        blog.is_limited = true;
        assert!(!joins(&blog, "old"), "IAM-13");
        assert!(matches!(blog.judge("new", "empty", true), Verdict::StaysApart(_)), "IAM-13");
    }

    #[test]
    fn a_copy_joins_only_external_networks_with_consent_and_a_clone_none() {
        let row = AppRow { original: Some(Original::default()), ..AppRow::default() };
        let mut copy = applicant(&row);
        assert!(!joins(&copy, "new"), "APP-13");
        copy.has_consent = true;
        assert!(joins(&copy, "new"));
        assert!(matches!(copy.judge("new", "declared", false), Verdict::StaysApart(_)));
        copy.neighbours[0].is_confined = true;
        assert!(!joins(&copy, "new"), "CLONE-2");

        let row = AppRow { cloned: Some(Cloned::default()), ..AppRow::default() };
        assert!(!joins(&Applicant { has_consent: true, ..applicant(&row) }, "new"), "CLONE-2");
    }
}
