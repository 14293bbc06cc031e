//! The adapters, one client for each account, and the limits on calling them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use palisade_contract::{
    Code, Context, Error, Result, SecretRef, rebuild::Rebuild, secrets::credential_of,
};
use palisade_provider::{
    self as provider, Budget, Class, Client, Config, Definition, EXTENSION_KIND, Provider,
    ProviderContext, Secrets, Transport,
};
use palisade_state::{View, port::timeout};

use crate::{metrics::Calls, records::AccountRow, spec::AccountSpec};

/// How long one call may take.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(120);
/// Calls in flight for one account, so that a provider that hangs does not occupy the worker.
const CALLS_MAX: usize = 8;

pub(crate) struct Clients {
    pub built_in: Vec<Arc<dyn Provider>>,
    pub calls: Arc<Calls>,
    transport: Transport,
    /// By account. Each other holder of a connection is a call in flight.
    open: Mutex<BTreeMap<String, Arc<Connection>>>,
}

pub(crate) struct Connection {
    generation: u64,
    calls: Arc<Calls>,
    pub definition: Definition,
    pub client: Arc<dyn Client>,
    pub context: ProviderContext,
    pub secrets: Vec<String>,
}

/// Secrets of the cluster, limited to those that one account names.
struct AccountSecrets(Context, Vec<String>);

impl Secrets for AccountSecrets {
    fn resolve(&self, name: &str) -> provider::Result<String> {
        if !self.1.iter().any(|known| known == name) {
            return Err(
                Class::InvalidConfig.error(format!("the account does not name secret {name}"))
            );
        }
        open_secret(&self.0, &self.0.store.view(), "", name)
    }
}

/// `SEC-17`: the user who rents a machine can read its user data.
pub(crate) fn check_user_data(cx: &Context, view: &View, tenant: &str, name: &str) -> Result<()> {
    let secret = SecretRef { secret: name.to_owned() };
    if cx.ports.secrets.get()?.is_control_plane_only(view, tenant, &secret)?
        || credential_of(cx, view, tenant, &secret)?.is_some()
    {
        let detail = format!("only the control plane can use the secret {name}");
        return Err(
            Error::new(Code::AccessDenied, detail).hint("create another secret for the user data")
        );
    }
    Ok(())
}

/// Checks and opens a machine's user data in one view, because the secret may have been restricted since it was named.
pub(crate) fn open_user_data(cx: &Context, tenant: &str, name: &str) -> provider::Result<String> {
    let view = cx.store.view();
    check_user_data(cx, &view, tenant, name)
        .map_err(|error| Class::InvalidConfig.error(error.detail))?;
    open_secret(cx, &view, tenant, name)
}

fn open_secret(cx: &Context, view: &View, tenant: &str, name: &str) -> provider::Result<String> {
    let secret = SecretRef { secret: name.to_owned() };
    let opened = cx.ports.secrets.get().and_then(|port| port.open(view, tenant, &secret));
    let bytes = opened.map_err(|error| Class::ProviderError.error(error.detail))?;
    String::from_utf8(bytes.reveal().to_vec())
        .map_err(|_| Class::InvalidConfig.error(format!("secret {name} is not UTF-8 text")))
}

/// Whether it is the provider of `palisade dev --cloud`, whose machines have neither an SSH server nor a disk to erase.
pub(crate) fn is_emulated(definition: &provider::Definition) -> bool {
    definition.id == "dev-cloud"
}

/// Identifies the account's settings and the versions of its secrets.
pub(crate) fn fingerprint(cx: &Context, view: &View, account: &AccountRow) -> Result<String> {
    let mut parts = vec![account.generation.to_string()];
    for name in &account.secrets {
        let facts = cx.ports.secrets.get()?.facts(view, "", &SecretRef { secret: name.clone() })?;
        parts.push(facts.map_or(0, |facts| facts.version).to_string());
    }
    Ok(parts.join("."))
}

impl Clients {
    pub(crate) fn new(built_in: Vec<Arc<dyn Provider>>, transport: Transport) -> Self {
        Self { built_in, calls: Arc::default(), transport, open: Mutex::default() }
    }

    pub(crate) fn providers(&self, cx: &Context) -> Result<Vec<Arc<dyn Provider>>> {
        let registered = cx.extensions::<dyn Provider>(EXTENSION_KIND)?;
        // A test bench has no registry.
        Ok(if registered.is_empty() {
            self.built_in.clone()
        } else {
            registered.into_iter().map(|one| one.code).collect()
        })
    }

