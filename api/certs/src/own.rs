//! The operator's own certificate for the API port, and the choice between it and the cluster's.
//!
//! # Invariants
//! - `PKI-8` A client that asks for no name, or for one of the replica's own names, gets the cluster CA's certificate.
//!   So does an agent, whatever name it asks for.

use std::{path::Path, sync::Arc};

use arc_swap::ArcSwap;
use palisade_contract::time::rfc3339;
use rustls::{
    InconsistentKeys,
    client::verify_server_name,
    server::{ClientHello, ParsedCertificate, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

use super::{PkiError, host_names, read, tls::certificates};

/// A certificate chain and key from the operator, checked.
#[derive(Clone)]
pub struct OwnCertificate {
    key: Arc<CertifiedKey>,
    names: Vec<String>,
    not_after_ms: u64,
}

impl OwnCertificate {
    /// Reads a PEM chain, leaf first, and its PEM key. They can be in one file.
    ///
    /// # Errors
    /// A file cannot be read, the key is not the certificate's, or the certificate has no DNS name or is not valid now.
    pub fn load(cert: &Path, key: &Path, now_ms: u64) -> Result<Self, PkiError> {
        let (cert_name, key_name) = (cert.display().to_string(), key.display().to_string());
        let unusable = |why: String| PkiError::Certificate(format!("{cert_name} {why}"));
        let text = |path| read(path).map(|text| text.replace('\u{feff}', ""));
        let chain = certificates(&cert_name, &text(cert)?)?;
        let secret = PrivateKeyDer::from_pem_slice(text(key)?.as_bytes()).map_err(|_| {
            PkiError::Pem { what: key_name.clone(), wanted: "unencrypted private key" }
        })?;
        let (names, not_before_ms, not_after_ms) =
            chain.first().and_then(describe).ok_or_else(|| unusable("is malformed".into()))?;
        let provider = rustls::crypto::ring::default_provider();
        let key =
            CertifiedKey::from_der(chain, secret, &provider).map_err(|error| match error {
                rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    unusable(format!("does not match the key in {key_name}"))
                }
                other => unusable(format!("with the key in {key_name}: {other}")),
            })?;
        if names.is_empty() {
            return Err(unusable("has no DNS name among its subject alternative names".into()));
        }
        if now_ms < not_before_ms {
            return Err(unusable(format!("is not valid until {}", rfc3339(not_before_ms))));
        }
        if now_ms > not_after_ms {
            return Err(unusable(format!("expired at {}", rfc3339(not_after_ms))));
        }
        Ok(Self { key: Arc::new(key), names, not_after_ms })
    }

    /// Its DNS names, in lower case.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// The end of its validity, Unix milliseconds.
    #[must_use]
    pub fn not_after_ms(&self) -> u64 {
        self.not_after_ms
    }

    fn covers(&self, name: &str) -> bool {
        let leaf = self.key.cert.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let both = leaf.zip(ServerName::try_from(name).ok());
        both.is_some_and(|(leaf, name)| verify_server_name(&leaf, &name).is_ok())
    }
}

impl PartialEq for OwnCertificate {
    fn eq(&self, other: &Self) -> bool {
        self.key.cert == other.key.cert
    }
}

impl std::fmt::Debug for OwnCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OwnCertificate").field("names", &self.names).finish_non_exhaustive()
    }
}

/// A certificate's DNS names, and the start and end of its validity.
fn describe(leaf: &CertificateDer<'_>) -> Option<(Vec<String>, u64, u64)> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let alternatives = parsed.subject_alternative_name().ok()?;
    let names = alternatives.iter().flat_map(|found| &found.value.general_names);
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or_default().saturating_mul(1000);
    let valid = parsed.validity();
    Some((names.collect(), ms(valid.not_before.timestamp()), ms(valid.not_after.timestamp())))
}

/// The state of the operator's certificate on one replica.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Own {
    /// The last certificate that could be used.
    pub certificate: Option<OwnCertificate>,
    /// Why the files cannot be used as they are now.
    pub error: Option<String>,
    /// Host names that always get the cluster's certificate.
    reserved: Vec<String>,
}

impl Own {
    /// The state after the files were read again. `addresses` are those that the cluster's certificate is for.
    #[must_use]
    pub fn after(&self, loaded: Result<OwnCertificate, String>, addresses: &[String]) -> Self {
        let reserved = host_names(addresses).iter().map(|name| name.to_ascii_lowercase()).collect();
        let mut next = Self { certificate: self.certificate.clone(), error: None, reserved };
        match loaded {
            Ok(new) if new.names.iter().all(|name| next.is_reserved(name)) => {
                next.error = Some(format!(
                    "the certificate is only for {}, and this replica's addresses and `names` always get the \
                     cluster CA's certificate; use another name for it",
                    new.names.join(", ")
                ));
            }
            Ok(new) => next.certificate = Some(new),
            Err(error) => next.error = Some(error),
        }
        next
    }

    fn is_reserved(&self, name: &str) -> bool {
        name.ends_with(".palisade.internal") || self.reserved.iter().any(|known| known == name)
    }
}

