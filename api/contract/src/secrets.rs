//! The secrets interface for modules. Secrets are passed by reference, and decrypted only where they are used.
//!
//! # Invariants
//! - `SEC-1` A secret's plaintext never appears in a row, log entry, event, audit record, error or trace. The type that
//!   holds it has no `Display`, hides it in `Debug`, and cannot be serialized.
//! - `SEC-14` A token or webhook secret that is passed in place of a name never appears in an audit record, error or
//!   log line.
//! - `SEC-18` While Palisade itself uses a secret as a credential, no workload, schedule, task or machine that does not
//!   have it yet gets it, and only an admin can replace it.

use std::{borrow::Cow, collections::BTreeSet, fmt};

use futures::future::BoxFuture;
pub use palisade_node_config::wire::APP_VALUE_PREFIX;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    context::Context,
    error::Result,
    id::{NodeId, is_name},
};

/// The maximum size of a secret, in bytes.
pub const SECRET_BYTES_MAX: usize = 64 * 1024;

/// The prefixes of API tokens, join tokens and webhook secrets.
const CREDENTIAL_PREFIXES: [&str; 3] = ["pal_", "palj1.", "whsec_"];
/// The length after the prefix of the shortest credential, which is 24 bytes in base64.
const CREDENTIAL_CHARS_MIN: usize = 32;

/// `SEC-14`: replaces each credential in the text, after its prefix, with `(hidden)`. Borrows the text if it has none.
///
/// A credential is random base64, so it contains capitals. Names cannot, so a caller cannot hide an action by giving a
/// resource a name that looks like a credential.
#[must_use]
pub fn without_credentials(text: &str) -> Cow<'_, str> {
    let is_of_word = |letter: char| letter.is_ascii_alphanumeric() || "_-.+/=%".contains(letter);
    if !CREDENTIAL_PREFIXES.iter().any(|prefix| text.contains(prefix)) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for piece in text.split_inclusive(|letter| !is_of_word(letter)) {
        let word = piece.trim_end_matches(|letter| !is_of_word(letter));
        let behind = |prefix: &&str| Some(word.find(prefix)? + prefix.len());
        match CREDENTIAL_PREFIXES.iter().filter_map(behind).min().map(|at| word.split_at(at)) {
            Some((before, secret))
                if secret.len() >= CREDENTIAL_CHARS_MIN
                    && secret.contains(|letter: char| letter.is_ascii_uppercase()) =>
            {
                shown.extend([before, "(hidden)", piece.trim_start_matches(is_of_word)]);
            }
            _ => shown.push_str(piece),
        }
    }
    if shown == text { text.into() } else { shown.into() }
}

/// A reference to a secret in the same tenant.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SecretRef {
    /// The name of the secret.
    pub secret: String,
}

/// A secret reference, resolved to the version that was current when the node's spec was written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretUse {
    /// The owning tenant. Empty for cluster-scoped resources.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// The name of the secret.
    pub secret: String,
    /// The secret version, or 0 if the secret did not exist.
    #[serde(default)]
    pub version: u64,
    /// The revision at which that version was set. It distinguishes a secret from an earlier,
    /// removed one with the same name.
    #[serde(default)]
    pub revision: u64,
}

/// The content of a secret, in memory.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretBytes(Vec<u8>);

impl SecretBytes {
    /// Wraps these bytes.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// The plaintext. The caller must uphold `SEC-1`.
    #[must_use]
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }
}

/// `SEC-1`
impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretBytes")
    }
}

/// A secret's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretFacts {
    /// Its version.
    pub version: u64,
    /// The revision at which it was set.
    pub revision: u64,
    /// How many bytes its content has.
    pub bytes: usize,
}

/// Who uses a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretUsers {
    /// The resources that use it, such as `workload/web`.
    pub by: BTreeSet<String>,
    /// The nodes whose specs name it.
    pub nodes: BTreeSet<NodeId>,
}

/// `SEC-18`: a resource, such as `provider/hetzner`, that has a secret as its credential.
///
/// This is derived from the uses, and not stored in the secret: a stored restriction keeps the value from every node, and
/// would stop the workloads that have it already.
///
/// # Errors
/// A record cannot be read.
pub fn credential_of(
    cx: &Context,
    view: &View,
    tenant: &str,
    secret: &SecretRef,
) -> Result<Option<String>> {
    // No spec can name a credential that a module owns.
    if is_kept(&secret.secret) {
        return Ok(None);
    }
    cx.modules()
        .find_map(|module| module.credential_of(view, tenant, secret).transpose())
        .transpose()
}

