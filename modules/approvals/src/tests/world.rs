//! See `mod.rs`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::executor::block_on;
use palisade_commands::CommandsModule;
use palisade_contract::{
    Catalog, Check, CommandKind, CommandRequest, Context, Error, Finding, Method, MethodContext,
    Module, NodeId, Nothing, Principal, Problems, Registry, Resource, Result,
    approvals::{BatchRequest, Scoped},
    command::Command,
    node::{HostFacts, Node, NodePhase},
};
use palisade_iam::Iam;
use palisade_state::{
    Declared, Role, Store, Table, Tx, View, command::Finish, memory::MemoryStore, step::StepRuntime,
};
use palisade_tenancy::Tenancy;
use palisade_testing::{Call, FakeNodes, Outcome, stub, worker};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{QuorumModule, records::BATCHES};

/// Things by `<tenant>/<name>`; the value is what removing them does: `ok`, or `stuck`.
pub(crate) const THINGS: Table<String, String> = Table::new("things", &[]);

#[derive(Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OneThing {
    thing: String,
    #[serde(default)]
    tenant: String,
}

impl Check for OneThing {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.thing.is_empty() {
            problems.add(format!("{at}/thing"), "must not be empty");
        }
    }
}

/// A module that owns the things.
struct Things;

fn remove(cx: &MethodContext, tx: &mut Tx, input: OneThing) -> Result<Value> {
    let key = format!("{}/{}", input.tenant, input.thing);
    let found = tx.get_versioned(&THINGS, &key)?;
    let found = found.ok_or_else(|| Error::not_found("thing", &input.thing))?;
    cx.check_if_match(found.stamp.modified_rev)?;
    if found.value == "stuck" {
        return Err(Error::new(palisade_contract::Code::InvalidState, "it is stuck"));
    }
    tx.delete(&THINGS, &key)?;
    let by = json!({ "by": cx.principal.name });
    tx.publish("thing.removed", &input.tenant, format!("thing/{}", input.thing), &by);
    Ok(json!({}))
}

impl Module for Things {
    fn name(&self) -> &'static str {
        "things"
    }

    fn tables(&self) -> Vec<Declared> {
        vec![THINGS.declared()]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec!["compute:things:write"], resource_types: vec!["thing"] }
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        let second = Duration::from_secs(1);
        vec![
            CommandKind::new::<Nothing>("acme.reboot", "power", 30 * second),
            CommandKind::new::<Nothing>("acme.wipe", "power", 30 * second),
        ]
    }

    fn methods(&self) -> Vec<Method> {
        let on = |value: &Value| {
            let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
            Resource::of_tenant("thing", text("thing"), text("tenant"))
        };
        let action = "compute:things:write";
        let melt = |_: &MethodContext, tx: &mut Tx, input: OneThing| {
            tx.delete(&THINGS, &format!("{}/{}", input.tenant, input.thing))?;
            Ok(json!({}))
        };
        let polish = |_: &MethodContext, tx: &mut Tx, input: OneThing| {
            let key = format!("{}/{}", input.tenant, input.thing);
            let found = tx.get(&THINGS, &key)?;
            if found.is_some_and(|does| does == "stuck") {
                let of_it = format!("{}/{}-lock", input.tenant, input.thing);
                if tx.get(&THINGS, &of_it)?.is_some() {
                    return Err(Error::new(palisade_contract::Code::InvalidState, "it is locked"));
                }
            }
            tx.delete(&THINGS, &key)?;
            Ok(json!({}))
        };
        let look = |_: &MethodContext, _: &mut Tx, _: OneThing| Ok(json!({}));
        vec![
            Method::mutation("things", "remove", action, remove).destructive().on(on),
            Method::mutation("things", "paint", action, look).on(on),
            Method::mutation("things", "melt", action, melt).destructive().on(on),
            Method::mutation("things", "open", action, polish).destructive().on(on),
            Method::mutation("things", "burn", action, look)
                .secret(&["thing"])
                .destructive()
                .on(on),
        ]
    }
}

pub(crate) struct World {
    pub store: Arc<MemoryStore>,
    pub cx: Context,
    pub quorum: Arc<QuorumModule>,
    methods: Vec<Method>,
    pub node: NodeId,
}

pub(crate) fn admin() -> Principal {
    Principal {
        name: "user/admin".to_owned(),
        roles: vec!["cluster-admin".to_owned()],
        tenant: String::new(),
    }
}

fn node(rt: &dyn palisade_state::Runtime) -> Node {
    Node {
        id: NodeId::mint(rt),
        name: "node-1".to_owned(),
        pool: "default".to_owned(),
        tenant: String::new(),
        labels: std::collections::BTreeMap::new(),
        phase: NodePhase::Ready,
        schedulable: true,
        session: None,
        disconnected_at_ms: None,
        facts: HostFacts::default(),
        keys: vec![],
        joined_at_ms: 0,
        agent_version: String::new(),
    }
}

