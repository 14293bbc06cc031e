//! The stored records of API tokens, principals, roles and role bindings.

use std::collections::BTreeSet;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use palisade_contract::suspension::Suspension;
use palisade_state::{Index, Runtime, Table};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{access::ADMIN, roles::Role};

/// A stored API token. Its secret is not in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TokenRow {
    /// Its id.
    pub id: String,
    /// SHA-256 of the secret's 32 bytes, hex.
    pub secret_sha256: String,
    /// The name that its creator gave it. Unique among unrevoked tokens.
    pub name: String,
    /// Its roles; a principal's token has none of its own.
    #[serde(default)]
    pub roles: Vec<String>,
    /// The tenant that it is bound to, or that its principal belongs to; empty: none.
    #[serde(default)]
    pub tenant: String,
    /// The principal that it belongs to. Empty for a standalone token.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub principal: String,
    /// Its creator.
    #[serde(default)]
    pub created_by: String,
    /// Its transitive creators at the time of its creation. They stay listed after they are removed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub makers: BTreeSet<String>,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
    /// Its TTL in milliseconds. `None` means until it is revoked.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
    /// The logical time at which it expires, in milliseconds.
    #[serde(default)]
    pub expires_ms: Option<u64>,
    /// Set once it was revoked.
    #[serde(default)]
    pub revoked: Option<Revocation>,
    /// Who answers for a standalone token: the principal at the start of its chain of creators, or the one that has
    /// adopted it. Earlier releases did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Set while it is refused until an admin keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended: Option<Suspension>,
}

/// Who revoked a token, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Revocation {
    /// The principal that revoked it.
    pub by: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    /// Logical milliseconds.
    pub at_logical_ms: u64,
}

/// A user or service account. It authenticates with a client certificate `palisade://<lineage>/user/<name>`, or with
/// one of its tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PrincipalRow {
    /// Its name, also in certificates.
    pub name: String,
    /// Roles that it holds in its tenant without a binding, as in rows that predate bindings.
    pub roles: Vec<String>,
    /// The tenant that it belongs to; empty: the cluster.
    pub tenant: String,
    /// Its certificates and tokens are refused.
    pub disabled: bool,
    /// SHA-256 (hex) of the keys whose certificates are accepted; absent: any that the CA certified for its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<Vec<String>>,
    /// Set while its certificates are refused until an admin keeps them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suspended: Option<Suspension>,
    /// What it is for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Its creator.
    pub created_by: String,
    /// The principals that created it, chose its keys or re-enabled it, and their creators at that time. The set only
    /// grows.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub makers: BTreeSet<String>,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

impl PrincipalRow {
    /// The default record of `admin`, the holder of a CA-issued certificate with that name. It applies until a row is
    /// stored.
    pub(crate) fn admin() -> Self {
        Self {
            name: ADMIN.to_owned(),
            roles: vec![Role::ClusterAdmin.word().to_owned()],
            description: "the holder of a certificate from the cluster CA with this name"
                .to_owned(),
            created_by: "init".to_owned(),
            ..Self::default()
        }
    }

    /// Whether it accepts a certificate with this key.
    pub(crate) fn accepts(&self, key: &str) -> bool {
        self.keys.as_ref().is_none_or(|keys| keys.iter().any(|one| one == key))
    }

    /// Whether it is a cluster-admin through its own roles, without a binding.
    pub(crate) fn is_cluster_admin(&self) -> bool {
        self.tenant.is_empty() && self.roles.iter().any(|role| role == Role::ClusterAdmin.word())
    }
}

/// A custom role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RoleRow {
    /// Its name.
    pub name: String,
    /// The actions that it allows, sorted and without duplicates.
    pub actions: Vec<String>,
    /// What it is for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Its creator.
    pub created_by: String,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

/// A role binding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BindingRow {
    /// The principal that holds the role.
    pub principal: String,
    /// The role.
    pub role: String,
    /// The tenant in which it applies. Empty for all tenants and the cluster.
    #[serde(default)]
    pub tenant: String,
    /// Its creator.
    pub created_by: String,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
    /// For a principal that signs in: its grants for the binding's tenant or the cluster, or all if it had no such.
    /// Together they keep the binding in force. If absent, those of the latest sign-in. `IAM-12`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<Vec<String>>,
}

