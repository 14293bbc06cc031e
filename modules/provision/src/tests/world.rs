//! A cluster with the site `site` and the machine `m`, in virtual time.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use palisade_contract::{
    Code, Command, CommandResult, Context, Module, NodeId, Registry, Result, SessionId,
    command::Answer, node_spec,
};
use palisade_inventory::{Grant, Provisioning};
use palisade_provider::{
    async_trait,
    http::{Http, Request, Response},
};
use palisade_provider_emulator::{
    Emulator, TOKEN, VirtualClock,
    redfish::{Redfish, USER},
};
use palisade_site::{CAPABILITY, Section};
use palisade_state::{Fence, Tx, memory::MemoryStore};
use palisade_testing::{Bench, FakeSecrets, worker};
use serde_json::{Value, json};

pub(crate) const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";
// Created with the openssl commands of the guide.
pub(crate) const KEY: &str = "MCowBQYDK2VwAyEARsFhuFw+cM8hPyyE85dO4iNyKebPhaaDN1UyCRQe0vA=";
pub(crate) const SHA256: &str = "254eddf15d9534e3b20c55469077aa2f24f167aa4b897a36381d3e251e4829c2";
const SIGNATURE: &str =
    "37QB9ShswfwreEfvbGQvYTqi5viAvXdhyLNIfF44Oqb8EbUFPa2MXaIIT4Z02yJG4I8hLc7dKBYk3K2QonupCg==";

/// Stands in for a required module, and may ship profiles.
pub(crate) struct Stub(pub &'static str, pub Vec<Value>);

impl Module for Stub {
    fn name(&self) -> &'static str {
        self.0
    }

    fn profiles(&self) -> Vec<Value> {
        self.1.clone()
    }
}

/// The join tokens: each grant, the node that used it, and whether it is revoked.
#[derive(Default)]
pub(crate) struct Tokens(pub Mutex<Vec<(Grant, Option<NodeId>, bool)>>);

impl Provisioning for Tokens {
    fn issue(&self, _: &Context, _: &mut Tx, grant: Grant) -> Result<String> {
        let mut all = self.0.lock().unwrap();
        all.push((grant, None, false));
        Ok((all.len() - 1).to_string())
    }

    fn redeemed(&self, _: &mut Tx, token: &str) -> Result<Option<NodeId>> {
        Ok(self.0.lock().unwrap()[token.parse::<usize>().unwrap()].1.clone())
    }

    fn revoke(&self, _: &mut Tx, token: &str) -> Result<()> {
        self.0.lock().unwrap()[token.parse::<usize>().unwrap()].2 = true;
        Ok(())
    }

    fn uncordon(&self, _: &mut Tx, _: &NodeId) -> Result<()> {
        unreachable!()
    }

    fn remove_node(&self, _: &Context, _: &mut Tx, _: &NodeId) -> Result<()> {
        unreachable!()
    }
}

/// When the leader is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kills {
    Never,
    /// In each run of a reconciler, before it commits.
    BeforeCommit,
    /// After each run; the old leader then tries the same again.
    AfterCommit,
    /// After each request that changes the machine has reached the BMC, before its response is recorded.
    AfterRequest,
}

struct Transport {
    bmc: Arc<Emulator<Redfish>>,
    store: OnceLock<Arc<MemoryStore>>,
    kills: AtomicBool,
}

#[async_trait]
impl Http for Transport {
    async fn send(&self, request: Request) -> palisade_provider::Result<Response> {
        if request.method != "GET" && self.kills.load(Ordering::Relaxed) {
            self.store.get().unwrap().elect();
        }
        self.bmc.send(request).await
    }
}

pub(crate) struct World {
    pub bench: Bench,
    pub registry: Registry,
    pub bmc: Arc<Emulator<Redfish>>,
    pub tokens: Arc<Tokens>,
    pub tenant: &'static str,
    /// The commands that the site has run.
    pub commands: RefCell<Vec<Command>>,
    /// Kinds of commands, each with the code that the next one fails with.
    pub faults: RefCell<Vec<(&'static str, &'static str)>>,
    /// The site does not take commands of this kind.
    pub stalls_at: Cell<&'static str>,
    pub joins: Cell<bool>,
    pub kills: Cell<Kills>,
    /// The steps during which the leader was replaced.
    pub killed_in: RefCell<BTreeSet<String>>,
    site: NodeId,
    clock: VirtualClock,
    transport: Arc<Transport>,
}

pub(crate) fn image(name: &str, tenant: &str) -> Value {
    json!({
        "name": name, "tenant": tenant, "url": "https://images.test/a.raw", "sha256": SHA256,
        "signature": SIGNATURE, "signer": "release",
    })
}

