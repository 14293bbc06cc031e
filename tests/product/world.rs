//! All built-in modules of a replica on a kernel in memory, with things of two tenants in it.

mod lab;
mod past;
mod place;
mod reading;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::{executor::block_on, future::ready};
use palisade_api::{
    GatewayOptions, LocalApi, LocalOptions,
    envelope::{CallOptions, Caller, Reply},
    pki::{Authority, Identity},
};
use palisade_audit::key::ClusterSeal;
use palisade_backup::Backups;
use palisade_builtin::{Assembled, Settings};
use palisade_contract::{
    CommandRequest, Context, Module, NodeId, Principal, ReconcileContext, Registry, Result,
    SessionId, When,
    lifecycle::Running,
    module::Run,
    node::{HostFacts, NodeSession, NodeStatus},
    node_spec::NODE_SPECS,
    ports::{Credential, JoinRequest},
};
use palisade_node_config::volumes::WORK_COMMAND;
use palisade_scheduler::migrate;
use palisade_secrets::keyring::KeyRing;
use palisade_state::{
    Role, Runtime, Store, View,
    command::{FenceCheck, Finish, Kind, WorkerBeat},
    memory::MemoryStore,
    shard::shard_of,
    step::StepRuntime,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use self::past::Still;
pub use self::{
    lab::{Lab, Team, db, node_for_backups},
    place::{Place, furnished, place},
};

pub const VICTIM: &str = "victim-corp";
pub const INTRUDER: &str = "intruder";

/// See the module.
pub struct World {
    pub store: Arc<MemoryStore>,
    pub registry: Registry,
    api: LocalApi,
    pub cx: Context,
    rt: Arc<StepRuntime>,
    tokens: u8,
    _running: Running,
    _keys: tempfile::TempDir,
}

/// What there is of a tenant.
pub struct Things {
    pub workload: String,
    pub instances: Vec<Value>,
    pub api_token: String,
    pub join_token: String,
    pub node: String,
    pub command: String,
    pub job: String,
    pub approval: String,
    /// Of whoever is in its tenant, by role.
    pub credentials: BTreeMap<&'static str, Caller>,
}

/// What was answered.
pub type Answered = Result<Value>;

fn secret(n: u8) -> ([u8; 32], String) {
    ([n; 32], hex::encode(Sha256::digest([n; 32])))
}

/// Somebody of this process.
pub fn somebody(role: &str, tenant: &str) -> Caller {
    let name = format!("internal/{role}");
    Caller::Internal(Principal { name, roles: vec![role.to_owned()], tenant: tenant.to_owned() })
}

pub fn admin() -> Caller {
    somebody("cluster-admin", "")
}

/// The built-in administrator. Unlike [`admin`], it still exists when an approval is released, so it may request one.
pub fn requester() -> Caller {
    let roles = vec!["cluster-admin".to_owned()];
    Caller::Internal(Principal { name: "user/admin".to_owned(), roles, tenant: String::new() })
}

/// The modules of the binary that have methods or tables.
pub fn assembled() -> Assembled {
    assemble(Vec::new())
}

pub fn assembled_with(module: Arc<dyn Module>) -> Assembled {
    assemble(vec![module])
}

fn assemble(mut more: Vec<Arc<dyn Module>>) -> Assembled {
    let settings = Settings {
        version: env!("CARGO_PKG_VERSION"),
        bootstrap: None,
        starts_network: false,
        node_lost: Duration::from_secs(30),
    };
    more.insert(0, Arc::new(Backups::new(None)));
    palisade_builtin::assemble(settings, more).unwrap()
}

impl World {
    pub fn new() -> Self {
        let Assembled { registry, server } = assembled();
        let (store, rt) = (Arc::new(MemoryStore::default()), StepRuntime::new(7));
        let cx = Context::new(rt.clone(), store.clone()).with_registry(&registry);
        cx.ports.history.fill(Arc::new(Still(store.clone()))).unwrap();
        let seal = ClusterSeal::derive(b"canary-of-the-ca", "memory").unwrap();
        cx.ports.seal.fill(Arc::new(seal)).unwrap();
        let keys = tempfile::tempdir().unwrap();
        let nobody: palisade_secrets::keyring::Ask = Arc::new(|| Box::pin(ready(vec![])));
        let ring = KeyRing::open(keys.path().to_owned(), nobody).unwrap();
        cx.ports.secret_keys.fill(Arc::new(ring)).unwrap();
        let running = block_on(Running::start(&registry, &cx)).unwrap();
        block_on(migrate::run(&cx, &registry)).unwrap();
        let authority = Arc::new(Authority::create("memory", rt.wall_ms()).unwrap());
        let issued = authority.issue_replica(1, &["127.0.0.1:0".to_owned()], rt.wall_ms());
        let api = LocalApi::start(LocalOptions {
            authority,
            identity: Identity::try_from(&issued.unwrap()).unwrap(),
            registry: registry.clone(),
            server_module: server,
            context: cx.clone(),
            gateway: GatewayOptions { heartbeat: Duration::from_secs(5) },
            own_address: "replica-1:2".to_owned(),
        });
        let api = api.unwrap();
        let world =
            Self { store, registry, api, cx, rt, tokens: 0, _running: running, _keys: keys };
        world.beat();
        world.keys();
        world
    }

    /// The first key of secrets, which comes by itself where tasks run.
    fn keys(&self) {
        for _ in 0..3 {
            block_on(palisade_secrets::look(&self.cx)).unwrap();
            self.settle();
        }
    }

    fn beat(&self) {
        for role in [Role::Controllers, Role::Scheduler] {
            let beat = WorkerBeat {
                worker: "1".to_owned(),
                incarnation: 1,
                role: role.into(),
                singletons: vec![],
                draining: false,
                sharded: true,
            };
            assert!(self.store.apply(Kind::WorkerBeat(beat).into()).unwrap().is_applied());
        }
    }

    pub fn view(&self) -> View {
        self.store.view()
    }

    /// Calls a method through the envelope.
    pub fn call(&self, caller: &Caller, method: &str, input: &Value, dry_run: bool) -> Answered {
        self.call_with(caller, method, input, CallOptions { dry_run, ..CallOptions::default() })
    }

    /// The same for a caller who allows some kinds of harm.
    pub fn call_allowing(
        &self,
        caller: &Caller,
        method: &str,
        input: &Value,
        allowed: &[palisade_contract::harms::HarmKind],
        dry_run: bool,
    ) -> Answered {
        let (envelope, options) =
            (self.api.envelope(), CallOptions { dry_run, ..CallOptions::default() });
        let who = block_on(envelope.authenticate(caller.clone(), options.consistency))?;
        let called =
            envelope.run_allowing(allowed, envelope.find(method)?, input.clone(), who, options);
        let Reply::Json(value) = block_on(called)?.reply else { panic!("{method} is a stream") };
        Ok(value)
    }

    /// The same of the state as it was.
    pub fn call_past(&self, caller: &Caller, method: &str, input: &Value) -> Answered {
        let at = Some(When::Revision(self.view().revision()));
        self.call_with(caller, method, input, CallOptions { at, ..CallOptions::default() })
    }

    /// Calls a method; whether the call was held.
    pub fn answer(
        &self,
        caller: &Caller,
        method: &str,
        input: &Value,
        options: CallOptions,
    ) -> Result<(Value, bool)> {
        let called = self.api.envelope().call(method, input.clone(), caller.clone(), options);
        let answer = block_on(called)?;
        match answer.reply {
            Reply::Json(value) => Ok((value, answer.held)),
            Reply::Stream(_) => Ok((json!("a stream"), answer.held)),
        }
    }

    fn call_with(
        &self,
        caller: &Caller,
        method: &str,
        input: &Value,
        options: CallOptions,
    ) -> Answered {
        Ok(self.answer(caller, method, input, options)?.0)
    }

    pub fn done(&self, caller: &Caller, method: &str, input: &Value) -> Value {
        self.call(caller, method, input, false).unwrap()
    }

    fn secret(&mut self) -> ([u8; 32], String) {
        self.tokens += 1;
        secret(self.tokens)
    }

    /// A node that is ready, of a tenant or of the cluster; its id and its join token's.
    pub fn node(&mut self, name: &str, tenant: &str) -> (String, String) {
        let (secret, hash) = self.secret();
        let mut input = json!({"secretSha256": hash});
        if !tenant.is_empty() {
            input["tenant"] = json!(tenant);
        }
        let made = self.done(&admin(), "joinTokens.create", &input);
        let token = made["id"].as_str().unwrap().to_owned();
        let facts = HostFacts {
            hostname: format!("{name}.canary.test"),
            offered_cpu_milli: 2000,
            offered_memory_bytes: 1 << 30,
            drivers: ["process", "process.v2"].map(str::to_owned).into(),
            port_first: 20_000,
            port_last: 20_099,
            address: format!("{name}.test"),
            ..HostFacts::default()
        };
        let request = JoinRequest {
            token: format!("palj1.{token}.{}", URL_SAFE_NO_PAD.encode(secret)),
            key: hex::encode(Sha256::digest(name)),
            name: name.to_owned(),
            facts: facts.clone(),
            agent_version: "1".to_owned(),
        };
        let (id, _) = block_on(self.api.join(&request)).unwrap();
        self.open(&id, &facts);
        (id.key(), token)
    }

    pub fn open(&self, id: &NodeId, facts: &HostFacts) {
        let nodes = self.cx.ports.nodes.get().unwrap();
        let session = NodeSession {
            id: SessionId::mint(&*self.rt),
            replica: 1,
            agent_incarnation: "1".to_owned(),
        };
        block_on(self.cx.commit(|tx| nodes.session_opened(tx, id, &session, facts, "1"))).unwrap();
    }

    /// An API token bound to a tenant, unless that is empty, and its id.
    pub fn token(&mut self, name: &str, role: &str, tenant: &str) -> (Caller, String) {
        let (secret, hash) = self.secret();
        let tenant = Some(tenant).filter(|tenant| !tenant.is_empty());
        let input = json!({
            "secretSha256": hash, "name": name, "roles": [role], "tenant": tenant,
        });
        let made = self.done(&admin(), "apiTokens.create", &input);
        let id = made["id"].as_str().unwrap().to_owned();
        let text = format!("pal_{id}_{}", URL_SAFE_NO_PAD.encode(secret));
        (Caller::Credential(Credential::Token(text)), id)
    }

    /// An API token of a principal, and its id.
    pub fn principals_token(&mut self, principal: &str) -> (Caller, String) {
        let (secret, hash) = self.secret();
        let input = json!({"secretSha256": hash, "name": principal, "principal": principal});
        let made = self.done(&admin(), "apiTokens.create", &input);
        let id = made["id"].as_str().unwrap().to_owned();
        let text = format!("pal_{id}_{}", URL_SAFE_NO_PAD.encode(secret));
        (Caller::Credential(Credential::Token(text)), id)
    }

    /// A tenant with a node, a workload that runs, and people.
    pub fn tenant(&mut self, tenant: &str, node: &str, workload: &str) -> Things {
        self.done(&admin(), "tenants.create", &json!({ "name": tenant }));
        let (node, join_token) = self.node(node, tenant);
        let mut credentials = BTreeMap::new();
        let mut api_token = String::new();
        for role in ["viewer", "operator", "tenant-admin"] {
            let (caller, id) = self.token(&format!("{workload}-{role}"), role, tenant);
            credentials.insert(role, caller);
            api_token = id;
        }
        let principal = format!("{workload}-bot");
        self.done(&admin(), "principals.create", &json!({"name": principal, "tenant": tenant}));
        let bound = json!({"principal": principal, "role": "operator"});
        self.done(&admin(), "roleBindings.create", &bound);
        let (bot, _) = self.principals_token(&principal);
        credentials.insert("principal", bot);
        let secret = json!({
            "secret": format!("{workload}-password"), "tenant": tenant,
            "value": format!("canary-secret-of-{workload}"),
        });
        self.done(&admin(), "secrets.set", &secret);
        let pager = json!({
            "name": format!("{workload}-pager"), "tenant": tenant, "url": format!("https://{workload}.test/"),
            "secretRef": format!("{workload}-hook"),
        });
        let hook = json!({
            "secret": format!("{workload}-hook"), "tenant": tenant, "value": format!("whsec_{}", "B".repeat(32)),
        });
        self.done(&admin(), "secrets.set", &hook);
        self.done(&admin(), "subscriptions.create", &pager);
        let spec = json!({
            "workload": workload, "name": workload, "tenant": tenant, "count": 2,
            "task": {
                "command": [format!("/opt/canary/{workload}")],
                "env": {"PASSWORD": format!("canary-password-of-{workload}")},
                "mounts": [{"volume": "data", "path": "data"}],
            },
        });
        let made = self.done(&admin(), "workloads.apply", &spec);
        self.settle();
        let of_it = json!({"tenant": tenant, "workload": workload});
        let instances = self.done(&admin(), "instances.list", &of_it);
        let instances = instances["items"].as_array().unwrap().clone();
        assert!(instances.len() == 2 && instances.iter().all(|one| one["nodeName"] != ""));
        let workload = made["id"].as_str().unwrap().to_owned();
        let command = self.command(&node, tenant);
        let approval = self.approval(&credentials["operator"], &principal);
        let steps = json!([{"name": "task", "placement": {"includes": ["nowhere"]}, "task": {"command": [format!("/opt/canary/{tenant}")]}}]);
        let job = self.done(
            &admin(),
            "jobs.run",
            &json!({"name": "once", "tenant": tenant, "steps": steps}),
        );
        let job = job["id"].as_str().unwrap().to_owned();
        if tenant == VICTIM {
            let schedule =
                json!({"name": "close", "schedule": {"cron": "@yearly"}, "steps": steps});
            let app = json!({"app": "books", "tenant": tenant, "schedules": [schedule]});
            self.done(&admin(), "apps.up", &app);
        }
        Things {
            workload,
            instances,
            api_token,
            join_token,
            node,
            command,
            job,
            approval,
            credentials,
        }
    }

    /// Something of a tenant's that waits for approval, under a policy of its own.
    fn approval(&self, operator: &Caller, name: &str) -> String {
        let secret = name.replace("-bot", "-password");
        let calls = json!([{"method": "secrets.remove", "input": {"secret": secret}}]);
        let reason = format!("canary-reason-of-{name}");
        let asked = json!({"calls": calls, "required": 1, "reason": reason});
        let held = self.done(operator, "approvals.create", &asked);
        assert_eq!(held["state"], "held");
        let policy = json!({"tenant": held["tenant"], "mode": "on", "kinds": ["nodes.remove"]});
        self.done(&admin(), "approvalPolicies.set", &policy);
        held["id"].as_str().unwrap().to_owned()
    }

    /// A command of a tenant's to a node, that waits for its agent.
    fn command(&self, node: &str, tenant: &str) -> String {
        let commands = self.cx.ports.commands.get().unwrap();
        let node = NodeId::parse(node).unwrap();
        let ping = CommandRequest::new(&node, "agent.ping", json!({}), format!("by-{tenant}"));
        let ping = ping.of_tenant(tenant);
        let mut id = String::new();
        block_on(self.cx.commit(|tx| {
            id = commands.enqueue(&self.cx, tx, &ping)?.id.key();
            Ok(())
        }))
        .unwrap();
        id
    }

    /// Lets time pass, in which nothing is asked for but what is due.
    pub fn pass(&self, time: Duration) {
        for _ in 0..time.as_secs().div_ceil(3) {
            self.store.advance(3000);
            self.beat();
        }
    }

    /// Waits as a client would, so that the limit on denied calls allows ten more.
    pub fn back_off(&self) {
        self.rt.advance(Duration::from_secs(1));
    }

    /// The ids of all nodes that are there.
    pub fn nodes(&self) -> Vec<NodeId> {
        let nodes = self.cx.ports.nodes.get().unwrap().list(&self.view()).unwrap();
        nodes.into_iter().filter(|node| node.session.is_some()).map(|node| node.id).collect()
    }

    /// The generation of a node's spec.
    pub fn generation(&self, node: &NodeId) -> u64 {
        let stored = NODE_SPECS.get(&self.view(), &node.key()).unwrap();
        stored.map_or(0, |stored| stored.value.generation)
    }

    /// An agent's report is taken in.
    pub fn report(&self, node: &NodeId, status: &NodeStatus) {
        for handler in self.registry.status_handlers() {
            block_on(self.cx.commit(|tx| (handler.handle)(&self.cx, tx, node, status))).unwrap();
        }
    }

    /// Each node's agent carries out the commands that are due. Returns whether there were any.
    pub fn carry_out_commands(&self) -> bool {
        use palisade_contract::{SessionId, command::Answer};
        let port = self.cx.ports.deliveries.get().unwrap();
        let mut has_worked = false;
        for node in self.nodes() {
            let session = (&node, &SessionId::mint(&*self.cx.rt));
            for command in port.due(&self.view(), &node).unwrap() {
                let mut result = palisade_contract::command::CommandResult::default();
                if command.kind == WORK_COMMAND {
                    result.data = json!({"isDone": true});
                }
                let done = Answer::Succeeded(result);
                let fence = palisade_state::Fence::NONE;
                block_on(
                    self.cx
                        .commit(|tx| port.send(tx, &command.id, session, fence, false).map(drop)),
                )
                .unwrap();
                block_on(self.cx.commit(|tx| port.answered(tx, &command.id, session, &done)))
                    .unwrap();
                has_worked = true;
            }
        }
        has_worked
    }

    /// Runs the reconcilers until none has anything to do.
    pub fn settle(&self) {
        self.settle_except(None);
    }

    /// As [`Self::settle`], but leaves the work of one key queued.
    pub fn settle_except(&self, skipped: Option<&str>) {
        for _ in 0..100 {
            let view = self.view();
            let now_ms = view.clock().now_ms;
            let due: Vec<Finish> = view
                .all_work()
                .filter(|(_, row)| row.due_ms <= now_ms)
                .map(|((kind, key), row)| Finish {
                    kind: kind.to_string(),
                    key: key.to_string(),
                    generation: row.generation,
                })
                .filter(|work| skipped != Some(&work.key))
                .collect();
            if due.is_empty() {
                return;
            }
            due.into_iter().for_each(|work| self.run_queued(&work.kind, &work.key));
        }
        let view = self.view();
        let due = view.all_work().filter(|(_, row)| row.due_ms <= view.clock().now_ms);
        panic!("the reconcilers never settle: {:?}", Vec::from_iter(due));
    }

    pub fn reconciler(&self, kind: &str) -> Arc<dyn palisade_contract::Reconciler> {
        let reconcilers = self.registry.reconcilers();
        let found = reconcilers.iter().find(|one| one.name() == kind);
        found.unwrap_or_else(|| panic!("nobody does {kind}")).clone()
    }

    /// The context of a run for work that is queued.
    pub fn begin_run(&self, kind: &str, key: &str) -> ReconcileContext {
        let generation = self.view().work(kind, key).unwrap().generation;
        let work = Finish { kind: kind.to_owned(), key: key.to_owned(), generation };
        let shard = shard_of(key);
        let name = self.reconciler(kind).role().shard_lease(shard);
        let lease = self.view().lease(&name).cloned().unwrap();
        let check = FenceCheck {
            lease: name,
            worker: lease.owner.to_string(),
            incarnation: lease.incarnation,
            fence: Some(lease.fence.into()),
        };
        ReconcileContext::new(self.cx.clone(), check, shard, work, None)
    }

    pub fn run_queued(&self, kind: &str, key: &str) {
        let cx = self.begin_run(kind, key);
        let run = block_on(self.reconciler(kind).run(&cx, key)).unwrap();
        if cx.is_finished() {
            return;
        }
        match run {
            Run::Done => block_on(cx.finish(|_| Ok(()))).map(drop).unwrap(),
            Run::Again => block_on(cx.put_off(0, "")).map(drop).unwrap(),
            Run::After(_) => block_on(cx.put_off(60_000, "")).map(drop).unwrap(),
        }
    }

    /// The rows of all tables, as text.
    pub fn rows(&self) -> Vec<String> {
        let (view, mut all) = (self.view(), vec![]);
        for (table, _) in view.tables() {
            all.extend(view.rows(table, &[], None).map(|(key, record)| {
                let [key, value] = [&key[..], record.value()].map(String::from_utf8_lossy);
                format!("{table} {key} {value}")
            }));
        }
        all
    }

    /// All that there is but the audit chain: each row with its stamps, the work, and the number of events.
    pub fn state(&self) -> impl PartialEq + std::fmt::Debug + use<> {
        let view = self.view();
        let mut rows = Vec::new();
        for (table, _) in view.tables() {
            let all = view.rows(table, &[], None);
            rows.extend(all.map(|(key, record)| (table.to_string(), key.clone(), record.clone())));
        }
        let work =
            Vec::from_iter(view.all_work().map(|(key, row)| (format!("{key:?}"), row.clone())));
        (view.last_event(), rows, work)
    }
}
