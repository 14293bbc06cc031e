//! The change history of a record: for each change its revision, time, differences and caller.
//!
//! # Invariants
//! - `PAST-2` A change reports only what is known. The caller is absent if this replica lacks the audit records of that
//!   time, and the previous value is absent if it lacks that version. The response gives the revision from which the
//!   history is complete.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use palisade_state::{Stamp, Table, View, audit::AuditRecord, key::Key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    Open,
    approvals::audited_subjects,
    context::MethodContext,
    error::{Code, Error, Result},
    input::pointer_segment,
    past::{History, Life, Lives, Wanted},
    time::rfc3339,
};

/// The maximum number of changes in a response. The newest are returned.
const CHANGES_MAX: usize = 200;
/// The maximum number of differences reported for one change.
const DIFFERENCES_MAX: usize = 200;

/// The fields of a spec into which people put variables with passwords.
pub const CONFIDENTIAL_FIELDS: [&str; 9] =
    ["env", "command", "args", "health", "init", "sidecars", "postStart", "preStop", "remote"];

/// Replaces the two values of a difference with texts that only say which of them exist.
pub fn hide_values(before: &mut Value, after: &mut Value) {
    for (value, text) in [(before, "(hidden)"), (after, "(new, hidden)")] {
        if !value.is_null() {
            *value = text.into();
        }
    }
}

/// The kind of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ChangeKind")]
pub enum Became {
    /// The record was created.
    Created,
    /// The record was updated.
    Changed,
    /// The record was removed.
    Removed,
}

/// A field that changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "FieldChange")]
pub struct Difference {
    /// JSON Pointer to the field in the stored record.
    pub pointer: String,
    /// The old value, or null if there was none.
    pub before: Value,
    /// The new value, or null if there is none.
    pub after: Value,
}

/// An API call that caused a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ChangeCause")]
pub struct By {
    /// The caller.
    pub actor: String,
    /// The method that was called.
    pub method: String,
    /// The request ID.
    pub request_id: String,
    /// Sequence number of the call's audit record.
    pub audit_seq: u64,
}

/// One change to a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RecordChange")]
pub struct Change {
    /// The ID of the record.
    pub id: String,
    /// The revision at which the change was committed.
    pub revision: u64,
    /// Time of the change by the cluster clock. Absent if this replica does not know it.
    pub at: Option<String>,
    /// The kind of change.
    pub what: Open<Became>,
    /// The version number of the record, starting at 1. For a removal, the last version.
    pub version: u64,
    /// The calls that caused the change. Empty if the control plane made the change itself, and
    /// absent if this replica does not know.
    pub by: Option<Vec<By>>,
    /// Differences from the previous version. Absent if this replica does not have that version.
    pub differences: Option<Vec<Difference>>,
}

/// A range of revisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RevisionRange")]
pub struct Unknown {
    /// The first revision.
    pub from: u64,
    /// The last revision.
    pub to: u64,
}

/// The change history of a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ChangeHistory")]
pub struct Changes {
    /// The latest 200 changes, oldest first.
    pub items: Vec<Change>,
    /// Whether older changes exist.
    pub older: bool,
    /// The responding replica has no history of versions that ended before this revision.
    pub known_from: u64,
    /// Further revision ranges for which the replica has no history.
    pub unknown: Vec<Unknown>,
}

/// How to find and identify the records of a table.
pub struct Subject<V> {
    /// Their kind, such as `workload`.
    pub kind: &'static str,
    /// A record's id.
    pub id: fn(&V) -> String,
    /// Its name.
    pub name: fn(&V) -> String,
    /// Its tenant.
    pub tenant: fn(&V) -> String,
}

/// One version of a record, current or past.
struct Version {
    stamp: Stamp,
    value: Vec<u8>,
    ended_rev: Option<u64>,
}