impl World {
    /// The machine, the signer `release`, the image `debian` and the profile `worker` belong to `tenant`.
    pub(crate) fn new(tenant: &'static str) -> Self {
        let clock = VirtualClock::default();
        let time = clock.clone();
        let bmc = Emulator::new(Redfish::new(UUID, 3000), move || time.ms());
        let transport =
            Arc::new(Transport { bmc: bmc.clone(), store: OnceLock::new(), kills: false.into() });
        let registry = Registry::new(vec![
            Arc::new(palisade_scheduler::NodeControllers::default()),
            Arc::new(crate::SiteBoot),
            Arc::new(Stub("inventory", vec![json!({"name": "stock", "image": "debian"})])),
            Arc::new(Stub("secrets", vec![])),
            Arc::new(Stub("iam", vec![])),
            Arc::new(palisade_capacity::CapacityModule),
            Arc::new(palisade_commands::CommandsModule::default()),
            Arc::new(palisade_approvals::QuorumModule::default()),
            Arc::new(palisade_pki::PkiModule::default()),
            Arc::new(palisade_jobs::JobsModule::default()),
            Arc::new(palisade_metal::MetalModule::new(transport.clone())),
            Arc::new(crate::ProvisionModule::default()),
        ])
        .unwrap();
        let modules: Vec<&dyn Module> = registry.modules().iter().map(|module| &**module).collect();
        modules.iter().for_each(|module| module.on_registered(&registry));
        let (bench, secrets, tokens) =
            (Bench::new(&modules), FakeSecrets::default(), Arc::default());
        secrets.set("", "bmc", TOKEN.as_bytes());
        bench.context.ports.secrets.fill(Arc::new(secrets)).unwrap();
        bench.context.provide::<dyn Provisioning>(Arc::<Tokens>::clone(&tokens)).unwrap();
        transport.store.get_or_init(|| bench.store.clone());
        let site = bench.node("site", 1000, 1 << 30);
        bench.nodes.change("site", |node| node.facts.drivers.push(CAPABILITY.to_owned()));
        let (commands, faults, stalls_at, killed_in) = Default::default();
        let (joins, kills) = (Cell::new(true), Cell::new(Kills::Never));
        let world = Self {
            bench,
            registry,
            bmc,
            tokens,
            tenant,
            commands,
            faults,
            stalls_at,
            joins,
            kills,
            killed_in,
            site,
            clock,
            transport,
        };
        world.populate();
        world
    }

    fn populate(&self) {
        let tenant = self.tenant;
        let bmc =
            json!({"url": "https://bmc.test", "username": USER, "password": {"secret": "bmc"}});
        let machine =
            json!({"name": "m", "owner": tenant, "pool": "p", "site": "site", "bmc": bmc});
        self.call("metal.apply", machine);
        self.call("signers.add", json!({"name": "release", "tenant": tenant, "publicKey": KEY}));
        self.call("images.apply", image("debian", tenant));
        let profile = json!({
            "name": "worker", "tenant": tenant, "image": "debian", "disk": "/dev/sda",
            "userData": "#cloud-config\n", "servers": ["replica.test:7401"], "joinTimeoutSeconds": 10,
        });
        self.call("profiles.apply", profile);
        self.settle();
    }

    #[track_caller]
    pub(crate) fn call(&self, method: &str, input: Value) -> Value {
        self.bench.call(method, input).unwrap()
    }

    /// Calls a method on something of the world's tenant.
    pub(crate) fn on(&self, method: &str, name: &str) -> Result<Value> {
        self.bench.call(method, json!({"name": name, "tenant": self.tenant}))
    }

    pub(crate) fn start(&self, profile: &str) -> Result<Value> {
        let input =
            json!({"name": "m", "tenant": self.tenant, "profile": profile, "eraseDisk": true});
        self.bench.call("workflows.start", input)
    }

    fn workflow(&self) -> Option<Value> {
        self.bench.call("workflows.get", json!({"name": "m"})).ok()
    }

    pub(crate) fn machine_state(&self) -> Value {
        self.call("metal.get", json!({"name": "m"}))["state"].clone()
    }

    pub(crate) fn section(&self) -> Section {
        let spec = node_spec::read(&self.bench.view(), self.site.as_str()).unwrap();
        serde_json::from_value(json!(spec.unwrap_or_default().spec.site)).unwrap()
    }

    /// What the BMC and the site have done.
    pub(crate) fn effects(&self) -> (String, String) {
        let commands = self.commands.borrow();
        let kinds: Vec<&str> = commands.iter().map(|one| &one.kind["site.".len()..]).collect();
        (self.bmc.api().accepted.join(" "), kinds.join(" "))
    }

