//! The module on an in-memory store, with a stepped clock.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::{executor::block_on, future::BoxFuture};
use palisade_contract::{
    Catalog, Context, Module, Principal, Registry, Resource, Result, ports::Credential,
};
use palisade_state::{Runtime, Store, Tx, View, memory::MemoryStore};
use palisade_testing::Call;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Bootstrap, Iam};

/// A module that supplies other actions.
struct Others;

impl Module for Others {
    fn name(&self) -> &'static str {
        "others"
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:cluster:backup",
                "compute:nodes:remove",
                "compute:workloads:scale",
                "compute:workloads:write",
            ],
            ..Catalog::default()
        }
    }
}

#[derive(Default)]
struct TestRuntime(AtomicU64);

impl Runtime for TestRuntime {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_ms(&self) -> u64 {
        1_700_000_000_000
    }

    fn sleep(&self, _duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) {
        // The tests do this task's work themselves.
        drop(task);
    }

    fn random(&self) -> u64 {
        let n = self.0.fetch_add(1, Ordering::Relaxed);
        n.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ n
    }
}

/// The default caller.
pub(crate) fn admin() -> Principal {
    Principal {
        name: "user/ada".into(),
        roles: vec!["cluster-admin".into()],
        tenant: String::new(),
    }
}

pub(crate) struct World {
    pub store: Arc<MemoryStore>,
    pub cx: Context,
    pub module: Iam,
}

pub(crate) fn secret(n: u8) -> [u8; 32] {
    [n; 32]
}

pub(crate) fn hash(n: u8) -> String {
    hex::encode(Sha256::digest(secret(n)))
}

pub(crate) fn text(id: &str, n: u8) -> String {
    format!("pal_{id}_{}", URL_SAFE_NO_PAD.encode(secret(n)))
}

impl World {
    /// With the first token `boot`, whose secret is `secret(1)`.
    pub(crate) fn new() -> Self {
        let store = Arc::new(MemoryStore::default());
        let cx = Context::new(Arc::new(TestRuntime::default()), store.clone());
        let module = Iam::new(Bootstrap { token_id: "boot".into(), secret_sha256: hash(1) });
        let all: Vec<Arc<dyn Module>> = vec![Arc::new(Iam::new(None)), Arc::new(Others)];
        module.bind(&Registry::new(all).unwrap());
        block_on(module.start(&cx)).unwrap();
        let world = Self { store, cx, module };
        world.migrate().unwrap();
        world
    }

    pub(crate) fn migrate(&self) -> Result<()> {
        for migration in self.module.migrations() {
            self.commit(|tx| (migration.run)(tx))?;
        }
        Ok(())
    }

    pub(crate) fn view(&self) -> View {
        self.store.view()
    }

    pub(crate) fn commit<T: Send>(
        &self,
        build: impl FnMut(&mut Tx) -> Result<T> + Send,
    ) -> Result<T> {
        palisade_testing::commit(&self.cx, build)
    }

    pub(crate) fn request(&self, name: &str, input: Value) -> Call {
        Call::new(&self.cx, &self.module.methods(), name, input).by(&admin())
    }

    pub(crate) fn call(&self, name: &str, input: Value) -> Result<Value> {
        self.call_as(&admin(), name, input)
    }

    /// Calls a method as the request pipeline does: it fills in the tenant and checks the permission.
    pub(crate) fn call_as(&self, who: &Principal, name: &str, input: Value) -> Result<Value> {
        self.call_at(who, None, name, input)
    }

    /// Calls a method with an `If-Match` revision.
    pub(crate) fn call_at(
        &self,
        who: &Principal,
        if_match: Option<u64>,
        name: &str,
        input: Value,
    ) -> Result<Value> {
        self.request(name, input).by(who).if_match(if_match).send()
    }

    /// Whether a principal may perform an action on a resource of `tenant`.
    pub(crate) fn may(&self, who: &Principal, action: &str, tenant: &str) -> bool {
        let on = Resource::of_tenant("thing", "", tenant);
        self.cx.ports.access.get().unwrap().authorize(&self.view(), who, action, &on).is_ok()
    }

    /// Creates a principal with these roles and a token of `secret(n)`, and returns that token.
    pub(crate) fn principal(
        &self,
        n: u8,
        name: &str,
        tenant: &str,
        holds: &[(&str, &str)],
    ) -> String {
        let mut made = json!({"name": name});
        if !tenant.is_empty() {
            made["tenant"] = json!(tenant);
        }
        self.call("principals.create", made).unwrap();
        for (role, place) in holds {
            let place = Some(place).filter(|place| !place.is_empty());
            let bound = json!({"principal": name, "role": role, "tenant": place});
            self.call("roleBindings.create", bound).unwrap();
        }
        let token = json!({"secretSha256": hash(n), "name": name, "principal": name});
        let made = self.call("apiTokens.create", token).unwrap();
        text(made["id"].as_str().unwrap(), n)
    }

    /// Creates a token with `secret(n)`, and returns its id.
    pub(crate) fn token(&self, n: u8, name: &str, role: &str, extra: Value) -> String {
        let mut input = json!({"secretSha256": hash(n), "name": name, "roles": [role]});
        input.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let made = self.call("apiTokens.create", input).unwrap();
        made["id"].as_str().unwrap().to_owned()
    }

    pub(crate) fn present(&self, token: &str) -> Result<Principal> {
        let access = self.cx.ports.access.get().unwrap();
        access.authenticate(&self.view(), &Credential::Token(token.to_owned()))
    }

    pub(crate) fn certificate(&self, uri: &str) -> Result<Principal> {
        self.certificate_of(uri, "")
    }

    /// Presents a certificate of a key.
    pub(crate) fn certificate_of(&self, uri: &str, key: &str) -> Result<Principal> {
        let access = self.cx.ports.access.get().unwrap();
        let credential = Credential::Certificate { uri: uri.to_owned(), key: key.to_owned() };
        access.authenticate(&self.view(), &credential)
    }
}
