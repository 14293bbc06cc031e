//! The adapters against the emulators, and both against software that we did not write.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod acme;
mod cloud;
mod contract;
mod peers;
mod proxmox;
mod robot;
mod sshd;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::executor::block_on;
use palisade_provider::{
    Budget, Call, Class, Client, Config, CreateRequest, Install, Machine, MemoryJournal, Provider,
    ProviderContext, Result, Transport,
    conformance::{self, Subject},
};
use palisade_provider_emulator::{Api, Emulator, FakeHost, TOKEN, VirtualClock, private_key};
use serde_json::Value;

fn context(transport: Transport, ssh_key: &str) -> ProviderContext {
    let secrets = [("token", TOKEN), ("wrong", "wrong"), ("ssh", ssh_key)];
    let secrets: BTreeMap<String, String> = secrets.map(|(k, v)| (k.into(), v.into())).into();
    let budget = Arc::new(Budget::new(3600));
    ProviderContext { transport, secrets: Arc::new(secrets), budget, ssh_key: Some("ssh".into()) }
}

fn connect(provider: &dyn Provider, config: &Value, cx: &ProviderContext) -> Arc<dyn Client> {
    let config = Config::read(&provider.definition().config, config.as_object().unwrap()).unwrap();
    provider.connect(config, cx.clone()).unwrap()
}

fn install() -> Install {
    Install {
        token: "palj1.abcdefghijklmnop.TheSecretOfTheJoinToken0123456789abcdefghijk".into(),
        binary_url: "https://127.0.0.1:1/palisade".into(),
        sha256: "0".repeat(64),
        servers: vec!["127.0.0.1:7401".into()],
        pins: vec!["sha256/a+b=".into()],
        name: "web".into(),
        image: "Debian-12.tar.gz".into(),
        ..Install::default()
    }
}

/// One adapter, its emulator, and one machine with the key `k1`.
struct Rig<A> {
    api: Arc<Emulator<A>>,
    host: Arc<FakeHost>,
    clock: VirtualClock,
    client: Arc<dyn Client>,
    journal: Arc<MemoryJournal>,
    request: CreateRequest,
    provider: Arc<dyn Provider>,
    config: Value,
    cx: ProviderContext,
}

impl<A: Api> Rig<A> {
    fn new(
        api: A,
        provider: impl Provider + 'static,
        config: Value,
        offer: &str,
        image: &str,
    ) -> Self {
        let (clock, host) = (VirtualClock::default(), Arc::new(FakeHost::default()));
        let time = clock.clone();
        let api = Emulator::new(api, move || time.ms());
        let cx = context(Transport { http: api.clone(), ssh: host.clone() }, &private_key());
        let (name, offer, image) = ("web".into(), offer.into(), image.into());
        let request = CreateRequest { name, offer, image, ..CreateRequest::default() };
        let (client, journal) = (connect(&provider, &config, &cx), Arc::default());
        Self {
            api,
            host,
            clock,
            client,
            journal,
            request,
            provider: Arc::new(provider),
            config,
            cx,
        }
    }

    fn call(&self) -> Call {
        Call::new("k1", self.clock.ms(), self.journal.clone())
    }

    /// Repeats an operation while it is in progress.
    fn finish<T>(&self, operation: impl AsyncFn(&Call) -> Result<T>) -> Result<T> {
        for _ in 0..2000 {
            match block_on(operation(&self.call())) {
                Err(error) if matches!(error.class, Class::InProgress | Class::Locked) => {
                    self.clock.advance(error.retry_after.unwrap_or(Duration::from_secs(1)));
                }
                other => return other,
            }
        }
        panic!("the operation never ends");
    }

    fn create_once(&self) -> Result<Machine> {
        block_on(self.client.create(&self.request, &self.call()))
    }

    fn create(&self) -> Result<Machine> {
        self.finish(async |call| self.client.create(&self.request, call).await)
    }

    fn get(&self, id: &str) -> Result<Option<Machine>> {
        block_on(self.client.get(id, &self.call()))
    }

    fn delete(&self, id: &str) -> Result<()> {
        match self.finish(async |call| self.client.delete(id, call).await) {
            Err(error) if error.class == Class::NotFound => Ok(()),
            other => other,
        }
    }

    fn rented(&self) -> usize {
        self.api.api().rented()
    }

    fn conformance(&self) -> Vec<String> {
        block_on(conformance::run(|| Subject {
            provider: self.provider.clone(),
            config: self.config.clone(),
            context: self.cx.clone(),
            rt: Arc::new(self.clock.clone()),
            offer: self.request.offer.clone(),
            image: self.request.image.clone(),
            prefix: "test".into(),
        }))
    }

    #[track_caller]
    fn conforms(&self) {
        assert_eq!(self.conformance(), [""; 0]);
        assert_eq!(self.rented(), 0, "each case deletes what it created");
    }
}
