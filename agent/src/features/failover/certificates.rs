//! Mutual TLS between two nodes, with the certificates that they show to replicas.
//!
//! Such a certificate names no host and is only for clients, so both sides check the other's as a client's.
//!
//! It lasts a day, and only the control plane renews it. A pair must outlive a longer outage. So a node accepts a
//! certificate that had not expired when its own was issued.

use std::{io, sync::Arc, time::Duration};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::ring,
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

use crate::{identity::Identity, tls};

pub(super) fn client_config(own: &Identity) -> io::Result<Arc<ClientConfig>> {
    let chain = own.chain_der().map_err(io::Error::other)?;
    let config = tls::base(Arc::new(ring::default_provider()))
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(own)?))
        .with_client_auth_cert(chain, own.key_der().map_err(io::Error::other)?)
        .map_err(io::Error::other)?;
    Ok(Arc::new(config))
}

pub(super) fn server_config(own: &Identity) -> io::Result<Arc<ServerConfig>> {
    let chain = own.chain_der().map_err(io::Error::other)?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(Arc::new(Verifier::new(own)?))
        .with_single_cert(chain, own.key_der().map_err(io::Error::other)?)
        .map_err(io::Error::other)?;
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// The id of the node that a verified chain names; `None` for a replica's or a user's.
pub(super) fn node_of(own: &Identity, chain: Option<&[CertificateDer<'_>]>) -> Option<String> {
    let der = chain?.first()?;
    let (_, leaf) = X509Certificate::from_der(der).ok()?;
    let prefix = format!("palisade://{}/node/", own.lineage);
    let names = leaf.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix(prefix.as_str()).map(str::to_owned),
        _ => None,
    })
}

/// Checks that the cluster has issued a certificate. The caller checks whose it is, before it sends or reads anything.
#[derive(Debug)]
struct Verifier {
    cluster: Arc<dyn ClientCertVerifier>,
    /// When this node's certificate became valid, in Unix seconds.
    own_start_s: i64,
}

impl Verifier {
    fn new(own: &Identity) -> io::Result<Self> {
        let roots = tls::roots(own).map_err(io::Error::other)?;
        let provider = Arc::new(ring::default_provider());
        let cluster = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(io::Error::other)?;

        let unreadable = || io::Error::other("this node's certificate cannot be read");
        Ok(Self { cluster, own_start_s: own.validity().ok_or_else(unreadable)?.not_before_s })
    }
}

/// The methods that both of rustls's traits require.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.cluster.verify_tls12_signature(message, leaf, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.cluster.verify_tls13_signature(message, leaf, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.cluster.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let (_, parsed) =
            X509Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let later_start_s = parsed.validity().not_before.timestamp().max(self.own_start_s);
        let time = Duration::from_secs(u64::try_from(later_start_s).unwrap_or(0));
        self.cluster.verify_client_cert(leaf, intermediates, UnixTime::since_unix_epoch(time))
    }

    signature_methods!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_client_cert(leaf, intermediates, now).map(|_| ServerCertVerified::assertion())
    }

    signature_methods!();
}
