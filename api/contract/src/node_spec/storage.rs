//! How NodeSpecs are stored. A small one is one record of [`NODE_SPECS`]. A large one is a head and pages, so that it has
//! no size limit of its own and a change writes only the pages that it touches. So is one that uses
//! [templates](super::templates).
//!
//! # Invariants
//! - `SPEC-3` A head names only pages that exist, so a reader sees all of one generation.

use std::collections::{BTreeMap, BTreeSet};

use palisade_state::{
    Fence, Index, Table, Tx, View, key::after_prefix, limits::VALUE_BYTES_MAX, packed,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    NODE_SPECS, NodeSpecPart, NodeSpecRecord,
    templates::{self, TEMPLATE_KIND, TEMPLATES, Uses},
};
use crate::{
    error::{Error, Result},
    id::InstanceId,
};

/// A spec whose instances take more bytes than this is stored in pages.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// A page ends once it has so many bytes.
const PAGE_BYTES: usize = 64 * 1024;
/// Instances on a page, on average.
const PAGE_INSTANCES: u8 = 16;
/// Bytes of pages that one transaction writes at most.
const WRITE_BYTES_MAX: usize = VALUE_BYTES_MAX;

/// What identifies a stored spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Head {
    /// 1, 2, 3 …
    pub generation: u64,
    /// The hash of the whole spec, hex.
    pub hash: String,
    /// The fence of the node's shard when it was written.
    pub fence: Fence,
    /// The names of its pages; empty if it is one record.
    #[serde(default)]
    pages: Vec<String>,
    /// The names of the templates that its pages use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    templates: Vec<String>,
}

/// The index of heads by the templates that they use.
pub(super) const BY_TEMPLATE: &str = "template";

/// The heads of large specs by node id.
pub const HEADS: Table<String, Head> = Table::new(
    "node_spec_heads",
    &[Index { name: BY_TEMPLATE, keys: |head: &Head| head.templates.clone() }],
);

/// Their pages by `<node id>/<hash of the page>`.
pub const PAGES: Table<String, NodeSpecPart> = Table::new("node_spec_pages", &[]).packed();

/// A page as it is written.
#[derive(Serialize)]
struct Page {
    #[serde(flatten)]
    part: NodeSpecPart,
    #[serde(skip_serializing_if = "Uses::is_empty")]
    templates: Uses,
}

#[derive(Serialize, Deserialize)]
struct PageUses {
    #[serde(default)]
    templates: Uses,
}

#[derive(Serialize, Deserialize)]
struct Ids {
    #[serde(default)]
    instances: BTreeMap<InstanceId, Skipped>,
}

#[derive(Serialize, Deserialize)]
struct RecordIds {
    spec: Ids,
}

#[derive(Serialize, Deserialize)]
struct Skipped {}

// The same rows, decoded only in part.
const RECORD_HEADS: Table<String, Head> = Table::new(NODE_SPECS.name(), &[]);
const RECORD_IDS: Table<String, RecordIds> = Table::new(NODE_SPECS.name(), &[]);
const PAGE_USES: Table<String, PageUses> = Table::new(PAGES.name(), &[]);
const PAGE_IDS: Table<String, Ids> = Table::new(PAGES.name(), &[]);

/// The head of a node's spec. This is much cheaper than [`read`].
///
/// # Errors
/// A record cannot be read.
pub fn head(view: &View, node: &str) -> Result<Option<Head>> {
    // Both exist only if an earlier release stored the record, which is then the newer one.
    let key = node.to_owned();
    match RECORD_HEADS.get(view, &key)? {
        Some(row) => Ok(Some(row.value)),
        None => Ok(HEADS.get(view, &key)?.map(|row| row.value)),
    }
}

fn missing(key: &str) -> Error {
    Error::internal(format!("page {key} of a node spec is missing"))
}