    pub(crate) fn run_until(
        &self,
        what: &str,
        mut is_reached: impl FnMut(&Value) -> bool,
    ) -> Value {
        for _ in 0..1000 {
            self.settle();
            let workflow = self.workflow().unwrap_or_default();
            if is_reached(&workflow) {
                return workflow;
            }
            self.bench.advance(1000);
            self.clock.advance(Duration::from_secs(1));
        }
        panic!("never {what}: {:?}", self.workflow());
    }

    pub(crate) fn run_to_step(&self, step: &str) {
        self.run_until(step, |workflow| workflow["message"].as_str().unwrap().starts_with(step));
    }

    /// Runs the workflow to its end, and returns its state and message.
    pub(crate) fn finish(&self) -> String {
        let workflow = self.run_until("ended", |workflow| workflow["state"] != "running");
        assert!(self.section().boot.listed().is_empty(), "PROV-3");
        let words = ["state", "message"].map(|field| workflow[field].as_str().unwrap());
        words.join(" ").trim().to_owned()
    }

    pub(crate) fn settle(&self) {
        let is_idle = |_| self.reconcile() == 0 && !self.serve();
        assert!((0..1000).any(is_idle), "the cluster never settles");
    }

    fn note_kill(&self) {
        self.bench.beat();
        let workflow = self.workflow().unwrap();
        let step = workflow["message"].as_str().unwrap().split_once(':');
        self.killed_in.borrow_mut().extend(step.map(|(step, _)| step.to_owned()));
    }

    /// Runs each key that is due once.
    fn reconcile(&self) -> usize {
        let (view, kills, mut ran) = (self.bench.view(), self.kills.get(), 0);
        self.transport.kills.store(kills == Kills::AfterRequest, Ordering::Relaxed);
        for ((kind, key), _) in view.all_work().filter(|(_, row)| row.due_ms <= view.clock().now_ms)
        {
            let mut all = self.registry.reconcilers().into_iter();
            let Some(reconciler) = all.find(|one| one.name() == &**kind) else { continue };
            let (old, run) =
                (self.bench.begin(kind, key), |cx: &_| worker::run(&*reconciler, cx, 50));
            if kills == Kills::AfterCommit {
                run(&self.bench.begin(kind, key)).unwrap();
            }
            if matches!(kills, Kills::BeforeCommit | Kills::AfterCommit) {
                self.bench.store.elect();
            }
            match run(&old) {
                Ok(()) => assert!(matches!(kills, Kills::Never | Kills::AfterRequest), "{kind}"),
                Err(error) => {
                    assert_eq!(error.code, Code::Fenced, "{kind} {key}: {error}");
                    self.note_kill();
                }
            }
            if kills == Kills::BeforeCommit {
                run(&self.bench.begin(kind, key)).unwrap();
            }
            ran += 1;
        }
        ran
    }

    /// The site runs its next command, if it has one.
    fn serve(&self) -> bool {
        let (cx, site) = (&self.bench.context, &self.site);
        let deliveries = cx.ports.deliveries.get().unwrap();
        let due = deliveries.due(&self.bench.view(), site).unwrap().pop();
        let Some(command) = due.filter(|one| one.kind != self.stalls_at.get()) else {
            return false;
        };
        let (session, answer) = (SessionId::mint(&*cx.rt), self.answer(&command));
        let (id, session) = (&command.id, (site, &session));
        self.bench.commit(|tx| deliveries.send(tx, id, session, Fence::default(), false).map(drop));
        self.bench.commit(|tx| deliveries.answered(tx, id, session, &answer));
        self.commands.borrow_mut().push(command);
        true
    }

    fn answer(&self, command: &Command) -> Answer {
        assert_eq!(self.section().boot.listed()[0].workflow, command.payload["workflow"]);
        let mut faults = self.faults.borrow_mut();
        if let Some(at) = faults.iter().position(|fault| fault.0 == command.kind) {
            let (code, message) = (faults.remove(at).1.to_owned(), "no".to_owned());
            return Answer::Failed(CommandResult { code, message, data: Value::Null });
        }
        let data = match command.kind.as_str() {
            "site.identify" => {
                json!({"bootId": "b", "productUuid": UUID, "secretSha256": "5".repeat(64)})
            }
            "site.erase" => json!(["sda", "sdb"]),
            "site.write" => json!({"disk": "sda", "bytes": 512}),
            "site.reboot" if self.joins.get() => {
                let deliver = self.commands.borrow().last().unwrap().payload.clone();
                let token: usize = deliver["tokenId"].as_str().unwrap().parse().unwrap();
                self.tokens.0.lock().unwrap()[token].1 = Some(self.bench.node("m", 1000, 1 << 30));
                self.bench.nodes.change("m", |node| node.facts.product_uuid = UUID.to_owned());
                Value::Null
            }
            _ => Value::Null,
        };
        Answer::Succeeded(CommandResult { data, ..CommandResult::default() })
    }
}
