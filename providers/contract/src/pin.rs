//! Trusts one TLS certificate by its fingerprint, for devices with self-signed certificates.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use sha2::{Digest, Sha256};

use crate::http::NOT_PINNED;

#[derive(Debug)]
pub(crate) struct Pinned {
    sha256: String,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Pinned {
    pub(crate) fn to(sha256: &str) -> Arc<Self> {
        let algorithms = crypto::ring::default_provider().signature_verification_algorithms;
        Arc::new(Self { sha256: sha256.to_owned(), algorithms })
    }
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let digest = Sha256::digest(certificate);
        if hex::encode(digest) == self.sha256 {
            return Ok(ServerCertVerified::assertion());
        }
        let pairs: Vec<String> = digest.iter().map(|byte| format!("{byte:02X}")).collect();
        Err(Error::General(format!("{NOT_PINNED}{}", pairs.join(":"))))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