impl<V: Serialize + DeserializeOwned + 'static> Subject<V> {
    /// The changes of the record with this id, or of the records with this name, in one tenant or in any.
    ///
    /// # Errors
    /// `NOT_FOUND` if no such record existed, `CONFLICT` if several tenants have one, or an error if this replica lacks
    /// the history.
    pub async fn changes<K: Key + 'static>(
        self,
        cx: &MethodContext,
        table: &'static Table<K, V>,
        asked: &str,
        tenant: Option<String>,
    ) -> Result<Changes> {
        let history = cx.context.ports.history.get();
        let history =
            history.map_err(|_| Error::new(Code::Unsupported, "this process keeps no history"))?;
        let is_one = self.wanted(table, asked, tenant);
        let found = history.lives(table.name(), is_one.clone()).await?;
        let (view, known_from) = (found.view.clone(), found.from_revision);
        let unknown =
            found.gaps.iter().map(|(from, to)| Unknown { from: *from, to: *to }).collect();
        let versions = versions(table.name(), found, &*is_one);
        let names = self.names(table, asked, &versions)?;
        if names.is_empty() {
            return Err(Error::not_found(self.kind, asked).hint(format!(
                "no {} with this name or ID has existed since revision {known_from}, where this \
                 replica's history starts",
                self.kind
            )));
        }
        let mut items = vec![];
        for (key, versions) in versions {
            let newest = versions.last().map_or(&[][..], |last| &last.value);
            let id = (self.id)(&table.read_value(&key, newest)?);
            items.extend(told(&id, &versions)?);
        }
        items.sort_by_key(|change| change.revision);
        let older = items.len() > CHANGES_MAX;
        let mut items = items.split_off(items.len().saturating_sub(CHANGES_MAX));
        let revisions = items.iter().map(|change| change.revision).collect();
        let times = history.times(revisions).await?;
        for (change, at) in items.iter_mut().zip(times) {
            change.at = at.map(rfc3339);
            let audited = audited(&**history, &view, change.revision).await?;
            change.by = audited.and_then(|all| self.by(all, &names, &cx.principal.tenant));
        }
        Ok(Changes { items, older, known_from, unknown })
    }

    fn wanted<K: Key + 'static>(
        &self,
        table: &'static Table<K, V>,
        asked: &str,
        tenant: Option<String>,
    ) -> Wanted {
        let (id, name, tenant_of) = (self.id, self.name, self.tenant);
        let asked = asked.to_owned();
        Arc::new(move |key: &[u8], value: &[u8]| {
            table.read_value(key, value).is_ok_and(|record| {
                (id(&record) == asked || name(&record) == asked)
                    && tenant.as_ref().is_none_or(|tenant| *tenant == tenant_of(&record))
            })
        })
    }

    /// All names and ids that these versions had.
    fn names<K: Key>(
        &self,
        table: &Table<K, V>,
        asked: &str,
        versions: &BTreeMap<Vec<u8>, Vec<Version>>,
    ) -> Result<BTreeSet<String>> {
        let (mut names, mut tenants) = (BTreeSet::new(), BTreeSet::new());
        for (key, versions) in versions {
            for version in versions {
                let record = table.read_value(key, &version.value)?;
                names.extend([(self.id)(&record), (self.name)(&record)]);
                tenants.insert((self.tenant)(&record));
            }
        }
        crate::scope::only(self.kind, asked, &tenants)?;
        Ok(names)
    }

    /// Whether an audit record's resource, or a batch that it describes, refers to this record.
    fn is_about(&self, resource: &str, names: &BTreeSet<String>) -> bool {
        let alone = crate::released_text::without_tenant(resource);
        std::iter::once(alone).chain(audited_subjects(resource)).any(|about| {
            let named = about.strip_prefix(self.kind).and_then(|rest| rest.strip_prefix('/'));
            named.is_some_and(|named| names.contains(named))
        })
    }

    /// The callers in a revision's audit records that refer to this record. A caller bound to a tenant sees only that
    /// tenant's.
    fn by(
        &self,
        records: Vec<AuditRecord>,
        names: &BTreeSet<String>,
        bound: &str,
    ) -> Option<Vec<By>> {
        let mut calls = vec![];
        for record in records {
            let body = record.body.unwrap_or_default();
            if body.outcome != "ok" || !self.is_about(&body.resource, names) {
                continue;
            }
            if !bound.is_empty() && body.tenant != bound {
                return None;
            }
            let (actor, method, request_id) = (body.actor, body.method, body.request_id);
            calls.push(By { actor, method, request_id, audit_seq: record.seq });
        }
        Some(calls)
    }
}

