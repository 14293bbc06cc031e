//! The certificates of the moment: what each new connection uses, replaceable while connections are served.
//!
//! # Invariants
//! - `PKI-4` A connection is made by the certificates of the moment: nothing of an earlier connection is resumed, so that
//!   whoever connects proves its key, and that its certificate is valid and of a CA that is trusted now.

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::ArcSwap;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::CertificateDer;

use super::{
    Authority, ClientAuth, Identity, Own, Peer, PkiError, ca_of, client_config,
    identity::is_signed_by, own::ByName, peer_of, pem_of, pin_of, server_config,
};

/// What connections are made with.
#[derive(Clone)]
pub struct Material {
    /// The CA that issues.
    pub authority: Arc<Authority>,
    /// CAs that are trusted beside it.
    pub others: Vec<CertificateDer<'static>>,
    /// Certificates that are sent along, for who trusts an earlier CA.
    pub along: Vec<CertificateDer<'static>>,
    /// This replica's own certificate and key.
    pub identity: Identity,
}

impl Material {
    /// Of one CA, as long as none is replaced.
    #[must_use]
    pub fn new(authority: Arc<Authority>, identity: Identity) -> Self {
        Self { authority, others: vec![], along: vec![], identity }
    }

    /// The CAs that are trusted, the issuing one first.
    #[must_use]
    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(self.authority.cert_der()).chain(&self.others).cloned().collect()
    }

    /// Its own certificate with all that leads to a CA that somebody may trust.
    #[must_use]
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        // Its own; then the new CA as the one before signed it; then the CAs as they signed themselves. OpenSSL takes the first issuer that
        // fits and looks for no other: whoever trusts the CA before would be led to one that it does not know.
        let (own, issuers) = self.identity.chain.split_at(1.min(self.identity.chain.len()));
        let mut chain = own.to_vec();
        for certificate in self.along.iter().chain(issuers).chain(&self.roots()) {
            if !chain.contains(certificate) {
                chain.push(certificate.clone());
            }
        }
        chain
    }
}

struct Present {
    material: Material,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// Key identifiers of the CAs that are trusted.
    issuers: BTreeSet<String>,
}

impl Present {
    fn of(material: Material, own: &Arc<ArcSwap<Own>>) -> Result<Self, PkiError> {
        let roots = material.roots();
        let identity = Identity { chain: material.chain(), key: material.identity.key.clone_key() };
        let server = server_config(&roots, &identity, ClientAuth::Optional)?;
        let mut server = Arc::unwrap_or_clone(server);
        server.cert_resolver = Arc::new(ByName { own: own.clone(), cluster: server.cert_resolver });
        let client = client_config(&roots, Some(&identity))?;
        let issuers: Result<_, _> = roots.iter().map(|ca| Ok(ca_of(ca)?.key_id)).collect();
        Ok(Self { material, server: Arc::new(server), client, issuers: issuers? })
    }
}

/// See the module.
pub struct Live {
    present: ArcSwap<Present>,
    own: Arc<ArcSwap<Own>>,
}

impl Live {
    /// Begins with these.
    ///
    /// # Errors
    /// They cannot be used.
    pub fn new(material: Material) -> Result<Arc<Self>, PkiError> {
        let own = Arc::default();
        Ok(Arc::new(Self { present: ArcSwap::from_pointee(Present::of(material, &own)?), own }))
    }

    /// From now on, new connections use these.
    ///
    /// # Errors
    /// They cannot be used; what was used before stays.
    pub fn replace(&self, material: Material) -> Result<(), PkiError> {
        self.present.store(Arc::new(Present::of(material, &self.own)?));
        Ok(())
    }

    /// The state of the operator's own certificate.
    #[must_use]
    pub fn own(&self) -> Arc<Own> {
        self.own.load_full()
    }

    /// Sets the operator's own certificate for new connections.
    pub fn set_own(&self, own: Own) {
        self.own.store(Arc::new(own));
    }

    /// What is used now.
    #[must_use]
    pub fn material(&self) -> Material {
        self.present.load().material.clone()
    }

    /// The CA that issues now.
    #[must_use]
    pub fn authority(&self) -> Arc<Authority> {
        self.present.load().material.authority.clone()
    }

    /// The CAs that are trusted now, the issuing one first.
    #[must_use]
    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.present.load().material.roots()
    }

    /// The same as one text of PEM.
    #[must_use]
    pub fn roots_pem(&self) -> String {
        self.roots().iter().map(pem_of).collect()
    }

    /// Their pins.
    #[must_use]
    pub fn pins(&self) -> Vec<String> {
        self.roots().iter().filter_map(|ca| pin_of(ca).ok()).collect()
    }

    /// What is given with a certificate that is issued: the CA's own, and what introduces it.
    #[must_use]
    pub fn issuers(&self) -> Vec<CertificateDer<'static>> {
        let present = self.present.load();
        let material = &present.material;
        std::iter::once(material.authority.cert_der()).chain(&material.along).cloned().collect()
    }

    /// The holder of a verified certificate. Its issuer is the trusted CA whose signature it bears, or none: which one it
    /// names, whoever signed it has chosen.
    pub fn peer(&self, leaf: &CertificateDer<'_>) -> Result<Peer, PkiError> {
        let signer = self.roots().into_iter().find(|ca| is_signed_by(leaf, ca));
        let issuer = signer.as_ref().map(ca_of).transpose()?.unwrap_or_default().key_id;
        Ok(Peer { issuer, ..peer_of(leaf)? })
    }

    /// Whether the issuer of a [`Live::peer`] is trusted now.
    pub fn trusts(&self, issuer: &str) -> bool {
        self.present.load().issuers.contains(issuer)
    }

    /// The current TLS settings for accepting connections.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.present.load().server.clone()
    }

    /// The current TLS settings for connecting to other replicas.
    pub fn client(&self) -> Arc<ClientConfig> {
        self.present.load().client.clone()
    }
}
