//! Uploads: images and files that users send to the nodes without a registry.
//!
//! The agent protocol has no fields for them, so they travel in text fields. This file has those encodings.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::task::Mount;

/// The key in a node spec's `hostConfig` of the list of [`UploadId`]s that the node must keep.
pub const KEY: &str = "uploads";
/// The key that lists those of them that only earlier versions name, oldest first. A node deletes them when it needs space.
pub const SPARE_KEY: &str = "spareUploads";

/// The command that makes an agent fetch an upload. Its payload is `{"upload": UploadId}`, and its result `{"bytes": N}`.
/// The payload's optional `base` is an earlier version that the node has.
pub const STORE_COMMAND: &str = "upload.store";

/// What the name of an uploaded image starts with. In a spec, it is `palisade.local/NAME@sha256:HEX`.
pub const IMAGE_PREFIX: &str = "palisade.local/";

const SEED_PREFIX: &str = "upload:";
const DIGEST_PREFIX: &str = "sha256:";

/// The hexadecimal part of a digest, if it is well formed.
#[must_use]
pub fn hex_of(digest: &str) -> Option<&str> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    digest.strip_prefix(DIGEST_PREFIX).filter(|hex| hex.len() == 64 && hex.bytes().all(is_digit))
}

/// The architecture of images for a machine, given the name that Rust and `uname` have for it.
#[must_use]
pub fn image_architecture(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        "loongarch64" => "loong64",
        other => other,
    }
}

/// An upload of one tenant. Its text is `HEX.TENANT`, which is safe in a path or a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UploadId {
    tenant: String,
    hex: String,
}

impl UploadId {
    /// `None` if the tenant's name or the digest is malformed. The cluster's own tenant is empty.
    #[must_use]
    pub fn new(tenant: &str, digest: &str) -> Option<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_name = tenant.len() <= 128 && tenant.bytes().all(is_plain);
        let hex = hex_of(digest).filter(|_| is_name)?;
        Some(Self { tenant: tenant.to_owned(), hex: hex.to_owned() })
    }

    /// Reads what `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (hex, tenant) = text.split_once('.')?;
        Self::new(tenant, &format!("{DIGEST_PREFIX}{hex}"))
    }

    /// Its tenant.
    #[must_use]
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// Its digest without `sha256:`.
    #[must_use]
    pub fn hex(&self) -> &str {
        &self.hex
    }

    /// `sha256:HEX`.
    #[must_use]
    pub fn digest(&self) -> String {
        format!("{DIGEST_PREFIX}{}", self.hex)
    }

    /// An image of a tenant's spec as agents get it. The tenant follows a `#`, which no spec can contain.
    #[must_use]
    pub fn wire_image(image: &str, tenant: &str) -> String {
        match image.starts_with(IMAGE_PREFIX) {
            true => format!("{image}#{tenant}"),
            false => image.to_owned(),
        }
    }

    /// Reads what [`UploadId::wire_image`] writes. Also returns the image as the spec has it.
    #[must_use]
    pub fn of_wire_image(wire: &str) -> Option<(Self, &str)> {
        let (image, tenant) = wire.split_once('#')?;
        let (_, digest) = image.strip_prefix(IMAGE_PREFIX)?.split_once('@')?;
        Some((Self::new(tenant, digest)?, image))
    }

    /// A seed as agents get it, in a mount's host path. The host paths of specs are absolute, so none looks like this.
    #[must_use]
    pub fn wire_seed(digest: &str, tenant: &str) -> String {
        format!("{SEED_PREFIX}{digest}#{tenant}")
    }

    /// Reads what [`UploadId::wire_seed`] writes.
    #[must_use]
    pub fn of_wire_seed(host_path: &str) -> Option<Self> {
        let (digest, tenant) = host_path.strip_prefix(SEED_PREFIX)?.split_once('#')?;
        Self::new(tenant, digest)
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.hex, self.tenant)
    }
}

impl TryFrom<String> for UploadId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("{text:?} is not the id of an upload"))
    }
}

impl From<UploadId> for String {
    fn from(id: UploadId) -> Self {
        id.to_string()
    }
}

/// The mount with which a pull gets a successor's seed ready while the old instance still runs. It must not count as a
/// user of the seed's volume, so it has that volume's id in place of a name.
#[must_use]
pub fn staged_mount(mount: &Mount) -> Mount {
    Mount {
        host_path: mount.host_path.clone(),
        path: mount.path.clone(),
        read_only: true,
        volume_name: mount.volume.clone(),
        ..Mount::default()
    }
}

/// What an agent does on a tunnel for an upload. Its text takes the place of the instance's id in the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// It asks a user's client for the parts that it lacks.
    Receive(UploadId),
    /// It sends the parts that another agent asks for.
    Send(UploadId),
    /// As `Receive`, while the node has at most so many bytes of the tenant.
    ReceiveWithin(UploadId, u64),
    /// As `ReceiveWithin`, for an archive of files. If the node has `base`, it asks only for the differences.
    ReceiveChanges {
        /// The archive that is sent.
        upload: UploadId,
        /// An earlier version, of the same tenant.
        base: UploadId,
        /// The most bytes of the tenant on the node.
        bytes_max: u64,
    },
}

impl Transfer {
    /// Reads what `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('-')? {
            ("receive", id) => UploadId::parse(id).map(Self::Receive),
            ("within", rest) => {
                let (bytes, id) = rest.split_once('-')?;
                Some(Self::ReceiveWithin(UploadId::parse(id)?, bytes.parse().ok()?))
            }
            ("changes", rest) => {
                let (bytes, rest) = rest.split_once('-')?;
                let (base, id) = rest.split_once('-')?;
                let upload = UploadId::parse(id)?;
                let base = UploadId::new(upload.tenant(), &format!("{DIGEST_PREFIX}{base}"))?;
                Some(Self::ReceiveChanges { upload, base, bytes_max: bytes.parse().ok()? })
            }
            ("send", id) => UploadId::parse(id).map(Self::Send),
            _ => None,
        }
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Receive(id) => write!(f, "receive-{id}"),
            Self::ReceiveWithin(id, bytes) => write!(f, "within-{bytes}-{id}"),
            Self::ReceiveChanges { upload, base, bytes_max } => {
                write!(f, "changes-{bytes_max}-{}-{upload}", base.hex())
            }
            Self::Send(id) => write!(f, "send-{id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_encoding_keeps_the_tenant_and_the_digest() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let image = format!("{IMAGE_PREFIX}web@{digest}");
        for tenant in ["", "team-a"] {
            let id = UploadId::new(tenant, &digest).unwrap();
            let wire = UploadId::wire_image(&image, tenant);
            assert_eq!(UploadId::of_wire_image(&wire), Some((id.clone(), image.as_str())));
            let wire = UploadId::wire_seed(&digest, tenant);
            assert_eq!(UploadId::of_wire_seed(&wire).as_ref(), Some(&id));
            let base = UploadId::new(tenant, &digest.replace("aa", "bb")).unwrap();
            let changes = Transfer::ReceiveChanges { upload: id.clone(), base, bytes_max: 7 };
            for transfer in [Transfer::Send(id), changes] {
                assert_eq!(Transfer::parse(&transfer.to_string()), Some(transfer));
            }
        }
        assert_eq!(UploadId::of_wire_image(&image), None);
        assert_eq!(UploadId::wire_image("redis:7", "team-a"), "redis:7");
        assert_eq!(UploadId::new("a/b", &digest), None);
        assert_eq!(UploadId::new("", "sha256:../x"), None);
    }
}