/// The matching versions of each key, past and current, oldest first.
fn versions(
    table: &str,
    found: Lives,
    is_wanted: &(dyn Fn(&[u8], &[u8]) -> bool + Send + Sync),
) -> BTreeMap<Vec<u8>, Vec<Version>> {
    let mut versions = BTreeMap::<Vec<u8>, Vec<Version>>::new();
    for Life { key, stamp, value, ended_rev } in found.lives {
        let version = Version { stamp, value, ended_rev: Some(ended_rev) };
        versions.entry(key).or_default().push(version);
    }
    for (key, record) in found.view.rows(table, &[], None) {
        let (stamp, value) = (record.stamp(), record.value());
        if !is_wanted(key, value) {
            continue;
        }
        let known = versions.entry(key.to_vec()).or_default();
        // A version that was replaced after the view was taken is already among the past ones.
        if known.iter().all(|version| version.stamp != stamp) {
            known.push(Version { stamp, value: value.to_vec(), ended_rev: None });
        }
    }
    for all in versions.values_mut() {
        all.sort_by_key(|version| version.stamp.modified_rev);
    }
    versions
}

/// Converts the versions of one record, oldest first, into changes.
fn told(id: &str, versions: &[Version]) -> Result<Vec<Change>> {
    let change = |revision, what: Became, version| Change {
        id: id.to_owned(),
        revision,
        at: None,
        what: what.into(),
        version,
        by: None,
        differences: None,
    };
    let read = |version: &Version| {
        serde_json::from_slice::<Value>(&palisade_state::packed::json(&version.value)?)
    };
    let mut changes = vec![];
    let mut before: Option<&Version> = None;
    for version in versions {
        let Stamp { created_rev, modified_rev, version: number } = version.stamp;
        let what = if created_rev == modified_rev { Became::Created } else { Became::Changed };
        let mut made = change(modified_rev, what, number);
        let adjoins = |before: &&Version| before.ended_rev == Some(modified_rev);
        if let (Became::Changed, Some(before)) = (what, before.filter(adjoins)) {
            let (old, new) = (read(before), read(version));
            let mut differences = vec![];
            let (old, new) = (old.map_err(Error::internal)?, new.map_err(Error::internal)?);
            differ(&old, &new, &mut String::new(), &mut differences);
            made.differences = Some(differences);
        }
        changes.push(made);
        before = Some(version);
    }
    let mut gone = vec![];
    for (at, version) in versions.iter().enumerate() {
        let follows = versions.get(at + 1).map(|next| next.stamp);
        let Some(ended_rev) = version.ended_rev else { continue };
        // If no version follows, or the next one was created afterwards, the record was deleted here.
        if follows.is_none_or(|next| next.created_rev >= ended_rev) {
            gone.push(change(ended_rev, Became::Removed, version.stamp.version));
        }
    }
    changes.extend(gone);
    Ok(changes)
}

/// The fields that differ, as pointers, at most 200 of them.
#[must_use]
pub fn differences(before: &Value, after: &Value) -> Vec<Difference> {
    let mut found = vec![];
    differ(before, after, &mut String::new(), &mut found);
    found
}

fn differ(before: &Value, after: &Value, at: &mut String, found: &mut Vec<Difference>) {
    if before == after || found.len() >= DIFFERENCES_MAX {
        return;
    }
    let (Value::Object(old), Value::Object(new)) = (before, after) else {
        let (before, after) = (before.clone(), after.clone());
        found.push(Difference { pointer: at.clone(), before, after });
        return;
    };
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    for name in names {
        let length = at.len();
        at.push('/');
        at.push_str(&pointer_segment(name));
        let of = |fields: &serde_json::Map<String, Value>| fields.get(name).cloned();
        differ(&of(old).unwrap_or_default(), &of(new).unwrap_or_default(), at, found);
        at.truncate(length);
    }
}