/// Access to secrets, for in-process code only. No API method returns what [`Secrets::open`] does.
pub trait Secrets: Send + Sync {
    /// A secret's metadata. `None` if it does not exist.
    ///
    /// # Errors
    /// A record cannot be read.
    fn facts(&self, view: &View, tenant: &str, secret: &SecretRef) -> Result<Option<SecretFacts>>;

    /// Whether only the control plane may use a secret. Check this before its value goes to a node or a machine.
    ///
    /// # Errors
    /// A record cannot be read.
    fn is_control_plane_only(
        &self,
        _view: &View,
        _tenant: &str,
        _secret: &SecretRef,
    ) -> Result<bool> {
        Ok(false)
    }

    /// Decrypts a secret, on a replica that holds its key.
    ///
    /// # Errors
    /// `NOT_FOUND`. `UNAVAILABLE` if this replica lacks the key. `INTERNAL` if the ciphertext fails authentication.
    fn open(&self, view: &View, tenant: &str, secret: &SecretRef) -> Result<SecretBytes>;

    /// A keyed digest that replaces secret text in a request's record, so that a reader of the record cannot test
    /// guesses.
    ///
    /// # Errors
    /// `UNAVAILABLE` while there is no key.
    fn blind(&self, view: &View, text: &str) -> Result<String>;

    /// Checks that a secret exists, and adds it to the transaction's read set.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    fn require(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<()>;

    /// Stores a module-owned secret, encrypted before anything is proposed. Its name must satisfy [`is_kept`]. It is
    /// listed and re-encrypted with the tenant's other secrets, but nothing else can set it.
    ///
    /// # Errors
    /// The name is not a module-owned one, the tenant has too many secrets, or there is no key.
    fn keep(&self, tx: &mut Tx, secret: &KeptSecret<'_>) -> Result<()>;

    /// Removes a secret stored by [`Secrets::keep`]. Does nothing if there is none.
    ///
    /// # Errors
    /// The name is not a module-owned one.
    fn discard(&self, tx: &mut Tx, tenant: &str, name: &str) -> Result<()>;
}

/// A service that deletes the secrets of something that is gone.
pub trait UnusedSecrets: Send + Sync {
    /// Deletes a tenant's secrets that have a prefix and were created since a wall-clock time. Those that anything uses
    /// or needs stay, as do those for the control plane.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn remove(
        &self,
        cx: &Context,
        tx: &mut Tx,
        tenant: &str,
        prefix: &str,
        since_ms: u64,
    ) -> Result<()>;
}

/// What the names of the secrets begin with that hold apps' files. No spec can name them.
pub const APP_FILES_PREFIX: &str = "app-files.";

/// What the apps module needs of secrets, besides [`Secrets`].
pub trait AppSecrets: Send + Sync {
    /// The names of a tenant's secrets that have a prefix, each with when it was set, in wall-clock milliseconds.
    ///
    /// # Errors
    /// A record cannot be read.
    fn with_prefix(&self, view: &View, tenant: &str, prefix: &str) -> Result<Vec<(String, u64)>>;

    /// Whether anything uses a secret, or will need it.
    ///
    /// # Errors
    /// A record cannot be read.
    fn is_needed(&self, cx: &Context, tx: &mut Tx, tenant: &str, name: &str) -> Result<bool>;

    /// Deletes a user's secret, unless anything uses or needs it, or it is for the control plane.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn remove_if_unused(&self, cx: &Context, tx: &mut Tx, tenant: &str, name: &str) -> Result<()>;

    /// Creates a secret as `secrets.set` does. It does not authorize the caller.
    ///
    /// # Errors
    /// It exists, is invalid, or exceeds the tenant's limit.
    fn create(
        &self,
        cx: &crate::MethodContext,
        tx: &mut Tx,
        tenant: &str,
        name: &str,
        content: &SecretBytes,
    ) -> Result<()>;
}

