//! What all outgoing HTTPS connections share: the system's CAs, the TLS settings, the client's defaults and the proxy.

pub mod names;
pub mod proxy;

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

/// The file with the CAs that the operating system trusts.
#[must_use]
pub fn system_bundle() -> Option<&'static Path> {
    let known = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/certs/ca-bundle.crt",
        "/etc/ssl/ca-bundle.pem",
        "/etc/ssl/cert.pem",
    ];
    known.into_iter().map(Path::new).find(|path| path.exists())
}

/// The valid certificates in a PEM text.
#[must_use]
pub fn roots(pem: &[u8]) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten());
    roots
}

/// The CAs of the operating system. Without a readable bundle there are none, and only plain HTTP works.
#[must_use]
pub fn system_roots() -> RootCertStore {
    roots(&system_bundle().and_then(|path| std::fs::read(path).ok()).unwrap_or_default())
}

/// TLS 1.2 or 1.3 without a client certificate.
///
/// # Errors
/// The cryptography library supports neither version.
pub fn tls(roots: RootCertStore) -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// A client that uses no proxy and follows no redirect, so a request reaches only the address that was configured.
pub fn client(tls: ClientConfig) -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("palisade/", env!("CARGO_PKG_VERSION")))
}

/// As [`client`], for services outside the cluster. HTTPS goes through the process's proxy, if it has one.
pub fn outgoing(tls: ClientConfig) -> reqwest::ClientBuilder {
    proxy::add_outgoing(client(tls))
}

/// As [`client`], for a user's connections to a cluster. See [`proxy::send_to_cluster`].
pub fn to_cluster(tls: ClientConfig) -> reqwest::ClientBuilder {
    proxy::add_cluster(client(tls).dns_resolver(Arc::new(names::Resolver)))
}
