//! The authority's two keys: one signs, and the next is already trusted, so that a rotation locks nobody out of a node
//! whose agent is down.

use palisade_contract::{
    Code, Error, MethodContext, Nothing, Result, SecretBytes, SecretRef, secrets::KeptSecret,
    time::rfc3339,
};
use palisade_state::{Table, Tx, View};
use ring::rand::{SystemRandom, generate};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ssh_key::{HashAlg, PrivateKey, private::Ed25519Keypair};

/// One row, under [`KEY`].
pub(crate) const AUTHORITY: Table<String, Authority> = Table::new("ssh_authority", &[]);
pub(crate) const KEY: &str = "cluster";

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Authority {
    pub(crate) signing: Key,
    pub(crate) next: Key,
    pub(crate) changed_at_ms: u64,
}

/// A key of the SSH certificate authority.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SshCaKey")]
pub(crate) struct Key {
    /// Counts from 1.
    number: u64,
    /// The public key, in OpenSSH format.
    pub(crate) public_key: String,
    /// Its SHA-256 fingerprint, as sshd logs it.
    fingerprint: String,
}

impl Key {
    /// Creates a key, and seals its seed as a secret.
    fn create(cx: &MethodContext, tx: &mut Tx, number: u64) -> Result<Self> {
        let seed = generate::<[u8; 32]>(&SystemRandom::new())
            .map_err(|_| Error::internal("the system has no randomness"))?
            .expose();
        let mut public = PrivateKey::from(Ed25519Keypair::from_seed(&seed)).public_key().clone();
        public.set_comment(format!("palisade-ssh-ca-{number}"));
        let key = Self {
            number,
            public_key: public.to_openssh().map_err(Error::internal)?,
            fingerprint: public.fingerprint(HashAlg::Sha256).to_string(),
        };
        let (name, content) = (&key.secret().secret, &SecretBytes::new(seed.to_vec()));
        let secret = KeptSecret { tenant: "", name, content, by: &cx.principal.name };
        cx.context.ports.secrets.get()?.keep(tx, &secret)?;
        Ok(key)
    }

    pub(crate) fn secret(&self) -> SecretRef {
        SecretRef { secret: format!("ssh-ca.key-{}", self.number) }
    }

    pub(crate) fn open(&self, cx: &MethodContext, view: &View) -> Result<PrivateKey> {
        let opened = cx.context.ports.secrets.get()?.open(view, "", &self.secret());
        let seed = opened.map_err(|error| match error.code {
            Code::InvalidState => error.hint("run `palisade ssh-ca rotate` twice to get new keys"),
            _ => error,
        })?;
        let seed = seed.reveal().try_into().map_err(Error::internal)?;
        Ok(Ed25519Keypair::from_seed(seed).into())
    }

    fn discard(&self, cx: &MethodContext, tx: &mut Tx) -> Result<()> {
        cx.context.ports.secrets.get()?.discard(tx, "", &self.secret().secret)
    }
}

/// The SSH certificate authority.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SshCaRecord {
    /// Always `cluster`.
    name: &'static str,
    /// The key that signs certificates.
    signing: Key,
    /// The key that signs after the next rotation. Nodes trust it already.
    next: Key,
    /// When it was created or last rotated.
    changed_at: String,
    /// The `ETag`.
    revision: u64,
}

impl Authority {
    fn record(self, revision: u64) -> SshCaRecord {
        let Self { signing, next, changed_at_ms } = self;
        SshCaRecord { name: KEY, signing, next, changed_at: rfc3339(changed_at_ms), revision }
    }
}

fn missing() -> Error {
    Error::new(Code::NotFound, "the cluster has no SSH certificate authority")
        .hint("create it with `palisade ssh-ca create`")
}

/// The authority, as part of what the transaction has read.
pub(crate) fn current(cx: &MethodContext, tx: &mut Tx) -> Result<Authority> {
    let found = tx.get_versioned(&AUTHORITY, &KEY.to_owned())?.ok_or_else(missing)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    Ok(found.value)
}

pub(crate) fn get(_: &MethodContext, view: &View, _: Nothing) -> Result<SshCaRecord> {
    let found = AUTHORITY.get(view, &KEY.to_owned())?.ok_or_else(missing)?;
    Ok(found.value.record(found.stamp.modified_rev))
}

pub(crate) fn create(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<SshCaRecord> {
    if tx.get(&AUTHORITY, &KEY.to_owned())?.is_some() {
        return Err(Error::new(Code::Conflict, "the SSH certificate authority already exists")
            .hint("`palisade ssh-ca rotate` replaces its key"));
    }
    cx.check_if_match(0)?;
    let first = Key::create(cx, tx, 1)?;
    sign_with(cx, tx, first, "ssh-ca.created")
}

pub(crate) fn rotate(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<SshCaRecord> {
    let before = current(cx, tx)?;
    before.signing.discard(cx, tx)?;
    // SSH-2
    sign_with(cx, tx, before.next, "ssh-ca.rotated")
}

pub(crate) fn remove(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<SshCaRecord> {
    let row = current(cx, tx)?;
    row.signing.discard(cx, tx)?;
    row.next.discard(cx, tx)?;
    tx.delete(&AUTHORITY, &KEY.to_owned())?;
    announce(tx, row, "ssh-ca.removed")
}

fn sign_with(cx: &MethodContext, tx: &mut Tx, signing: Key, event: &str) -> Result<SshCaRecord> {
    let next = Key::create(cx, tx, signing.number + 1)?;
    let row = Authority { signing, next, changed_at_ms: cx.context.rt.wall_ms() };
    tx.put(&AUTHORITY, &KEY.to_owned(), &row)?;
    announce(tx, row, event)
}

fn announce(tx: &mut Tx, row: Authority, event: &str) -> Result<SshCaRecord> {
    tx.enqueue(crate::DISTRIBUTE, KEY)?;
    let data = json!({ "fingerprint": row.signing.fingerprint });
    tx.publish(event, "", format!("ssh-ca/{KEY}"), &data);
    Ok(row.record(0))
}
