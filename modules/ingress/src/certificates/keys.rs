//! Private keys, which are secrets of the cluster, and the certificates that belong to them.

use palisade_contract::{
    Code, Context, Error, Result, SecretBytes, SecretRef, secrets::KeptSecret,
};
use palisade_state::{Tx, View};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use x509_parser::extensions::GeneralName;

use crate::records::Issued;

/// How the names of this module's secrets begin.
pub(crate) const PREFIX: &str = "ingress.";

fn secret_name(kind: &str, name: &str) -> String {
    match name.strip_prefix("*.") {
        Some(domain) => format!("{PREFIX}{kind}-wildcard.{domain}"),
        None => format!("{PREFIX}{kind}.{name}"),
    }
}

/// The secret with the key of the certificate that is served for a name.
pub(crate) fn served(name: &str) -> String {
    secret_name("key", name)
}

/// The secret with the key of the certificate that is being ordered for a name.
pub(crate) fn next(name: &str) -> String {
    secret_name("next-key", name)
}

/// The secret with the key of the external account.
pub(crate) const EAB: &str = "ingress.acme-eab";

/// The secret with the TSIG key for a domain.
pub(crate) fn tsig(domain: &str) -> String {
    secret_name("tsig", domain)
}

/// The secret with the Cloudflare token for a domain.
pub(crate) fn cloudflare(domain: &str) -> String {
    secret_name("cloudflare", domain)
}

pub(crate) fn keep(cx: &Context, tx: &mut Tx, name: &str, text: &str) -> Result<()> {
    let content = &SecretBytes::new(text.into());
    cx.ports.secrets.get()?.keep(tx, &KeptSecret { tenant: "", name, content, by: "(ingress)" })
}

/// Tries [`keep`] in a transaction that is never committed.
pub(crate) fn can_keep(cx: &Context, view: &View) -> Result<()> {
    keep(cx, &mut Tx::new(view.clone()), &format!("{PREFIX}trial"), "trial")
}

pub(crate) fn discard(cx: &Context, tx: &mut Tx, name: &str) -> Result<()> {
    cx.ports.secrets.get()?.discard(tx, "", name)
}

/// The text of a secret, or nothing if no replica will ever open it, as after a restore without the cluster's keys.
pub(crate) fn open_unless_lost(cx: &Context, view: &View, name: &str) -> Result<Option<String>> {
    match cx.ports.secrets.get()?.open(view, "", &SecretRef { secret: name.to_owned() }) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(bytes.reveal()).into_owned())),
        Err(error) if matches!(error.code, Code::NotFound | Code::InvalidState) => Ok(None),
        Err(error) => Err(error),
    }
}

pub(crate) fn generate() -> Result<rcgen::KeyPair> {
    rcgen::KeyPair::generate().map_err(Error::internal)
}

/// Only the blocks of a PEM text whose label ends with `label`, so that a key never lands beside a chain.
pub(crate) fn blocks(pem: &str, label: &str) -> String {
    let (mut kept, mut is_inside) = (String::new(), false);
    for line in pem.trim_start_matches('\u{feff}').lines().map(str::trim) {
        let is_boundary =
            |word| line.starts_with(word) && line.trim_end_matches('-').ends_with(label);
        is_inside |= is_boundary("-----BEGIN ");
        if is_inside {
            kept.extend([line, "\n"]);
        }
        is_inside &= !is_boundary("-----END ");
    }
    kept
}

/// Reads a chain, and checks that it belongs to a key. Returns it with the DNS names of its first certificate. The error
/// says what is wrong, and has no part of the key.
pub(crate) fn inspect(
    chain: &str,
    key: &str,
    issuer: &str,
) -> Result<(Issued, Vec<String>), String> {
    let chain = blocks(chain, "CERTIFICATE");
    let certificates =
        CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates =
        certificates.map_err(|error| format!("the certificate is not valid PEM: {error}"))?;
    let first =
        certificates.first().ok_or("there is no `BEGIN CERTIFICATE` block; use the PEM format")?;
    let (_, leaf) = x509_parser::parse_x509_certificate(first)
        .map_err(|error| format!("the certificate cannot be read: {error}"))?;

    let key = PrivateKeyDer::from_pem_slice(blocks(key, "PRIVATE KEY").as_bytes()).map_err(
        |_| "there is no private key in PEM format, or it is encrypted with a passphrase",
    )?;
    let provider = rustls::crypto::ring::default_provider();
    CertifiedKey::from_der(certificates.clone(), key, &provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            "the key does not belong to the certificate; the site's own certificate must come first in \
             its file"
                .to_owned()
        }
        _ => "the key is not supported; use RSA with 2,048 bits or more, P-256, P-384 or Ed25519".to_owned(),
    })?;

    let ms =
        |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000;
    let not_before_ms = ms(leaf.validity().not_before);
    let not_after_ms = ms(leaf.validity().not_after);

    let alternatives = leaf.subject_alternative_name().ok().flatten();
    let names = alternatives.iter().flat_map(|found| &found.value.general_names);
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    let names = names.collect();

    // Without the CA's advice, a certificate is renewed when a third of its lifetime is left.
    let renew_at_ms = not_after_ms - not_after_ms.saturating_sub(not_before_ms) / 3;
    let issuer = issuer.to_owned();
    Ok((Issued { chain, issuer, not_before_ms, not_after_ms, renew_at_ms, ask_at_ms: None }, names))
}
