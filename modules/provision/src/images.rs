//! `images.*`: where a disk image is, its digest, and who signed it. Replicas never download one.

use palisade_capacity::pools::invalidate_sites;
use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Result, Verb, Watched, method::Records,
};
use palisade_site::{check_url, parse_sha256, parse_signature};
use palisade_state::{Index, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    READ, WRITE,
    owned::{self, Filter, One, key},
    profiles::PROFILES,
    signers::{SIGNERS, trusted_key},
};

const URL_BYTES_MAX: usize = 2048;

pub(crate) const IMAGES: Table<String, Image> = Table::new(
    "provision_images",
    &[Index { name: "signer", keys: |row: &Image| vec![key(&row.tenant, &row.signer)] }],
);

/// A raw disk image, optionally compressed with gzip.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "MachineImageSpec")]
pub(crate) struct Image {
    /// The image's name.
    pub name: String,
    /// The owning tenant. Defaults to the caller's tenant.
    #[serde(default)]
    pub tenant: String,
    /// The HTTP or HTTPS URL from which sites download it.
    pub url: String,
    /// The SHA-256 of the file at that URL, in hex.
    pub sha256: String,
    /// The Ed25519 signature of the digest's 32 bytes, in base64.
    pub signature: String,
    /// A signer of the same tenant.
    pub signer: String,
    /// Lets every tenant see and install this image of the cluster.
    #[serde(default)]
    pub shared: bool,
}

impl Check for Image {
    fn check(&self, at: &str, problems: &mut Problems) {
        let names = [("name", &self.name), ("tenant", &self.tenant), ("signer", &self.signer)];
        owned::check_names(at, problems, &names);
        owned::check_shared(at, problems, &self.tenant, self.shared);
        let too_long = || format!("must be at most {URL_BYTES_MAX} bytes long");
        for (field, problem) in [
            ("url", check_url(&self.url).err()),
            ("url", (self.url.len() > URL_BYTES_MAX).then(too_long)),
            ("sha256", parse_sha256(&self.sha256).err()),
            ("signature", parse_signature(&self.signature).err()),
        ] {
            problem.into_iter().for_each(|why| problems.add(format!("{at}/{field}"), why));
        }
    }
}

impl Image {
    /// What a site needs to download and verify it.
    pub(crate) fn for_site(&self, public_key: String) -> palisade_site::Image {
        let Self { url, sha256, signature, .. } = self.clone();
        palisade_site::Image { url, sha256, signature, public_key }
    }

    /// Its signer's key, unless that is revoked.
    pub(crate) fn trusted_key(&self, view: &View) -> Result<Option<String>> {
        let signer = SIGNERS.get(view, &key(&self.tenant, &self.signer))?.map(|row| row.value);
        Ok(signer.filter(|signer| !signer.revoked).map(|signer| signer.public_key))
    }
}

/// The image that a name means to a tenant: its own, or else a shared one.
pub(crate) fn find(view: &View, tenant: &str, name: &str) -> Result<Option<Image>> {
    let own = IMAGES.get(view, &key(tenant, name))?;
    let shared = IMAGES.get(view, &key("", name))?.filter(|row| row.value.shared);
    Ok(own.or(shared).map(|row| row.value))
}

/// As [`find`], as part of what a transaction has read.
pub(crate) fn require(tx: &mut Tx, tenant: &str, name: &str) -> Result<Image> {
    let own = tx.get(&IMAGES, &key(tenant, name))?;
    let shared = tx.get(&IMAGES, &key("", name))?.filter(|image| image.shared);
    own.or(shared).ok_or_else(|| owned::missing("image", name))
}

/// A signed disk image for physical machines.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MachineImageRecord {
    /// `TENANT/NAME`.
    id: String,
    /// The image's name.
    name: String,
    /// The owning tenant. Empty for the cluster.
    tenant: String,
    /// Its settings.
    spec: Image,
    /// Whether it can be installed. False once its signer is revoked.
    trusted: bool,
    /// The revision of the record.
    revision: u64,
}

