//! The module against the emulators, in virtual time.

mod adoption;
mod fakes;
mod floating;
mod kills;
mod machines;
mod removal;
mod scaling;
mod vacating;

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, executor::block_on, future::BoxFuture};
use palisade_contract::{Module, Reconciler, Result, Run};
use palisade_provider::{Provider, Transport};
use palisade_provider_emulator::{
    Api, Emulator, FakeHost, VirtualClock,
    hcloud::Hcloud,
    proxmox::{Pve, TOKEN_ID},
    robot::{Robot, USER},
};
use palisade_provider_hetzner::{HetznerCloud, HetznerRobot};
use palisade_provider_proxmox::Proxmox;
use palisade_testing::Bench;
use serde_json::{Value, json};

use self::fakes::{Fakes, Patient};
use crate::{KIND, VpsModule, records::MACHINES};

/// A cluster with the account `a` and the pool `p`.
struct World<A> {
    bench: Bench,
    module: VpsModule,
    api: Arc<Emulator<A>>,
    host: Arc<FakeHost>,
    fakes: Arc<Fakes>,
    clock: VirtualClock,
    pool: Value,
    /// The reconciler of the replica that holds the lease.
    worker: Arc<dyn Reconciler>,
    /// How often the replica was killed.
    kills: usize,
}

fn module<A: Api>(api: &Arc<Emulator<A>>, host: &Arc<FakeHost>) -> VpsModule {
    let providers: Vec<Arc<dyn Provider>> =
        vec![Arc::new(HetznerCloud), Arc::new(HetznerRobot), Arc::new(Proxmox::default())];
    VpsModule::new(providers, Transport { http: api.clone(), ssh: host.clone() })
}

fn cloud() -> World<Hcloud> {
    let config = json!({"token": {"secret": "token"}, "endpoint": "https://hcloud.test/v1"});
    World::new(Hcloud::new(2000), "hetzner-cloud", &config, "small", "debian-12")
}

fn robot(free: usize, offer: &str) -> World<Robot> {
    let config = json!({
        "user": USER, "password": {"secret": "token"}, "endpoint": "https://robot.test", "allowOrders": free == 0,
    });
    World::new(Robot::new(free), "hetzner-robot", &config, offer, "debian")
}

fn proxmox() -> World<Pve> {
    let config =
        json!({"token": {"secret": "token"}, "tokenId": TOKEN_ID, "endpoint": "https://pve.test"});
    World::new(Pve::new(500), "proxmox", &config, "small", "debian")
}

impl<A: Api> World<A> {
    fn new(api: A, provider: &str, config: &Value, offer: &str, image: &str) -> Self {
        let (clock, host, fakes) =
            (VirtualClock::default(), Arc::default(), Arc::new(Fakes::default()));
        let time = clock.clone();
        let api = Emulator::new(api, move || time.ms());
        let module = module(&api, &host);
        let bench = Bench::new(&[&fakes::Provide(fakes.clone()), &module]);
        let flavors = json!([{"name": "first", "offer": offer, "image": image}]);
        let pool = json!({"name": "p", "account": "a", "max": 1000, "flavors": flavors});
        let worker = module.reconcilers().remove(0);
        let mut world = Self { bench, module, api, host, fakes, clock, pool, worker, kills: 0 };
        let account =
            json!({"name": "a", "provider": provider, "config": config, "sshKeySecret": "ssh"});
        world.call("providerAccounts.apply", account).unwrap();
        world.run(1);
        world.change_pool(&json!({}));
        world
    }

    fn call(&self, method: &str, input: Value) -> Result<Value> {
        self.bench.call(method, input)
    }

    fn change_pool(&mut self, changes: &Value) {
        self.pool.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        self.call("providerPools.apply", self.pool.clone()).unwrap();
    }