    pub(crate) fn check(&self, cx: &Context) -> Result<()> {
        let mut ids = std::collections::BTreeSet::new();
        for definition in self.providers(cx)?.iter().map(|one| one.definition()) {
            definition.check()?;
            if !ids.insert(definition.id) {
                let detail = format!("provider {} is registered twice", definition.id);
                return Err(Error::new(Code::InvalidConfig, detail));
            }
        }
        Ok(())
    }

    /// Checks an account's settings and builds its client. It sends nothing.
    pub(crate) fn connect(
        &self,
        cx: &Context,
        spec: &AccountSpec,
        generation: u64,
    ) -> Result<Connection> {
        Rebuild::require_active(&cx.store.view(), "call a provider")?;
        let providers = self.providers(cx)?;
        let invalid = |pointer: &str, message| {
            Error::invalid(vec![palisade_contract::Problem {
                pointer: pointer.to_owned(),
                message,
            }])
        };
        let Some(provider) = providers.iter().find(|one| one.definition().id == spec.provider)
        else {
            let known: Vec<&str> = providers.iter().map(|one| one.definition().id).collect();
            return Err(invalid("/provider", format!("must be one of {}", known.join(", "))));
        };
        let definition = provider.definition();
        let config = Config::read(&definition.config, &spec.config)?;
        let mut secrets: Vec<String> =
            config.secrets().iter().chain(&spec.ssh_key_secret).cloned().collect();
        secrets.sort();
        secrets.dedup();
        let context = ProviderContext {
            transport: self.transport.clone(),
            secrets: Arc::new(AccountSecrets(cx.clone(), secrets.clone())),
            budget: Arc::new(Budget::new(
                spec.requests_per_hour.unwrap_or(definition.requests_per_hour),
            )),
            ssh_key: spec.ssh_key_secret.clone(),
        };
        let client = provider.connect(config, context.clone());
        let client = client.map_err(|error| invalid("/config", error.message))?;
        Ok(Connection {
            generation,
            calls: self.calls.clone(),
            definition,
            client,
            context,
            secrets,
        })
    }

    /// The account's connection for one call, or how long to wait for it.
    pub(crate) fn acquire(
        &self,
        cx: &Context,
        account: &AccountRow,
        now_ms: u64,
    ) -> Result<Result<Arc<Connection>, Duration>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let name = &account.spec.name;
        let connection = match open.get(name).filter(|one| one.generation == account.generation) {
            Some(connection) => connection.clone(),
            None => {
                let connection = Arc::new(self.connect(cx, &account.spec, account.generation)?);
                open.insert(name.clone(), connection.clone());
                connection
            }
        };
        // Spread out, so that the machines that wait do not all return at once.
        let spread = |up_to_ms: u64| Duration::from_millis(cx.rt.random() % up_to_ms);
        Ok(match connection.context.budget.wait(now_ms) {
            Some(wait) => Err(wait + spread(20_000)),
            None if Arc::strong_count(&connection) > CALLS_MAX + 1 => Err(spread(2000)),
            None => Ok(connection),
        })
    }
}

impl Connection {
    /// Runs a call under the time limit. Its error is safe to store. `hidden` is a secret that the call was given.
    pub(crate) async fn call<T: Send>(
        &self,
        cx: &Context,
        hidden: Option<String>,
        call: impl Future<Output = provider::Result<T>> + Send,
    ) -> provider::Result<T> {
        let late = || Err(Class::ProviderError.error("the provider did not respond in time"));
        let result = timeout(&*cx.rt, CALL_LIMIT, call).await.unwrap_or_else(late);
        self.calls.count(self.definition.id, result.as_ref().err().map(|error| error.class));
        result.map_err(|mut error| {
            let secrets =
                self.secrets.iter().filter_map(|name| self.context.secrets.resolve(name).ok());
            error.message =
                provider::scrub(&error.message, &secrets.chain(hidden).collect::<Vec<_>>());
            if error.class == Class::RateLimited {
                let wait_ms = error.retry_after.map_or(10_000, millis).min(3_600_000);
                self.context.budget.pause_until(cx.store.view().clock().now_ms + wait_ms);
            }
            error
        })
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
