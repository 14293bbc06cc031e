//! The client's side of TLS: the cluster's CA and nothing else is trusted.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use crate::error::ClientError;

/// A configuration that trusts the certificates in `ca_pem` only, and shows the one in `identity_pem`, which has its key too.
pub(super) fn config(
    ca_pem: &str,
    identity_pem: Option<&str>,
) -> Result<rustls::ClientConfig, ClientError> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        let certificate = certificate.map_err(|error| ClientError::Ca(error.to_string()))?;
        roots.add(certificate).map_err(|error| ClientError::Ca(error.to_string()))?;
    }
    if roots.is_empty() {
        return Err(ClientError::Ca("it contains no PEM certificate".into()));
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| ClientError::Ca(error.to_string()))?
        .with_root_certificates(roots);
    let mut config = match identity_pem {
        None => builder.with_no_client_auth(),
        Some(pem) => {
            // What the parser says may quote the key.
            let unusable = |why: &str| ClientError::Identity(why.to_owned());
            let chain =
                CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
            let chain = chain.ok().filter(|chain| !chain.is_empty());
            let chain = chain.ok_or_else(|| unusable("it is not a PEM certificate"))?;
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
                .map_err(|_| unusable("its key is not a PEM private key"))?;
            builder.with_client_auth_cert(chain, key).map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => {
                    unusable("the key does not match the certificate")
                }
                other => unusable(&other.to_string()),
            })?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// A configuration that trusts nobody, for tests over plain HTTP.
#[cfg(any(test, feature = "stub"))]
#[allow(clippy::unwrap_used, reason = "test support")]
pub(super) fn test_config() -> rustls::ClientConfig {
    rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_that_is_none_is_refused() {
        let error = config("hello", None).unwrap_err();
        assert!(error.to_string().contains("PEM certificate"), "{error}");
    }
}