impl World {
    /// Creates the tenant `acme`, with the mutually distinct operators ada, bob, carol and dave.
    pub(crate) fn new() -> Self {
        let (iam, tenancy) = (Arc::new(Iam::new(None)), Arc::new(Tenancy::default()));
        let (commands, quorum) =
            (Arc::new(CommandsModule::default()), Arc::new(QuorumModule::default()));
        let modules: Vec<Arc<dyn Module>> = vec![
            stub("inventory"),
            iam.clone(),
            tenancy.clone(),
            commands.clone(),
            quorum.clone(),
            Arc::new(Things),
        ];
        let registry = Registry::new(modules).unwrap();
        iam.bind(&registry);
        tenancy.bind(&registry);
        commands.bind(&registry);
        quorum.bind(&registry);
        let (store, rt) = (Arc::new(MemoryStore::default()), StepRuntime::new(7));
        let cx = Context::new(rt.clone(), store.clone()).with_registry(&registry);
        let nodes = Arc::new(FakeNodes::default());
        let node = node(&*rt);
        nodes.set(node.clone());
        cx.ports.nodes.fill(nodes).unwrap();
        for module in registry.modules() {
            block_on(module.start(&cx)).unwrap();
        }
        let methods = registry.modules().iter().flat_map(|module| module.methods()).collect();
        let world = Self { store, cx, quorum, methods, node: node.id };
        world.beat();
        world.call("tenants.create", &json!({"name": "acme"}));
        for name in ["ada", "bob", "carol", "dave"] {
            world.person(name, "operator");
        }
        world
    }

    /// Creates a principal of acme with a role.
    pub(crate) fn person(&self, name: &str, role: &str) {
        self.call("principals.create", &json!({"name": name, "tenant": "acme"}));
        let bound = json!({"principal": name, "role": role, "tenant": "acme"});
        self.call("roleBindings.create", &bound);
    }

    pub(crate) fn unbind(&self, name: &str) {
        let binding = format!("{name}.operator.acme");
        self.call("roleBindings.remove", &json!({"binding": binding, "tenant": "acme"}));
    }

    /// Creates a standalone API token of acme, and returns its principal name.
    pub(crate) fn token(&self, maker: &str, name: &str, n: u8) -> String {
        let input = json!({
            "secretSha256": format!("{n:02x}").repeat(32), "name": name, "roles": ["operator"],
            "tenant": "acme",
        });
        let made = self.as_who(maker, "apiTokens.create", &input).unwrap();
        format!("token/{}", made["id"].as_str().unwrap())
    }

    fn beat(&self) {
        worker::beat(&self.store, "1", Role::Controllers, vec![]);
    }

