//! The issuer's row, and the life of its keys: next, then signing, then retired.
//!
//! Decisions use the cluster's clock, which never runs faster than real time. A step of a wall clock therefore cannot
//! withdraw a key early.

use palisade_contract::{
    Code, Context, Error, Result, SecretRef,
    identity::{DISCOVERY_PATH, JWKS_PATH},
};
use palisade_node_config::identity::TTL_SECONDS_MAX;
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// One row, under [`KEY`]. Without it, workload identity is disabled.
pub(crate) const ISSUER: Table<String, Issuer> = Table::new("identity_issuer", &[]);
pub(crate) const KEY: &str = "cluster";

/// How long a key is published before it may sign, so that verifiers' caches have it.
pub(crate) const PUBLISH_MS: u64 = 60 * 60 * 1000;
/// How long a retired key stays published: the longest lifetime of a token, and a margin for clocks that differ.
pub(crate) const RETAIN_MS: u64 = (TTL_SECONDS_MAX + 10 * 60) * 1000;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Issuer {
    pub(crate) url: String,
    /// 0: keys rotate only on request.
    pub(crate) rotate_every_seconds: u64,
    /// Absent until the first keys have been created.
    pub(crate) signing: Option<Key>,
    /// Also absent for a moment after each rotation.
    pub(crate) next: Option<Key>,
    /// Their private keys are deleted.
    pub(crate) retired: Vec<Key>,
}

/// A public RSA key.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Key {
    /// Its thumbprint (RFC 7638).
    pub(crate) id: String,
    /// The modulus and the exponent, in base64url.
    pub(crate) n: String,
    pub(crate) e: String,
    /// The secret that holds its private key.
    pub(crate) secret_name: String,
    /// In Unix time.
    pub(crate) created_at_ms: u64,
    /// By the cluster's clock. The next key may sign from then on. Another key began to sign, or was retired, then.
    pub(crate) since_ms: u64,
}

impl Key {
    pub(crate) fn secret(&self) -> SecretRef {
        SecretRef { secret: self.secret_name.clone() }
    }

    pub(crate) fn discard(&self, cx: &Context, tx: &mut Tx) -> Result<()> {
        cx.ports.secrets.get()?.discard(tx, "", &self.secret_name)
    }
}

pub(crate) fn disabled(code: Code) -> Error {
    Error::new(code, "workload identity is not enabled")
        .hint("a cluster admin enables it with `palisade identity enable --issuer URL`")
}

pub(crate) fn no_keys_yet() -> Error {
    Error::new(Code::Unavailable, "the keys of workload identity are being created")
        .hint("try again in a moment; if this persists, run `palisade doctor`")
}

impl Issuer {
    pub(crate) fn of(view: &View) -> Result<Option<Self>> {
        Ok(ISSUER.get(view, &KEY.to_owned())?.map(|row| row.value))
    }

    pub(crate) fn private_keys(&self) -> impl Iterator<Item = &Key> {
        self.signing.iter().chain(&self.next)
    }

    /// When the next automatic rotation is due, by the cluster's clock.
    pub(crate) fn rotates_at_ms(&self) -> Option<u64> {
        let (signing, next) = self.signing.as_ref().zip(self.next.as_ref())?;
        let due_ms = signing.since_ms + self.rotate_every_seconds * 1000;
        // WID-2
        (self.rotate_every_seconds > 0).then_some(due_ms.max(next.since_ms))
    }

    /// Retires the signing key, and signs with the next one. The caller stores the row.
    pub(crate) fn rotate(&mut self, cx: &Context, tx: &mut Tx) -> Result<()> {
        let since_ms = tx.view().clock().now_ms;
        let next = self.next.take().ok_or_else(no_keys_yet)?;
        tx.publish("identity.rotated", "", format!("identity/{KEY}"), &json!({ "key": next.id }));
        if let Some(old) = self.signing.replace(Key { since_ms, ..next }) {
            old.discard(cx, tx)?;
            self.retired.push(Key { since_ms, ..old });
        }
        Ok(())
    }

    /// The document that is published at a path.
    pub(crate) fn document(&self, path: &str) -> Result<String> {
        self.signing.as_ref().ok_or_else(no_keys_yet)?;
        let jwk = |key: &Key| json!({"kty": "RSA", "use": "sig", "alg": "RS256", "kid": key.id, "n": key.n, "e": key.e});
        let document = match path {
            DISCOVERY_PATH => json!({
                "issuer": self.url,
                "jwks_uri": format!("{}{JWKS_PATH}", self.url),
                "response_types_supported": ["id_token"],
                "subject_types_supported": ["public"],
                "id_token_signing_alg_values_supported": ["RS256"],
                "claims_supported": crate::issue::CLAIMS.split(' ').collect::<Vec<_>>(),
            }),
            JWKS_PATH => {
                json!({"keys": self.private_keys().chain(&self.retired).map(jwk).collect::<Vec<_>>()})
            }
            _ => return Err(Error::new(Code::NotFound, "there is nothing at this path")),
        };
        serde_json::to_string_pretty(&document).map_err(Error::internal)
    }
}