/// When a token was used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UseRow {
    /// Wall-clock milliseconds of the newest use that was written.
    pub last_used_ms: u64,
}

impl BindingRow {
    /// Its id. Names have no dot, so that no two bindings share one.
    pub fn id(&self) -> String {
        binding_id(&self.principal, &self.role, &self.tenant)
    }
}

/// The id of a binding: `<principal>.<role>`, followed by `.<tenant>` if it has one.
pub(crate) fn binding_id(principal: &str, role: &str, tenant: &str) -> String {
    let within = if tenant.is_empty() { String::new() } else { format!(".{tenant}") };
    format!("{principal}.{role}{within}")
}

pub(crate) static API_TOKENS: Table<String, TokenRow> = Table::new(
    "api_tokens",
    &[
        Index {
            name: "name",
            keys: |row| if row.revoked.is_none() { vec![row.name.clone()] } else { vec![] },
        },
        Index {
            name: "principal",
            keys: |row| match &row.revoked {
                None if !row.principal.is_empty() => vec![row.principal.clone()],
                _ => vec![],
            },
        },
    ],
);

/// Principals by name. `admin`, whom the holder of the CA's key can certify, needs no row.
pub(crate) static PRINCIPALS: Table<String, PrincipalRow> = Table::new("principals", &[]);

/// Custom roles, by name.
pub(crate) static CUSTOM_ROLES: Table<String, RoleRow> = Table::new("roles", &[]);

/// Role bindings, by [`binding_id`].
pub(crate) static ROLE_BINDINGS: Table<String, BindingRow> = Table::new(
    "role_bindings",
    &[
        // No index by principal is needed, because the key starts with it.
        Index { name: "role", keys: |row| vec![row.role.clone()] },
    ],
);

/// When tokens were used last, by their id.
pub(crate) static TOKEN_USES: Table<String, UseRow> = Table::new("api_token_uses", &[]);

impl TokenRow {
    /// Whether it is valid at the logical time `now_ms`.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        !self.has_ended(now_ms) && self.suspended.is_none()
    }

    /// Whether it is revoked or has expired at the logical time `now_ms`. Unlike a suspension, that is final.
    pub fn has_ended(&self, now_ms: u64) -> bool {
        self.revoked.is_some() || self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }

    /// Whether the work that it has already submitted may continue. A restore lets it, so that deploys finish.
    pub fn has_standing(&self, now_ms: u64) -> bool {
        !self.has_ended(now_ms) && !matches!(self.suspended, Some(Suspension::OwnerLeft { .. }))
    }

    /// Whether it has the cluster-admin role.
    pub(crate) fn is_cluster_admin(&self) -> bool {
        self.tenant.is_empty() && self.roles.iter().any(|role| role == Role::ClusterAdmin.word())
    }
}

const PREFIX: &str = "pal_";
const SECRET_BYTES: usize = 32;
/// 32 bytes in base64 without padding.
const SECRET_CHARS: usize = 43;
const ID_CHARS: usize = 16;
const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Parses `pal_<id>_<secret>` into the id and the SHA-256 of the secret's bytes. The secret can contain underscores, so
/// it is split off from the end by its fixed length.
pub(crate) fn parse_token(text: &str) -> Option<(String, [u8; 32])> {
    let rest = text.strip_prefix(PREFIX)?;
    let cut = rest.len().checked_sub(SECRET_CHARS)?;
    let id = rest.get(..cut)?.strip_suffix('_')?;
    let secret = URL_SAFE_NO_PAD.decode(rest.get(cut..)?).ok()?;
    (is_token_id(id) && secret.len() == SECRET_BYTES)
        .then(|| (id.to_owned(), Sha256::digest(secret).into()))
}

/// Whether `text` may be a token's id.
pub(crate) fn is_token_id(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
}

/// Whether `text` is a SHA-256 in lower-case hexadecimal.
pub(crate) fn is_sha256_hex(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// A new id: 80 random bits.
pub(crate) fn mint_id(rt: &dyn Runtime) -> String {
    let random = (u128::from(rt.random()) << 64) | u128::from(rt.random());
    (0..ID_CHARS)
        .filter_map(|position| {
            let index = usize::try_from((random >> (position * 5)) & 31).ok()?;
            BASE32.get(index).copied().map(char::from)
        })
        .collect()
}

pub(crate) use palisade_contract::time::rfc3339;