/// A node's spec, however it is stored.
///
/// # Errors
/// A record cannot be read.
pub fn read(view: &View, node: &str) -> Result<Option<NodeSpecRecord>> {
    if let Some(row) = NODE_SPECS.get(view, &node.to_owned())? {
        return Ok(Some(row.value));
    }
    let Some(head) = head(view, node)? else { return Ok(None) };
    let Head { generation, hash, fence, pages, templates } = head;
    let mut spec = NodeSpecPart::default();
    for key in pages.iter().map(|page| format!("{node}/{page}")) {
        spec.merge(PAGES.get(view, &key)?.ok_or_else(|| missing(&key))?.value);
        if !templates.is_empty() {
            let page = PAGE_USES.get(view, &key)?.ok_or_else(|| missing(&key))?.value;
            templates::restore(view, &mut spec, &page.templates)?;
        }
    }
    Ok(Some(NodeSpecRecord { generation, hash, fence, spec }))
}

/// The ids of the instances in a node's spec.
///
/// # Errors
/// A record cannot be read.
pub fn instance_ids(view: &View, node: &str) -> Result<BTreeSet<InstanceId>> {
    if let Some(row) = RECORD_IDS.get(view, &node.to_owned())? {
        return Ok(row.value.spec.instances.into_keys().collect());
    }
    let mut ids = BTreeSet::new();
    for page in head(view, node)?.unwrap_or_default().pages {
        let key = format!("{node}/{page}");
        ids.extend(
            PAGE_IDS.get(view, &key)?.ok_or_else(|| missing(&key))?.value.instances.into_keys(),
        );
    }
    Ok(ids)
}

/// The ids of the nodes that have a spec.
#[must_use]
pub fn nodes(view: &View) -> Vec<String> {
    let rows = view.rows(NODE_SPECS.name(), &[], None).chain(view.rows(HEADS.name(), &[], None));
    rows.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
}

pub(super) fn encoded(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(Error::internal)
}

/// The name of a page or a template.
pub(super) fn name_of(json: &[u8]) -> String {
    hex::encode(&Sha256::digest(json)[..16])
}

/// The first page has everything but the instances and the large entries of `hostConfig`. Where a page ends depends on
/// its last instance's id, so that an instance which comes or goes leaves the other pages as they are.
fn paginate(mut spec: NodeSpecPart) -> Result<Vec<NodeSpecPart>> {
    let (mut pages, mut page, mut bytes) = (Vec::new(), NodeSpecPart::default(), 0);
    for (id, instance) in std::mem::take(&mut spec.instances) {
        let options = spec.instance_options.remove(&id);
        let devices = spec.devices.remove_entry(id.as_str());
        bytes += encoded(&(&instance, &options, &devices))?.len();
        let is_last = Sha256::digest(id.as_str())[0] % PAGE_INSTANCES == 0;
        page.instance_options.extend(options.map(|options| (id.clone(), options)));
        page.devices.extend(devices);
        page.instances.insert(id, instance);
        if is_last || bytes >= PAGE_BYTES {
            pages.push(std::mem::take(&mut page));
            bytes = 0;
        }
    }
    pages.extend((!page.instances.is_empty()).then_some(page));
    for (key, value) in std::mem::take(&mut spec.host_config) {
        if encoded(&value)?.len() < PAGE_BYTES / 16 {
            spec.host_config.insert(key, value);
        } else {
            pages.push(NodeSpecPart {
                host_config: [(key, value)].into(),
                ..NodeSpecPart::default()
            });
        }
    }
    pages.insert(0, spec);
    Ok(pages)
}

