//! Signs a user's public key for one node.

use palisade_contract::{Check, Error, MethodContext, Problems, Result, time::rfc3339};
use palisade_inventory::NodeQuestions;
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ssh_key::{
    HashAlg, PublicKey,
    certificate::{Builder, CertType},
    public::KeyData,
};

const TTL_SECONDS_DEFAULT: u64 = 300;
const TTL_SECONDS_MAX: u64 = 3600;
/// Certificates are backdated for nodes whose clock is behind.
const SKEW_SECONDS: u64 = 300;
const KEY_BYTES_MAX: usize = 4096;
const KEY_RULE: &str =
    "must be an Ed25519 or RSA public key in OpenSSH format, as in id_ed25519.pub";

/// A request for an SSH certificate.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct SignSshKey {
    /// The node's ID or name.
    node: String,
    /// An Ed25519 or RSA public key in OpenSSH format.
    public_key: String,
    /// How long the certificate can be used to log in, from 1 to 3600 seconds. Default: 300.
    #[serde(default)]
    ttl_seconds: Option<u64>,
}

impl SignSshKey {
    fn key(&self) -> Option<KeyData> {
        let text = self.public_key.trim_start_matches('\u{feff}').trim();
        let is_one = text.len() <= KEY_BYTES_MAX && !text.contains('\n');
        let key = KeyData::from(PublicKey::from_openssh(text).ok().filter(|_| is_one)?);
        (key.is_ed25519() || key.is_sk_ed25519() || key.is_rsa()).then_some(key)
    }
}

impl Check for SignSshKey {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.key().is_none() {
            problems.add(format!("{at}/publicKey"), KEY_RULE);
        }
        if self.ttl_seconds.is_some_and(|ttl| !(1..=TTL_SECONDS_MAX).contains(&ttl)) {
            problems.add(format!("{at}/ttlSeconds"), "must be 1 to 3600");
        }
    }
}

/// An SSH user certificate for one node.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SshCertificate {
    /// The certificate in OpenSSH format. Empty in a dry run.
    certificate: String,
    /// Its serial number, which is in the audit record and in sshd's log.
    serial: u64,
    /// The node's ID, which is the certificate's only principal.
    node: String,
    /// The address that the node reports.
    address: String,
    /// When the certificate expires. Open sessions continue.
    expires_at: String,
}

pub(crate) fn sign(cx: &MethodContext, tx: &mut Tx, input: SignSshKey) -> Result<SshCertificate> {
    let node = cx.context.ports.nodes.get()?.find_in(tx, &input.node)?;
    let node = node.filter(NodeQuestions::is_member);
    let node = node.ok_or_else(|| Error::not_found("node", &input.node))?;
    let authority = crate::authority::current(cx, tx)?.signing.open(cx, tx.view())?;
    let key = input.key().ok_or_else(|| Error::internal("the public key was not checked"))?;
    let fingerprint = key.fingerprint(HashAlg::Sha256).to_string();

    let rt = &cx.context.rt;
    let now = rt.wall_ms() / 1000;
    let expires = now + input.ttl_seconds.unwrap_or(TTL_SECONDS_DEFAULT);
    // 53 bits, which every JSON parser reads exactly.
    let serial = rt.random() % (1 << 53);
    let nonce: Vec<u8> = (0..4).flat_map(|_| rt.random().to_le_bytes()).collect();
    let build = || {
        let mut builder = Builder::new(nonce, key, now.saturating_sub(SKEW_SECONDS), expires)?;
        builder.cert_type(CertType::User)?.serial(serial)?.key_id(&cx.principal.name)?;
        builder.valid_principal(node.id.as_str())?;
        builder.extension("permit-pty", "")?.extension("permit-port-forwarding", "")?;
        builder.sign(&authority)?.to_openssh()
    };
    // SSH-1: a dry run has no audit record.
    let certificate = if cx.dry_run { String::new() } else { build().map_err(Error::internal)? };

    let (about, expires_at) = (format!("node/{}", node.name), rfc3339(expires * 1000));
    tx.audited_as(format!("{about} serial {serial}"));
    let data = json!({
        "by": cx.principal.name, "serial": serial, "fingerprint": fingerprint, "expiresAt": expires_at,
    });
    tx.publish("ssh-ca.signed", "", about, &data);
    let (node, address) = (node.id.to_string(), node.facts.address);
    Ok(SshCertificate { certificate, serial, node, address, expires_at })
}