fn show(view: &View, spec: Image, revision: u64) -> Result<MachineImageRecord> {
    let (name, tenant) = (spec.name.clone(), spec.tenant.clone());
    let (id, trusted) = (key(&tenant, &name), spec.trusted_key(view)?.is_some());
    Ok(MachineImageRecord { id, name, tenant, spec, trusted, revision })
}

fn changed(cx: &MethodContext, tx: &mut Tx, kind: &str, image: &Image) -> Result<()> {
    let data = json!({"sha256": image.sha256, "signer": image.signer});
    tx.publish(kind, &image.tenant, format!("image/{}", image.name), &data);
    invalidate_sites(&cx.context, tx)
}

fn apply(cx: &MethodContext, tx: &mut Tx, mut image: Image) -> Result<MachineImageRecord> {
    let invalid = |why: String| Error::new(Code::InvalidInput, why);
    cx.context.ports.tenant_open(tx, &image.tenant)?;
    image.sha256 = parse_sha256(&image.sha256).map_err(invalid)?;
    image.signature = parse_signature(&image.signature).map_err(invalid)?;
    let public_key = trusted_key(tx, &image.tenant, &image.signer)?;
    image.for_site(public_key).check().map_err(|why| {
        invalid(why).hint(format!(
            "sign the output of `openssl dgst -sha256 -binary FILE` with the private key of signer {}",
            image.signer
        ))
    })?;
    let id = key(&image.tenant, &image.name);
    let before = owned::current(cx, tx, &IMAGES, &id)?;
    if before.is_none() {
        owned::admit(tx, &IMAGES, &image.tenant, "image")?;
    }
    if before.as_ref() != Some(&image) {
        tx.put(&IMAGES, &id, &image)?;
        changed(cx, tx, "image.applied", &image)?;
    }
    show(tx.view(), image, 0)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: One) -> Result<MachineImageRecord> {
    let found = owned::current(cx, tx, &IMAGES, &input.key())?;
    let image = found.ok_or_else(|| input.missing("image"))?;
    if let Some((_, profile)) = tx.by_index(&PROFILES, "image", &input.key())?.first() {
        let detail = format!("profile {} uses image {}", profile.name, image.name);
        return Err(
            Error::new(Code::InvalidState, detail).hint("change or delete the profile first")
        );
    }
    tx.delete(&IMAGES, &input.key())?;
    changed(cx, tx, "image.removed", &image)?;
    show(tx.view(), image, 0)
}

fn get(_: &MethodContext, view: &View, input: One) -> Result<MachineImageRecord> {
    let image = find(view, &input.tenant, &input.name)?.ok_or_else(|| input.missing("image"))?;
    let stored = IMAGES.get(view, &key(&image.tenant, &image.name))?;
    show(view, image, stored.map_or(0, |row| row.stamp.modified_rev))
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    filter: Filter,
    after: &str,
) -> Result<Records<'a, MachineImageRecord>> {
    Ok(owned::records(&IMAGES, view, after, move |row, revision| {
        (row.shared || filter.admits(&row.tenant)).then(|| show(view, row, revision))
    }))
}

pub fn methods() -> Vec<Method> {
    let (group, path) = ("images", "/images/{name}");
    let all = [
        Method::mutation(group, "apply", WRITE, apply)
            .summary("Add a signed machine image, or replace it.")
            .rest(Verb::Put, path),
        Method::listing(group, "list", READ, list)
            .summary("List machine images.")
            .rest(Verb::Get, "/images")
            .watched(Watched::Records),
        Method::query(group, "get", READ, get)
            .summary("Get a machine image.")
            .rest(Verb::Get, path),
        Method::mutation(group, "remove", WRITE, remove)
            .summary("Delete a machine image that no profile of its tenant uses.")
            .rest(Verb::Delete, path),
    ];
    all.map(|method| method.on(owned::resource("image"))).into()
}
