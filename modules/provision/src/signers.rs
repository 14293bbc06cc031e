//! `signers.*`: the public keys whose signatures make an image installable.

use palisade_capacity::pools::invalidate_sites;
use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Problems, Result, Sweep, Verb, Watched,
    method::Records, tenants::rows_of, time::rfc3339,
};
use palisade_site::parse_public_key;
use palisade_state::{Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    images::IMAGES,
    owned::{self, Filter, One, key},
};

pub(crate) const READ: &str = "compute:signers:read";
pub(crate) const MANAGE: &str = "compute:signers:manage";
pub(crate) const SIGNERS: Table<String, Signer> = Table::new("provision_signers", &[]);

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Signer {
    pub name: String,
    pub tenant: String,
    pub public_key: String,
    pub revoked: bool,
    created_wall_ms: u64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AddSigner {
    /// The signer's name.
    name: String,
    /// The owning tenant. Defaults to the caller's tenant.
    #[serde(default)]
    tenant: String,
    /// An Ed25519 public key in PEM, as `openssl pkey -pubout` prints it.
    public_key: String,
}

impl Check for AddSigner {
    fn check(&self, at: &str, problems: &mut Problems) {
        owned::check_names(at, problems, &[("name", &self.name), ("tenant", &self.tenant)]);
        if let Err(why) = parse_public_key(&self.public_key) {
            problems.add(format!("{at}/publicKey"), why);
        }
    }
}

/// A key that signs machine images.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SignerRecord {
    /// `TENANT/NAME`.
    id: String,
    /// The signer's name.
    name: String,
    /// The owning tenant. Empty for the cluster.
    tenant: String,
    /// The base64 body of the PEM public key.
    public_key: String,
    /// Whether its images can no longer be installed.
    revoked: bool,
    /// When it was added.
    created_at: String,
    /// The revision of the record.
    revision: u64,
}

fn show(row: Signer, revision: u64) -> SignerRecord {
    let Signer { name, tenant, public_key, revoked, created_wall_ms } = row;
    let (id, created_at) = (key(&tenant, &name), rfc3339(created_wall_ms));
    SignerRecord { id, name, tenant, public_key, revoked, created_at, revision }
}

fn publish(tx: &mut Tx, kind: &str, row: &Signer) {
    tx.publish(kind, &row.tenant, format!("signer/{}", row.name), &json!({}));
}

/// `PROV-1`: the public key of a signer that is not revoked.
pub(crate) fn trusted_key(tx: &mut Tx, tenant: &str, name: &str) -> Result<String> {
    let row =
        tx.get(&SIGNERS, &key(tenant, name))?.ok_or_else(|| owned::missing("signer", name))?;
    if row.revoked {
        return Err(Error::new(Code::InvalidState, format!("signer {name} is revoked"))
            .hint("sign the image with another signer's key, and add it again"));
    }
    Ok(row.public_key)
}

fn add(cx: &MethodContext, tx: &mut Tx, input: AddSigner) -> Result<SignerRecord> {
    let AddSigner { name, tenant, public_key } = input;
    let public_key =
        parse_public_key(&public_key).map_err(|why| Error::new(Code::InvalidInput, why))?;
    cx.context.ports.tenant_open(tx, &tenant)?;
    let id = key(&tenant, &name);
    if let Some(row) = owned::current(cx, tx, &SIGNERS, &id)? {
        if row.public_key == public_key && !row.revoked {
            return Ok(show(row, 0));
        }
        let why = if row.revoked { "is revoked" } else { "exists with another key" };
        return Err(Error::new(Code::Conflict, format!("signer {name} {why}"))
            .hint("add the new key under another name"));
    }
    owned::admit(tx, &SIGNERS, &tenant, "signer")?;
    let created_wall_ms = tx.view().clock().wall_ms;
    let row = Signer { name, tenant, public_key, revoked: false, created_wall_ms };
    tx.put(&SIGNERS, &id, &row)?;
    publish(tx, "signer.added", &row);
    Ok(show(row, 0))
}

fn revoke(cx: &MethodContext, tx: &mut Tx, input: One) -> Result<SignerRecord> {
    let found = owned::current(cx, tx, &SIGNERS, &input.key())?;
    let mut row = found.ok_or_else(|| input.missing("signer"))?;
    if !std::mem::replace(&mut row.revoked, true) {
        tx.put(&SIGNERS, &input.key(), &row)?;
        publish(tx, "signer.revoked", &row);
        invalidate_sites(&cx.context, tx)?;
    }
    Ok(show(row, 0))
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: One) -> Result<SignerRecord> {
    let found = owned::current(cx, tx, &SIGNERS, &input.key())?;
    let row = found.ok_or_else(|| input.missing("signer"))?;
    if let Some((_, image)) = tx.by_index(&IMAGES, "signer", &input.key())?.first() {
        let detail = format!("signer {} signed image {}", row.name, image.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("delete its images first, or use `palisade signer revoke`"));
    }
    tx.delete(&SIGNERS, &input.key())?;
    publish(tx, "signer.removed", &row);
    Ok(show(row, 0))
}

/// Revokes and removes the signers of a deleted tenant.
pub(crate) fn revoke_all(cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let (ids, left) = rows_of(tx.view(), &SIGNERS, |row| row.tenant == tenant)?;
    for id in &ids {
        if let Some(row) = tx.get(&SIGNERS, id)?.filter(|row| !row.revoked) {
            publish(tx, "signer.revoked", &row);
        }
        tx.delete(&SIGNERS, id)?;
    }
    if !ids.is_empty() {
        invalidate_sites(cx, tx)?;
    }
    Ok(left)
}

fn get(_: &MethodContext, view: &View, input: One) -> Result<SignerRecord> {
    let row = SIGNERS.get(view, &input.key())?.ok_or_else(|| input.missing("signer"))?;
    Ok(show(row.value, row.stamp.modified_rev))
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    filter: Filter,
    after: &str,
) -> Result<Records<'a, SignerRecord>> {
    Ok(owned::records(&SIGNERS, view, after, move |row, revision| {
        filter.admits(&row.tenant).then(|| Ok(show(row, revision)))
    }))
}

pub fn methods() -> Vec<Method> {
    let (group, path) = ("signers", "/signers/{name}");
    let all = [
        Method::mutation(group, "add", MANAGE, add)
            .summary("Trust a public key to sign machine images.")
            .rest(Verb::Put, path),
        Method::listing(group, "list", READ, list)
            .summary("List image signers.")
            .rest(Verb::Get, "/signers")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get).summary("Get a signer.").rest(Verb::Get, path),
        Method::mutation(group, "revoke", MANAGE, revoke)
            .summary("Revoke a signer, so that its images can no longer be installed.")
            .rest(Verb::Post, "/signers/{name}/revoke"),
        Method::mutation(group, "remove", MANAGE, remove)
            .summary("Delete a signer that has no images.")
            .rest(Verb::Delete, path),
    ];
    all.map(|method| method.on(owned::resource("signer"))).into()
}
