//! What an adapter is given: for an account, and for one call.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use async_trait::async_trait;
use sha2::{Digest, Sha256};

use crate::{
    Budget, Class, Result,
    http::{Http, Request, Response, SystemHttp},
    ssh::{Ssh, SystemSsh},
};

/// The idempotency key of a machine: 1 to 40 lower-case letters, digits and inner hyphens. It is safe in labels,
/// host names, URLs and shell commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key(String);

impl Key {
    /// The text itself if it has that form, and otherwise its hash.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let is_safe = text.len() <= 40 && palisade_contract::id::is_name(text);
        Self(if is_safe { text.to_owned() } else { hex::encode(&Sha256::digest(text)[..20]) })
    }

    /// The key as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Durable notes about one machine. Write a note before a request that must not be sent twice.
#[async_trait]
pub trait Journal: Send + Sync {
    /// Reads a note.
    fn get(&self, name: &str) -> Option<String>;

    /// Writes a note; an empty value removes it. This fails if another replica has taken over. Never note a secret.
    async fn put(&self, name: &str, value: &str) -> Result<()>;

    /// Reserves a resource of the provider for this machine, in place of any it had. `false`: another machine has it.
    async fn reserve(&self, resource: &str) -> Result<bool>;
}

/// A journal in memory, for tests and for calls that are not about one machine.
#[derive(Default)]
pub struct MemoryJournal {
    owner: String,
    notes: Mutex<BTreeMap<String, String>>,
    reserved: Arc<Mutex<BTreeMap<String, String>>>,
}

impl MemoryJournal {
    /// The journal of another machine, which competes for the same resources.
    #[must_use]
    pub fn sibling(&self, key: &str) -> Self {
        Self { owner: key.to_owned(), notes: Mutex::default(), reserved: self.reserved.clone() }
    }
}

#[async_trait]
impl Journal for MemoryJournal {
    fn get(&self, name: &str) -> Option<String> {
        let notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        notes.get(name).filter(|value| !value.is_empty()).cloned()
    }

    async fn put(&self, name: &str, value: &str) -> Result<()> {
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        notes.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    async fn reserve(&self, resource: &str) -> Result<bool> {
        let mut reserved = self.reserved.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(*reserved.entry(resource.to_owned()).or_insert_with(|| self.owner.clone()) == self.owner)
    }
}

/// One call of a client.
#[derive(Clone)]
#[non_exhaustive]
pub struct Call {
    /// The machine's idempotency key.
    pub key: Key,
    /// The cluster's clock, in milliseconds. It is comparable between calls and replicas.
    pub now_ms: u64,
    /// The machine's notes.
    pub journal: Arc<dyn Journal>,
    /// The machine's tenant, or the empty string for the cluster. A provider that reuses servers without erasing them
    /// must keep owners apart. `None` in a call for no machine.
    pub owner: Option<String>,
}

impl Call {
    /// A call for the machine with this key.
    #[must_use]
    pub fn new(key: &str, now_ms: u64, journal: Arc<dyn Journal>) -> Self {
        Self { key: Key::new(key), now_ms, journal, owner: None }
    }

    /// Notes the current time under `name`.
    ///
    /// # Errors
    /// As [`Journal::put`].
    pub async fn stamp(&self, name: &str) -> Result<()> {
        self.journal.put(name, &self.now_ms.to_string()).await
    }

    /// Whether [`Call::stamp`] noted `name` less than so many seconds ago.
    #[must_use]
    pub fn is_recent(&self, name: &str, seconds: u64) -> bool {
        let at = self.journal.get(name).and_then(|at| at.parse::<u64>().ok());
        at.is_some_and(|at| self.now_ms < at + seconds * 1000)
    }
}

/// Opens an account's secrets.
pub trait Secrets: Send + Sync {
    /// The current content of a secret.
    ///
    /// # Errors
    /// It does not exist or cannot be decrypted.
    fn resolve(&self, name: &str) -> Result<String>;
}

impl Secrets for BTreeMap<String, String> {
    fn resolve(&self, name: &str) -> Result<String> {
        let missing = || Class::InvalidConfig.error(format!("there is no secret {name:?}"));
        self.get(name).cloned().ok_or_else(missing)
    }
}

/// The ways out of the process. Tests replace them with emulators.
#[derive(Clone)]
pub struct Transport {
    /// Sends API requests.
    pub http: Arc<dyn Http>,
    /// Runs commands on machines.
    pub ssh: Arc<dyn Ssh>,
}

impl Transport {
    /// The real network.
    #[must_use]
    pub fn system() -> Self {
        Self { http: Arc::new(SystemHttp::default()), ssh: Arc::new(SystemSsh::default()) }
    }
}

/// What the client of an account works with.
#[derive(Clone)]
pub struct ProviderContext {
    /// The network.
    pub transport: Transport,
    /// The account's secrets. Resolve them for each request, so that a new version takes effect.
    pub secrets: Arc<dyn Secrets>,
    /// The account's request budget.
    pub budget: Arc<Budget>,
    /// The name of the secret that holds the account's private SSH key.
    pub ssh_key: Option<String>,
}

impl ProviderContext {
    /// Sends a request, and counts it against the budget.
    ///
    /// # Errors
    /// [`Class::ProviderError`] if no response arrived.
    pub async fn send(&self, request: Request, call: &Call) -> Result<Response> {
        self.budget.spend(call.now_ms);
        self.transport.http.send(request).await
    }

    /// The account's private SSH key.
    ///
    /// # Errors
    /// The account has none.
    pub fn ssh_identity(&self) -> Result<String> {
        let missing = || Class::InvalidConfig.error("the account has no sshKey; add one");
        self.secrets.resolve(self.ssh_key.as_ref().ok_or_else(missing)?)
    }
}