/// Stores a node's spec. Returns false if its new pages and templates need more than this transaction: the stored spec
/// is then unchanged, and the next call continues.
///
/// # Errors
/// A record cannot be read or written.
pub fn write(tx: &mut Tx, node: &str, mut record: NodeSpecRecord) -> Result<bool> {
    // Replicas that do not read packed rows know no templates either.
    let (mut uses, templates) = match tx.view().format() >= packed::FORMAT {
        true => templates::extract(&mut record.spec)?,
        false => Default::default(),
    };
    if uses.is_empty()
        && let Some(json) = as_one_row(&record)?
    {
        tx.put_json(&NODE_SPECS, &node.to_owned(), json)?;
        set_head(tx, node, None)?;
        return keep_pages(tx, node, &[]).map(|()| true);
    }
    let NodeSpecRecord { generation, hash, fence, spec } = record;
    let (mut head, mut written) = (Head { generation, hash, fence, ..Head::default() }, 0);
    let mut has_room = |json: &[u8]| {
        written += json.len();
        written == json.len() || written <= WRITE_BYTES_MAX
    };
    for (name, json) in templates {
        // This read makes the transaction conflict with the template's deletion.
        if !tx.contains(&TEMPLATES, &name) {
            if !has_room(&json) {
                return Ok(false);
            }
            tx.put_json(&TEMPLATES, &name, json)?;
        }
        head.templates.push(name);
    }
    for part in paginate(spec)? {
        let templates = part.instances.keys().filter_map(|id| uses.remove_entry(id)).collect();
        let json = encoded(&Page { part, templates })?;
        let name = name_of(&json);
        let key = format!("{node}/{name}");
        if tx.view().row(PAGES.name(), key.as_bytes()).is_none() {
            if !has_room(&json) {
                return Ok(false);
            }
            tx.put_json(&PAGES, &key, json)?;
        }
        head.pages.push(name);
    }
    keep_pages(tx, node, &head.pages)?;
    delete_record(tx, node)?;
    set_head(tx, node, Some(&head)).map(|()| true)
}

/// The JSON of a spec that is small enough for one row.
fn as_one_row(record: &NodeSpecRecord) -> Result<Option<Vec<u8>>> {
    let (json, spec) = (encoded(record)?, &record.spec);
    let fits = json.len() <= INLINE_BYTES_MAX
        || (json.len() <= VALUE_BYTES_MAX
            && encoded(&(&spec.instances, &spec.instance_options))?.len() <= INLINE_BYTES_MAX);
    Ok(fits.then_some(json))
}

/// Deletes a node's spec, if it has one.
///
/// # Errors
/// A record cannot be read.
pub fn remove(tx: &mut Tx, node: &str) -> Result<()> {
    delete_record(tx, node)?;
    set_head(tx, node, None)?;
    keep_pages(tx, node, &[])
}

/// The row is in the read set even if it does not exist.
fn delete_record(tx: &mut Tx, node: &str) -> Result<()> {
    if tx.contains(&NODE_SPECS, &node.to_owned()) {
        tx.delete(&NODE_SPECS, &node.to_owned())?;
    }
    Ok(())
}

/// Writes or deletes a head, and schedules the sweep of the templates that it no longer uses.
fn set_head(tx: &mut Tx, node: &str, new: Option<&Head>) -> Result<()> {
    let key = node.to_owned();
    let old = tx.get(&HEADS, &key)?;
    for name in old.iter().flat_map(|old| &old.templates) {
        if new.is_none_or(|new| !new.templates.contains(name)) {
            tx.enqueue(TEMPLATE_KIND, name)?;
        }
    }
    match (old, new) {
        (_, Some(new)) => Ok(tx.put(&HEADS, &key, new)?),
        (Some(_), None) => Ok(tx.delete(&HEADS, &key)?),
        (None, None) => Ok(()),
    }
}

/// Deletes a node's other pages.
fn keep_pages(tx: &mut Tx, node: &str, names: &[String]) -> Result<()> {
    let (view, prefix) = (tx.view().clone(), format!("{node}/"));
    let end = after_prefix(prefix.as_bytes());
    for (key, _) in view.rows(PAGES.name(), prefix.as_bytes(), end.as_deref()) {
        let key = String::from_utf8_lossy(key).into_owned();
        if !names.iter().any(|name| key.ends_with(name)) {
            tx.delete(&PAGE_IDS, &key)?;
        }
    }
    Ok(())
}
