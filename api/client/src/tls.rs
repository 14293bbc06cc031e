//! The client's TLS configuration, which trusts only the context's CAs.

use std::{borrow::Cow, path::PathBuf, sync::Arc};

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use crate::error::ClientError;

/// In place of a CA's PEM text or file: trust the CAs of the operating system.
pub const SYSTEM_CAS: &str = "system";

/// The certificates that a context's `ca_pem` stands for. For [`SYSTEM_CAS`], those in `SSL_CERT_FILE` or in the
/// system's bundle.
///
/// # Errors
/// The bundle cannot be read.
pub fn trusted_pem(ca_pem: &str) -> Result<Cow<'_, str>, ClientError> {
    if ca_pem != SYSTEM_CAS {
        return Ok(ca_pem.into());
    }
    let chosen = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty());
    let found = || palisade_https::system_bundle().map(PathBuf::from);
    let path = chosen.map(PathBuf::from).or_else(found).ok_or_else(|| {
        ClientError::Ca("this system has no CA bundle; set SSL_CERT_FILE, or pass a file".into())
    })?;
    let bundle = std::fs::read(&path)
        .map_err(|error| ClientError::Ca(format!("cannot read {}: {error}", path.display())))?;
    Ok(String::from_utf8_lossy(&bundle).into_owned().into())
}

/// A configuration that trusts only the certificates in `ca_pem`, and presents the certificate in `identity_pem`, which
/// also contains its key.
pub(super) fn config(
    ca_pem: &str,
    identity_pem: Option<&str>,
) -> Result<rustls::ClientConfig, ClientError> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(trusted_pem(ca_pem)?.as_bytes()) {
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
            // Do not pass on the parser's errors, which may quote the key.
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

/// A configuration that trusts no CA, for tests over plain HTTP.
#[allow(clippy::unwrap_used, reason = "test support")]
pub(super) fn test_config() -> rustls::ClientConfig {
    palisade_https::tls(rustls::RootCertStore::empty()).unwrap()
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