    /// Makes the pool's machines nodes.
    fn with_bootstrap(mut self) -> Self {
        let bootstrap = json!({
            "binaryUrl": "https://files.test/palisade", "sha256": "0".repeat(64), "servers": ["127.0.0.1:7401"],
            "joinTimeoutSeconds": 600,
        });
        self.change_pool(&json!({"bootstrap": bootstrap}));
        self.host.state().key = "key".into();
        self.host.state().outcome = "0\n".into();
        self
    }

    fn create(&self, name: &str) {
        self.call("machines.create", json!({"machine": name, "pool": "p"})).unwrap();
    }

    fn on(&self, method: &str, name: &str) -> Value {
        self.call(&format!("machines.{method}"), json!({"machine": name})).unwrap()
    }

    fn status(&self, name: &str) -> String {
        let machine = self.on("get", name);
        format!("{} {}", machine["phase"].as_str().unwrap(), machine["reason"].as_str().unwrap())
            .trim()
            .to_owned()
    }

    fn records(&self) -> usize {
        self.bench.view().count(MACHINES.name())
    }

    fn rented(&self) -> usize {
        self.api.api().rented()
    }

    fn findings(&self) -> String {
        format!("{:?}", self.module.self_check(&self.bench.context, &self.bench.view()).unwrap())
    }

    /// Starts a run of a key. It ends with the first request that hangs, where the test can hold it.
    fn begin(&self, key: &str) -> BoxFuture<'static, Result<()>> {
        let (mut cx, worker, key) =
            (self.bench.begin(KIND, key), self.worker.clone(), key.to_owned());
        cx.context.rt = Arc::new(Patient(cx.context.rt.clone()));
        Box::pin(async move {
            match worker.run(&cx, &key).await? {
                Run::Done => cx.finish(|_| Ok(())).await.map(drop),
                Run::Again => cx.put_off(0, "").await.map(drop),
                Run::After(delay) => {
                    cx.put_off(crate::clients::millis(delay).max(1), "").await.map(drop)
                }
            }
        })
    }

    /// As `Bench::advance`, with as few of its costly heartbeats as keep the lease.
    fn advance(&self, mut ms: u64) {
        const BEAT_MS: u64 = 9000;
        while ms > 0 {
            let step = ms.min(BEAT_MS - self.clock.ms() % BEAT_MS);
            self.bench.store.advance(step);
            self.clock.advance(Duration::from_millis(step));
            if self.clock.ms().is_multiple_of(BEAT_MS) {
                self.bench.beat();
            }
            ms -= step;
        }
    }

    /// Runs for so many seconds. A run that hangs is the death of its replica: another starts with empty memory.
    fn run(&mut self, seconds: u64) {
        let end_ms = self.bench.view().clock().now_ms + seconds * 1000;
        for _ in 0..1_000_000 {
            let view = self.bench.view();
            let next = view.all_work().min_by_key(|(_, row)| row.due_ms);
            let next = next
                .map(|((_, key), row)| (key.to_string(), row.due_ms))
                .filter(|next| next.1 <= end_ms);
            let wait_ms =
                next.as_ref().map_or(end_ms, |next| next.1).saturating_sub(view.clock().now_ms);
            self.advance(wait_ms);
            let Some((key, _)) = next else { return };
            // Each machine shows its own key, as cloud-init makes it.
            if let Some(row) = MACHINES.get(&view, &key.replace("machine/", "")).unwrap() {
                self.host.state().key_file = row.value.key;
            }
            match self.begin(&key).now_or_never() {
                Some(ended) => ended.unwrap(),
                None => {
                    self.kills += 1;
                    self.worker = module(&self.api, &self.host).reconcilers().remove(0);
                }
            }
        }
        panic!("the reconciler never rests");
    }

    /// Everything that the cluster stores or has published.
    fn everything(&self) -> String {
        let view = block_on(self.bench.context.store.linearizable()).unwrap();
        let rows = view.tables().flat_map(|(table, _)| view.rows(table, &[], None));
        let rows: String =
            rows.map(|(_, row)| String::from_utf8_lossy(row.value()).into_owned()).collect();
        rows + &format!("{:?}", view.events(0).collect::<Vec<_>>())
    }
}
