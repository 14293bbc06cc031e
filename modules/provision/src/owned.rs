//! What signers, images and profiles have in common: each belongs to a tenant, under the key `TENANT/NAME`.

use palisade_contract::{
    Check, Code, Error, MethodContext, Problems, Resource, Result,
    id::{NAME_RULE, is_name},
    method::Records,
};
use palisade_state::{Table, Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

/// The most records of one kind in a tenant.
const PER_TENANT_MAX: usize = 200;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "OneProvisioningRecord")]
pub(crate) struct One {
    /// The name.
    pub name: String,
    /// The owning tenant. Defaults to the caller's tenant.
    #[serde(default)]
    pub tenant: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ListProvisioningRecords")]
pub(crate) struct Filter {
    /// Only what this tenant can use.
    #[serde(default)]
    tenant: Option<String>,
}

impl Check for One {}
impl Check for Filter {}

impl One {
    pub(crate) fn key(&self) -> String {
        key(&self.tenant, &self.name)
    }

    pub(crate) fn missing(&self, kind: &str) -> Error {
        missing(kind, &self.name)
    }
}

impl Filter {
    pub(crate) fn admits(&self, owner: &str) -> bool {
        self.tenant.as_ref().is_none_or(|tenant| tenant == owner)
    }
}

pub(crate) fn key(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

pub(crate) fn missing(kind: &str, name: &str) -> Error {
    let group = if kind == "image" { "disk-image" } else { kind };
    Error::not_found(kind, name)
        .hint(format!("run `palisade {group} ls`; add --tenant if it belongs to a tenant"))
}

pub(crate) fn resource(kind: &'static str) -> impl Fn(&Value) -> Resource + Copy {
    move |input| {
        let text = |field: &str| input[field].as_str().unwrap_or_default();
        Resource::of_tenant(kind, text("name"), text("tenant"))
    }
}

/// Checks names by field. Only `tenant` may be empty.
pub(crate) fn check_names(at: &str, problems: &mut Problems, names: &[(&str, &String)]) {
    for (field, name) in names {
        if !(is_name(name) || *field == "tenant" && name.is_empty()) {
            problems.add(format!("{at}/{field}"), format!("must be {NAME_RULE}"));
        }
    }
}

pub(crate) fn check_shared(at: &str, problems: &mut Problems, tenant: &str, shared: bool) {
    if shared && !tenant.is_empty() {
        problems.add(format!("{at}/shared"), "only the cluster's own records can be shared");
    }
}

/// The row that a call changes, after checking `If-Match`.
pub(crate) fn current<V: Serialize + DeserializeOwned>(
    cx: &MethodContext,
    tx: &mut Tx,
    table: &Table<String, V>,
    key: &str,
) -> Result<Option<V>> {
    let found = tx.get_versioned(table, &key.to_owned())?;
    cx.check_if_match(found.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    Ok(found.map(|row| row.value))
}

/// Checks that a tenant may have one more row.
pub(crate) fn admit<V: Serialize + DeserializeOwned>(
    tx: &Tx,
    table: &Table<String, V>,
    tenant: &str,
    kind: &str,
) -> Result<()> {
    if table.with_prefix(tx.view(), key(tenant, "").as_bytes())?.len() < PER_TENANT_MAX {
        return Ok(());
    }
    Err(Error::new(Code::TooLarge, format!("a tenant has at most {PER_TENANT_MAX} {kind}s"))
        .hint(format!("delete some with `palisade {kind} rm`")))
}

/// The rows after a key, as records. `show` returns `None` to leave one out.
pub(crate) fn records<'a, V: Serialize + DeserializeOwned, O>(
    table: &'static Table<String, V>,
    view: &'a View,
    after: &str,
    show: impl Fn(V, u64) -> Option<Result<O>> + 'a,
) -> Records<'a, O> {
    Box::new(table.behind(view, after).filter_map(move |row| match row {
        Ok((_, Versioned { value, stamp })) => show(value, stamp.modified_rev),
        Err(corrupt) => Some(Err(corrupt.into())),
    }))
}
