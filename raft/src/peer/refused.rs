//! Whose connections end although their certificates were the CA's: the key was revoked, or the CA is trusted no more.
//!
//! # Invariants
//! - `PEER-5` Nothing is read from, or written to, whoever holds a key that this replica knows as revoked, or whose
//!   certificate is of a CA that it trusts no more; also on a connection that was there before.

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::ArcSwap;
use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

use super::io::Tag;

/// What is refused.
#[derive(Default)]
pub(crate) struct Refusals {
    /// SHA-256 of public keys, hex.
    keys: ArcSwap<BTreeSet<String>>,
    /// The CAs that are trusted.
    issuers: ArcSwap<Vec<CertificateDer<'static>>>,
}

/// What of a certificate decides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holder {
    key: String,
    /// The CA whose signature it bears. Which one it names, whoever signed it has chosen.
    issuer: Option<CertificateDer<'static>>,
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Refusals {
    /// Of a certificate whose chain was verified.
    pub(crate) fn holder(&self, leaf: &CertificateDer<'_>) -> Holder {
        let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return Holder::default() };
        let has_signed = |ca: &&CertificateDer<'_>| {
            X509Certificate::from_der(ca)
                .is_ok_and(|(_, ca)| leaf.verify_signature(Some(ca.public_key())).is_ok())
        };
        let issuer = self.issuers.load().iter().find(has_signed).cloned();
        Holder { key: hex(&Sha256::digest(leaf.public_key().raw)), issuer }
    }

    /// These keys, and no others, are refused from now on.
    pub(crate) fn set_keys(&self, keys: BTreeSet<String>) {
        self.keys.store(Arc::new(keys));
    }

    /// These CAs, and no others, are trusted from now on.
    pub(crate) fn set_issuers(&self, ca: &[CertificateDer<'static>]) {
        self.issuers.store(Arc::new(ca.to_vec()));
    }

    /// `PEER-5`
    pub(crate) fn refuses(&self, holder: &Holder) -> bool {
        let issuers = self.issuers.load();
        // A client that is no replica is told of no CAs here, and never of others.
        let is_foreign =
            !issuers.is_empty() && holder.issuer.as_ref().is_none_or(|ca| !issuers.contains(ca));
        is_foreign || self.keys.load().contains(&holder.key)
    }
}

/// A connection's other end, looked at whenever something moves.
pub(super) struct Watched {
    pub(super) holder: Holder,
    pub(super) refusals: Arc<Refusals>,
}

impl Tag for Watched {
    fn is_refused(&self) -> bool {
        self.refusals.refuses(&self.holder)
    }
}