/// A secret that a module owns.
pub struct KeptSecret<'a> {
    /// Its tenant. Empty for the cluster.
    pub tenant: &'a str,
    /// `<what>.<name>…`, such as `subscription.pager.1`.
    pub name: &'a str,
    /// Its content.
    pub content: &'a SecretBytes,
    /// Who set it.
    pub by: &'a str,
}

/// Whether a name is reserved for module-owned secrets. These names contain a dot, which users' secrets cannot.
#[must_use]
pub fn is_kept(name: &str) -> bool {
    let mut parts = name.split('.');
    let first = parts.next().is_some_and(is_name);
    let mut more = 0;
    first && parts.inspect(|_| more += 1).all(is_name) && more > 0
}

/// Encrypted and authenticated data.
#[derive(Clone, PartialEq, Eq)]
pub struct Sealed {
    /// Never used twice with one key.
    pub nonce: [u8; 12],
    /// The ciphertext and its tag.
    pub data: Vec<u8>,
}

/// This replica's copies of the keys that encrypt secrets. Keys are identified by ids that reveal nothing about them,
/// and no key leaves the implementation.
pub trait SecretKeys: Send + Sync {
    /// Whether this replica has a key.
    fn has(&self, id: &str) -> bool;

    /// Generates a key, stores it durably in this replica's directory, and returns its id.
    ///
    /// # Errors
    /// The key cannot be stored.
    fn make(&self) -> Result<String>;

    /// Encrypts `plain` with the key `id`, using `bound_to` as associated data.
    ///
    /// # Errors
    /// `UNAVAILABLE`: this replica lacks the key.
    fn seal(&self, id: &str, bound_to: &[u8], plain: &SecretBytes) -> Result<Sealed>;

    /// Decrypts `sealed` with the key `id`.
    ///
    /// # Errors
    /// `UNAVAILABLE` if this replica lacks the key. `INTERNAL` if it was encrypted with another key or other associated
    /// data.
    fn open(&self, id: &str, bound_to: &[u8], sealed: &Sealed) -> Result<SecretBytes>;

    /// A keyed digest, hex.
    ///
    /// # Errors
    /// `UNAVAILABLE`: this replica lacks the key.
    fn digest(&self, id: &str, text: &[u8]) -> Result<String>;

    /// Deletes a key permanently. Does nothing if there is none.
    ///
    /// # Errors
    /// It cannot be removed.
    fn forget(&self, id: &str) -> Result<()>;

    /// Fetches these keys, and no others, from the other replicas. Returns how many it received.
    fn fetch(&self, wanted: Vec<String>) -> BoxFuture<'static, Result<usize>>;
}

/// Extracts the id from a whole API token or join token. Returns any other text unchanged.
#[must_use]
pub fn token_id(given: &str) -> &str {
    /// 32 bytes in base64 without padding.
    const SECRET_CHARS: usize = 43;

    let id = |(prefix, end)| {
        let rest = given.trim().strip_prefix(prefix)?;
        // From the end: a secret may have underscores.
        rest.get(..rest.len().checked_sub(SECRET_CHARS)?)?.strip_suffix(end)
    };
    [("pal_", '_'), ("palj1.", '.')].into_iter().find_map(id).unwrap_or(given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secrets_content_is_not_shown_by_accident() {
        let secret = SecretBytes::new(b"canary".to_vec());
        let shown = format!("{secret:?} {:?}", Some(&secret));
        assert!(!shown.contains("canary") && !shown.contains("99, 97"), "SEC-1: {shown}");
    }

    #[test]
    fn credentials_are_hidden_and_names_that_look_like_them_are_not() {
        let secret = "aB3-".repeat(11);
        for (prefix, id) in [("pal_", "id_"), ("palj1.", "id."), ("whsec_", "a+b/")] {
            let one = format!("{prefix}{id}{secret}");
            assert_eq!(
                without_credentials(&format!("ü \"x/{one}\"é{one}")),
                format!("ü \"x/{prefix}(hidden)\"é{prefix}(hidden)"),
                "SEC-14"
            );
        }
        for name in ["Bearer pal_…", "binding/palj1.cluster-admin.a-tenant-with-a-very-long-name"]
        {
            assert!(matches!(without_credentials(name), Cow::Borrowed(_)), "{name}");
        }
    }
}