    /// Advances the clock and runs the work that becomes due.
    pub(crate) fn pass(&self, seconds: u64) {
        let mut left = seconds * 1000;
        while left > 0 {
            let step = left.min(3000);
            self.store.advance(step);
            self.beat();
            left -= step;
        }
        self.settle();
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

    pub(crate) fn who(&self, name: &str) -> Result<Principal> {
        if name == "admin" {
            return Ok(admin());
        }
        let name = if name.contains('/') { name.to_owned() } else { format!("user/{name}") };
        self.cx.ports.access.get().unwrap().standing(&mut Tx::new(self.view()), &name)
    }

    /// Calls a method as an admin.
    #[track_caller]
    pub(crate) fn call(&self, method: &str, input: &Value) -> Value {
        self.as_who("admin", method, input).unwrap()
    }

    pub(crate) fn as_who(&self, name: &str, method: &str, input: &Value) -> Result<Value> {
        self.if_match(name, method, input, None)
    }

    pub(crate) fn if_match(
        &self,
        name: &str,
        method: &str,
        input: &Value,
        if_match: Option<u64>,
    ) -> Result<Value> {
        self.request(name, method, input)?.if_match(if_match).send()
    }

    /// The approval that a destructive call waits for, or `None` if the call took effect.
    pub(crate) fn held(&self, name: &str, method: &str, input: &Value) -> Option<Value> {
        match self.request(name, method, input).unwrap().send_or_hold().unwrap() {
            Outcome::Done(_) => None,
            Outcome::Held(approval) => Some(approval),
        }
    }

    fn request(&self, name: &str, method: &str, input: &Value) -> Result<Call> {
        Ok(Call::new(&self.cx, &self.methods, method, input.clone()).by(&self.who(name)?))
    }

    pub(crate) fn policy(&self, thresholds: &[(u32, u32)]) {
        let thresholds: Vec<Value> = thresholds
            .iter()
            .map(|(size, required)| json!({"size": size, "required": required}))
            .collect();
        let input = json!({"tenant": "acme", "mode": "on", "thresholds": thresholds});
        self.call("approvalPolicies.set", &input);
    }

    pub(crate) fn thing(&self, name: &str, does: &str) {
        let key = format!("acme/{name}");
        self.commit(|tx| Ok(tx.put(&THINGS, &key, &does.to_owned())?)).unwrap();
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        THINGS.get(&self.view(), &format!("acme/{name}")).unwrap().is_some()
    }

    /// Requests the removal of things.
    pub(crate) fn ask(&self, who: &str, things: &[&str]) -> Result<Value> {
        let one = |thing: &&str| json!({"method": "things.remove", "input": {"thing": thing}});
        let calls: Vec<Value> = things.iter().map(one).collect();
        let input = json!({"tenant": "acme", "calls": calls, "reason": "they are old"});
        self.as_who(who, "approvals.create", &input)
    }

    /// Creates the things and requests their removal. Returns the batch's id.
    pub(crate) fn asked(&self, who: &str, things: &[&str]) -> String {
        for thing in things {
            self.thing(thing, "ok");
        }
        self.ask(who, things).unwrap()["id"].as_str().unwrap().to_owned()
    }

    pub(crate) fn approve(&self, who: &str, id: &str) -> Result<Value> {
        let digest = self.get(id)["digest"].clone();
        self.as_who(who, "approvals.approve", &json!({"approval": id, "digest": digest}))
    }

    pub(crate) fn get(&self, id: &str) -> Value {
        self.call("approvals.get", &json!({ "approval": id }))
    }

    pub(crate) fn state(&self, id: &str) -> String {
        self.get(id)["state"].as_str().unwrap().to_owned()
    }

    pub(crate) fn why(&self, id: &str) -> String {
        self.get(id)["ended"]["why"].as_str().unwrap_or_default().to_owned()
    }

    /// A batch for commands of acme to the node.
    pub(crate) fn batch(&self, kinds: &[&str]) -> Result<palisade_contract::approvals::Batch> {
        let scope = |kind: &&str| Scoped {
            subject: format!("node/{}", self.node),
            kind: (*kind).to_owned(),
        };
        let request = BatchRequest {
            tenant: "acme".to_owned(),
            scope: kinds.iter().map(scope).collect(),
            reason: String::new(),
            not_after: None,
            created_by: self.who("ada").unwrap(),
        };
        let port = self.cx.ports.approvals.get().unwrap();
        self.commit(|tx| port.create_batch(&self.cx, tx, &request))
    }

    pub(crate) fn put_in(&self, batch: &str, kind: &str, key: &str) -> Result<Command> {
        let request = CommandRequest::new(&self.node, kind, json!({}), key).of_tenant("acme");
        let request = CommandRequest { batch: Some(batch.to_owned()), ..request };
        let port = self.cx.ports.commands.get().unwrap();
        self.commit(|tx| port.enqueue(&self.cx, tx, &request))
    }

    pub(crate) fn command_state(&self, command: &Command) -> &'static str {
        let port = self.cx.ports.commands.get().unwrap();
        port.by_key(&self.view(), &self.node, &command.key).unwrap().unwrap().state.word()
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.quorum.self_check(&self.cx, &self.view()).unwrap()
    }

    pub(crate) fn events(&self, of: &str) -> Vec<String> {
        let view = self.view();
        let all = view.events(0).filter(|(_, event)| &*event.subject == of);
        all.map(|(_, event)| event.kind.to_string()).collect()
    }

    pub(crate) fn batches(&self) -> usize {
        self.view().count(BATCHES.name())
    }

    /// The names of the checks that have findings.
    pub(crate) fn found(&self) -> BTreeSet<String> {
        self.findings().into_iter().map(|finding| finding.check).collect()
    }

    pub(crate) fn settle(&self) {
        for _ in 0..100 {
            let view = self.view();
            let now_ms = view.clock().now_ms;
            let due: Vec<Finish> = view
                .all_work()
                .filter(|((kind, _), row)| {
                    row.due_ms <= now_ms && ***kind == *crate::expiry::EXPIRY_KIND
                })
                .map(|((kind, key), row)| Finish {
                    kind: kind.to_string(),
                    key: key.to_string(),
                    generation: row.generation,
                })
                .collect();
            if due.is_empty() {
                return;
            }
            due.into_iter().for_each(|work| self.run(work));
        }
        panic!("the reconcilers never settle");
    }

    fn run(&self, work: Finish) {
        let reconciler = &*self.quorum.reconcilers()[0];
        worker::run(reconciler, &worker::begin(&self.cx, reconciler, work), 0).unwrap();
    }
}