/// Chooses the certificate of each connection (`PKI-8`).
#[derive(Debug)]
pub(super) struct ByName {
    pub(super) own: Arc<ArcSwap<Own>>,
    pub(super) cluster: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.own.load();
        // A joining agent pins the cluster CA under any name. It offers only HTTP/2, unlike browsers and HTTP libraries.
        let is_agent = hello.alpn().is_some_and(|mut offered| offered.all(|one| one == b"h2"));
        let name = hello.server_name().filter(|name| !is_agent && !own.is_reserved(name));
        match name.zip(own.certificate.as_ref()) {
            Some((name, certificate)) if certificate.covers(name) => Some(certificate.key.clone()),
            _ => self.cluster.resolve(hello),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use rustls::{ClientConnection, ServerConnection};

    use super::*;
    use crate::{Authority, Identity, Live, Material, client_config};

    const DAY_MS: u64 = 86_400_000;

    /// A self-signed certificate that is valid on these days after 1970, and its key.
    fn issue(names: &[&str], days: std::ops::Range<u64>) -> (String, String) {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        let at = |day| UNIX_EPOCH + Duration::from_millis(day * DAY_MS);
        (params.not_before, params.not_after) = (at(days.start).into(), at(days.end).into());
        let key = rcgen::KeyPair::generate().unwrap();
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    fn load((cert, key): &(String, String)) -> Result<OwnCertificate, String> {
        let dir = tempfile::tempdir().unwrap();
        let (cert_file, key_file) = (dir.path().join("api.pem"), dir.path().join("api.key"));
        std::fs::write(&cert_file, cert).unwrap();
        std::fs::write(&key_file, key).unwrap();
        OwnCertificate::load(&cert_file, &key_file, 10 * DAY_MS).map_err(|error| error.to_string())
    }

    #[test]
    fn unusable_files_are_reported_and_the_previous_certificate_stays() {
        let good = issue(&["api.example.com"], 0..20);
        let addresses = ["CP1.example.com:7401".to_owned()];
        let first = Own::default().after(load(&good), &addresses);
        assert_eq!(first.certificate.as_ref().unwrap().not_after_ms(), 20 * DAY_MS);
        for (files, why) in [
            ((good.0.clone(), issue(&["a"], 0..20).1), "api.pem does not match the key in"),
            (issue(&["api.example.com"], 0..5), "api.pem expired at 1970-01-06"),
            (issue(&["api.example.com"], 15..20), "api.pem is not valid until 1970-01-16"),
            (issue(&["10.0.0.1"], 0..20), "api.pem has no DNS name"),
            (issue(&["cp1.example.com"], 0..20), "use another name"),
            ((String::new(), good.1.clone()), "api.pem contains no certificate"),
            ((good.0[..200].to_owned(), good.1.clone()), "api.pem contains no certificate"),
            ((good.0.clone(), good.0.clone()), "api.key contains no unencrypted private key"),
        ] {
            let next = first.after(load(&files), &addresses);
            assert!(next.error.as_ref().is_some_and(|error| error.contains(why)), "{next:?}");
            assert_eq!(next.certificate, first.certificate, "{why}");
            assert_eq!(next.after(load(&good), &addresses), first);
        }
        let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let both = windows(&good.1) + &windows(&good.0);
        assert_eq!(load(&(both.clone(), both)).ok(), first.certificate);
    }

    /// Whether a client that trusts only the cluster CA accepts the server's first flight.
    fn gets_cluster_certificate(live: &Live, name: &str, protocols: &[&str]) -> bool {
        let mut config = Arc::unwrap_or_clone(client_config(&live.roots(), None).unwrap());
        config.alpn_protocols = protocols.iter().map(|one| one.as_bytes().to_vec()).collect();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
        let (mut server, mut wire) = (ServerConnection::new(live.server()).unwrap(), vec![]);
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut &wire[..]).unwrap();
        server.process_new_packets().unwrap();
        wire.clear();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        client.read_tls(&mut &wire[..]).unwrap();
        match client.process_new_packets() {
            Ok(_) => !client.is_handshaking(),
            // Names are checked after the issuer.
            Err(error) => format!("{error:?}").contains("NotValidForName"),
        }
    }

    #[test]
    fn clients_that_pin_the_cluster_ca_never_get_the_own_certificate() {
        let now_ms = rustls_pki_types::UnixTime::now().as_secs() * 1000;
        let authority = Arc::new(Authority::create("lin", now_ms).unwrap());
        let addresses = ["cp1.example.com:7401".to_owned(), "127.0.0.1:7411".to_owned()];
        let issued = authority.issue_replica(1, &addresses, now_ms).unwrap();
        let material = Material::new(authority, Identity::try_from(&issued).unwrap());
        let live = Live::new(material.clone()).unwrap();
        let own = issue(&["*.example.com", "localhost", "*.palisade.internal"], 0..100_000);
        live.set_own(live.own().after(load(&own), &addresses));
        live.replace(material).unwrap();

        for protocols in [&["h2", "http/1.1"][..], &["http/1.1"], &[]] {
            assert!(!gets_cluster_certificate(&live, "api.example.com", protocols));
            for name in [
                "cp1.example.com",
                "CP1.example.com",
                "127.0.0.1",
                "localhost",
                "replica-1.palisade.internal",
                "other.test",
            ] {
                assert!(gets_cluster_certificate(&live, name, protocols), "PKI-8: {name}");
            }
        }
        assert!(gets_cluster_certificate(&live, "api.example.com", &["h2"]), "PKI-8: an agent");
    }
}
