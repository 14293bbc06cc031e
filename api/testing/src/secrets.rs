//! Secrets in memory.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use palisade_contract::{
    Error, Result, SecretBytes, SecretRef,
    secrets::{KeptSecret, SecretFacts, Secrets},
};
use palisade_state::{Tx, View};

type Versions = BTreeMap<(String, String), (u64, Vec<u8>)>;

/// Secrets that the test sets. Fill `bench.context.ports.secrets` with them.
#[derive(Default)]
pub struct FakeSecrets(Mutex<Versions>);

impl FakeSecrets {
    fn all(&self) -> MutexGuard<'_, Versions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the next version of a secret.
    pub fn set(&self, tenant: &str, name: &str, content: &[u8]) {
        let mut all = self.all();
        let secret = all.entry((tenant.to_owned(), name.to_owned())).or_default();
        *secret = (secret.0 + 1, content.to_vec());
    }

    fn get(&self, tenant: &str, secret: &SecretRef) -> Result<(u64, Vec<u8>)> {
        let found = self.all().get(&(tenant.to_owned(), secret.secret.clone())).cloned();
        found.ok_or_else(|| Error::not_found("secret", &secret.secret))
    }
}

impl Secrets for FakeSecrets {
    fn facts(&self, _: &View, tenant: &str, secret: &SecretRef) -> Result<Option<SecretFacts>> {
        let found = self.get(tenant, secret).ok();
        Ok(found.map(|(version, content)| SecretFacts {
            version,
            revision: 0,
            bytes: content.len(),
        }))
    }

    fn open(&self, _: &View, tenant: &str, secret: &SecretRef) -> Result<SecretBytes> {
        Ok(SecretBytes::new(self.get(tenant, secret)?.1))
    }

    fn blind(&self, _: &View, _: &str) -> Result<String> {
        Err(Error::internal("fake secrets have no key"))
    }

    fn require(&self, _: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<()> {
        self.get(tenant, secret).map(drop)
    }

    fn keep(&self, _: &mut Tx, secret: &KeptSecret<'_>) -> Result<()> {
        self.set(secret.tenant, secret.name, secret.content.reveal());
        Ok(())
    }

    fn discard(&self, _: &mut Tx, tenant: &str, name: &str) -> Result<()> {
        self.all().remove(&(tenant.to_owned(), name.to_owned()));
        Ok(())
    }
}
