//! Loads certificates, and accepts TLS connections.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, LazyLock},
};

use palisade_node_config::ingress::Certificate;
use rustls::{
    ServerConfig,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{Acceptor, ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use sha2::{Digest, Sha256};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::{Entries, table::SharedTable, with_removals};

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 22;
/// A record with the fatal alert `unrecognized_name`. Without it, rustls would send `access_denied`.
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
const NOT_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port expects TLS; use https://\n";

/// Tracks which certificates are loaded.
#[derive(Default)]
pub(super) struct Certificates {
    /// The digest of the PEM text that was last seen for each name. Loading a key takes far longer than hashing it.
    seen: BTreeMap<String, [u8; 32]>,
    problems: BTreeMap<String, String>,
}

impl Certificates {
    /// Returns the changes for the table. A certificate that cannot be loaded changes nothing.
    pub(super) fn load(
        &mut self,
        certificates: Entries<'_, Certificate>,
        reset: bool,
    ) -> Vec<(String, Option<Arc<CertifiedKey>>)> {
        let certificates = with_removals(certificates, self.seen.keys().filter(|_| reset));
        let mut changes = vec![];
        for (name, certificate) in certificates {
            let Some(certificate) = certificate else {
                self.seen.remove(&name);
                self.problems.remove(&name);
                changes.push((name, None));
                continue;
            };
            let text = Sha256::new_with_prefix(&certificate.chain).chain_update([0]);
            let digest = text.chain_update(&certificate.key).finalize().into();
            if self.seen.insert(name.clone(), digest) == Some(digest) {
                continue;
            }
            match parse(certificate) {
                Ok(loaded) => {
                    self.problems.remove(&name);
                    changes.push((name, Some(Arc::new(loaded))));
                }
                Err(reason) => {
                    let problem = format!(
                        "cannot load the certificate for {name}: {reason}; replace it. Until then the previous one is served, if there was one"
                    );
                    self.problems.insert(name, problem);
                }
            }
        }
        changes
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.problems.values().cloned().collect()
    }
}

/// The errors never quote the input, which has the key.
fn parse(certificate: &Certificate) -> Result<CertifiedKey, &'static str> {
    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).collect();
    let chain = chain.ok().filter(|it| !it.is_empty()).ok_or("the chain is not valid PEM")?;
    let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes())
        .map_err(|_| "the key is not an unencrypted PEM private key")?;
    CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => "it does not match its key",
        rustls::Error::InvalidCertificate(_) => "it is not a valid X.509 version 3 certificate",
        _ => "the key is not RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519",
    })
}

/// Accepts TLS connections with the table's certificates.
pub(super) struct Tls {
    table: SharedTable,
    pub(super) config: Result<Arc<ServerConfig>, rustls::Error>,
}

impl Tls {
    pub(super) fn new(table: SharedTable) -> Self {
        Self { config: config(Resolver(table.clone())), table }
    }

    pub(super) async fn accept(&self, mut socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let mut first = [0];
        if socket.peek(&mut first).await? == 1 && first != [HANDSHAKE] {
            socket.write_all(NOT_TLS).await?;
            socket.shutdown().await?;
            // Closing with unread data would reset the connection, and the response could be lost.
            tokio::io::copy(&mut socket.take(64 * 1024), &mut tokio::io::sink()).await?;
            return Err(io::Error::other("the client does not speak TLS"));
        }
        let mut start = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
        if certificate(&self.table, &start.client_hello()).is_none() {
            start.io.write_all(&UNRECOGNIZED_NAME).await?;
            return Err(io::Error::other("there is no certificate for the requested name"));
        }
        start.into_stream(self.config.clone().map_err(io::Error::other)?).await
    }
}

fn config(resolver: Resolver) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(resolver));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    config.ticketer = ring::Ticketer::new()?;
    Ok(Arc::new(config))
}

fn certificate(table: &SharedTable, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
    static PLACEHOLDER: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
        let failed = |error: &_| tracing::warn!(%error, "cannot create a default certificate");
        placeholder().inspect_err(failed).ok().map(Arc::new)
    });
    let table = table.read();
    match hello.server_name() {
        Some(name) => table.certificate(name).cloned(),
        None => {
            let chosen = table.certificate(&table.options.default_certificate);
            chosen.or_else(|| PLACEHOLDER.as_ref()).cloned()
        }
    }
}

/// A self-signed certificate, which does not show an address scanner whose sites are here.
fn placeholder() -> Result<CertifiedKey, Box<dyn std::error::Error>> {
    let mut params = rcgen::CertificateParams::new(["ingress.invalid".to_owned()])?;
    params.distinguished_name.push(rcgen::DnType::CommonName, "Palisade default certificate");
    let key = rcgen::KeyPair::generate()?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    Ok(CertifiedKey::from_der(chain, key, &ring::default_provider())?)
}

struct Resolver(SharedTable);

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        certificate(&self.0, &hello)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}