/// The audit records of a revision. `None` unless they are known to be complete.
async fn audited(
    history: &dyn History,
    view: &View,
    revision: u64,
) -> Result<Option<Vec<AuditRecord>>> {
    let last = view.last_audit();
    let in_memory = view.first_audit().unwrap_or(last + 1);
    let first = history.reach().audit.map_or(in_memory, |(first, _)| first.min(in_memory));
    // Find the first record at or after the revision.
    let (mut low, mut high) = (first, last + 1);
    while low < high {
        let middle = low + (high - low) / 2;
        match record(history, view, middle).await? {
            Some(record) if record.revision < revision => low = middle + 1,
            Some(_) => high = middle,
            None => return Ok(None),
        }
    }
    // If the local chain starts at this revision, some of its records may be missing.
    if low == first && first > 1 {
        return Ok(None);
    }
    let mut found = vec![];
    for seq in low..=last {
        match record(history, view, seq).await? {
            Some(record) if record.revision == revision => found.push(record),
            Some(_) => break,
            None => return Ok(None),
        }
    }
    Ok(Some(found))
}

async fn record(history: &dyn History, view: &View, seq: u64) -> Result<Option<AuditRecord>> {
    let in_memory = view.audit(seq).next().filter(|record| record.seq == seq).cloned();
    if in_memory.is_some() {
        return Ok(in_memory);
    }
    let found = history.audit(seq, 1).await?.into_iter().next();
    Ok(found.filter(|record| record.seq == seq))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn version(stamp: (u64, u64, u64), value: &Value, ended_rev: Option<u64>) -> Version {
        let (created_rev, modified_rev, version) = stamp;
        let stamp = Stamp { created_rev, modified_rev, version };
        Version { stamp, value: value.to_string().into_bytes(), ended_rev }
    }

    fn seen(versions: &[Version]) -> Vec<(u64, Became, Option<usize>)> {
        let told = told("x", versions).unwrap();
        let mut seen: Vec<_> = told
            .iter()
            .map(|change| {
                (
                    change.revision,
                    change.what.known().unwrap(),
                    change.differences.as_ref().map(Vec::len),
                )
            })
            .collect();
        seen.sort_by_key(|change| change.0);
        seen
    }

    #[test]
    fn a_life_is_made_changed_and_removed_and_begins_again() {
        let versions = [
            version((3, 3, 1), &json!({"a": 1}), Some(5)),
            version((3, 5, 2), &json!({"a": 2, "b": 1}), Some(7)),
            version((9, 9, 1), &json!({"a": 1}), None),
        ];
        let expected = [
            (3, Became::Created, None),
            (5, Became::Changed, Some(2)),
            (7, Became::Removed, None),
            (9, Became::Created, None),
        ];
        assert_eq!(seen(&versions), expected);
    }

    #[test]
    fn what_is_removed_and_made_in_one_revision_is_both() {
        let versions =
            [version((3, 3, 1), &json!({}), Some(5)), version((5, 5, 1), &json!({}), None)];
        assert_eq!(seen(&versions)[1..].len(), 2);
    }

    #[test]
    fn nothing_is_said_of_what_was_before_where_it_is_not_known() {
        // The version that ended at 8 is missing: it was in a gap.
        let versions = [
            version((3, 5, 2), &json!({"a": 1}), Some(7)),
            version((3, 8, 4), &json!({"a": 3}), None),
        ];
        let expected = [(5, Became::Changed, None), (8, Became::Changed, None)];
        assert_eq!(seen(&versions), expected);
    }

    #[test]
    fn differences_are_named_by_pointers() {
        let mut found = vec![];
        let before = json!({"spec": {"count": 1, "env": {"a/b": "x"}, "list": [1]}, "gone": true});
        let after = json!({"spec": {"count": 3, "env": {"a/b": "y"}, "list": [1]}, "new": null});
        differ(&before, &after, &mut String::new(), &mut found);
        let pointers: Vec<_> = found.iter().map(|one| one.pointer.as_str()).collect();
        assert_eq!(pointers, ["/gone", "/spec/count", "/spec/env/a~1b"]);
        assert_eq!((&found[1].before, &found[1].after), (&json!(1), &json!(3)));
    }
}
