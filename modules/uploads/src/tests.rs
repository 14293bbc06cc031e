//! The module on a bench, with simulated agents.

mod builds;

use std::sync::Arc;

use palisade_commands::CommandsModule;
use palisade_contract::{
    Code, CommandResult, InstanceId, Method, Module, NodeId, Reconciler, Registry, Result,
    SessionId,
    command::Answer,
    instance_options::{Container, Task},
    node::{Node, NodePhase, NodeSession},
    node_spec::{NODE_SPECS, NodeSpecRecord},
    uploads::UploadSources,
    waking::Waker,
};
use palisade_node_config::uploads::{KEY, Transfer, UploadId};
use palisade_state::{Declared, Fence, Table};
use palisade_testing::Bench;
use serde_json::{Value, json};

use crate::{
    UploadsModule, collect,
    copies::{self, NodeChanges},
    sources::Sources,
};

const SPECS: Table<String, String> = Table::new("specs", &[]);

/// Stands in for inventory, and for a module that has specs.
struct Others;

impl Module for Others {
    fn name(&self) -> &'static str {
        "inventory"
    }

    fn spec_tables(&self) -> Vec<Declared> {
        vec![SPECS.declared()]
    }
}

/// The module without its task, which a bench cannot run.
struct Unstarted(Arc<UploadsModule>);

impl Module for Unstarted {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn methods(&self) -> Vec<Method> {
        self.0.methods()
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        self.0.reconcilers()
    }
}

struct World {
    bench: Bench,
    module: Arc<UploadsModule>,
}

fn digest(digit: char) -> String {
    format!("sha256:{}", String::from(digit).repeat(64))
}

fn stored() -> Answer {
    Answer::Succeeded(CommandResult { data: json!({ "bytes": 7 }), ..CommandResult::default() })
}

impl World {
    fn new(nodes: &[&str]) -> Self {
        let (commands, module) =
            (Arc::new(CommandsModule::default()), Arc::<UploadsModule>::default());
        let registry =
            Registry::new(vec![Arc::new(Others), commands.clone(), module.clone()]).unwrap();
        commands.bind(&registry);
        module.on_registered(&registry);
        let world = Self { bench: Bench::new(&[&*commands, &Unstarted(module.clone())]), module };
        nodes.iter().for_each(|name| world.join(name));
        world
    }

    fn join(&self, name: &str) {
        self.bench.node(name, 1000, 1 << 30);
        let id = SessionId::mint(&*self.bench.context.rt);
        self.change(name, |node| {
            node.facts.arch = "x86_64".to_owned();
            node.session = Some(NodeSession { id, replica: 1, agent_incarnation: String::new() });
        });
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Node)) {
        self.bench.nodes.change(name, change);
        let changes = NodeChanges::new(&self.bench.context, &self.module.spec_tables);
        let keys = changes.wanting(&self.bench.view(), true).unwrap();
        self.bench
            .commit(|tx| Ok(keys.iter().try_for_each(|key| tx.enqueue(copies::KIND, key))?));
        self.bench.settle();
    }

    fn nodes(&self) -> Vec<Node> {
        self.bench.context.ports.nodes.get().unwrap().list(&self.bench.view()).unwrap()
    }

    fn id(&self, name: &str) -> NodeId {
        self.nodes().into_iter().find(|node| node.name == name).unwrap().id
    }

    /// The agent that has a command answers it. Returns its node's name.
    fn answer(&self, answer: &Answer) -> Option<String> {
        let cx = &self.bench.context;
        let (port, session) = (cx.ports.deliveries.get().unwrap(), SessionId::mint(&*cx.rt));
        let due = |node: Node| Some((port.due(&self.bench.view(), &node.id).unwrap().pop()?, node));
        let (command, node) = self.nodes().into_iter().find_map(due)?;
        let to = (&node.id, &session);
        self.bench.commit(|tx| port.send(tx, &command.id, to, Fence::NONE, false).map(drop));
        self.bench.commit(|tx| port.answered(tx, &command.id, to, answer));
        self.bench.settle();
        Some(node.name)
    }

    fn call(&self, method: &str, digit: char) -> Result<Value> {
        let mut input = json!({ "digest": digest(digit), "tenant": "a" });
        if method == "begin" {
            (input["name"], input["architecture"]) = ("web".into(), "amd64".into());
        }
        self.bench.call(&format!("uploads.{method}"), input)
    }

    /// Returns the nodes that keep it.
    fn upload(&self, digit: char) -> Vec<String> {
        self.call("begin", digit).unwrap();
        self.call("complete", digit).unwrap();
        while self.answer(&stored()).is_some() {}
        self.holders(digit)
    }

    fn holders(&self, digit: char) -> Vec<String> {
        let nodes = self.call("get", digit).unwrap()["nodes"].take();
        let mut names: Vec<String> = serde_json::from_value(nodes).unwrap();
        names.sort();
        names
    }

    /// The nodes whose specs tell them to keep an upload.
    fn keepers(&self) -> Vec<String> {
        let (cx, view) = (&self.bench.context, self.bench.view());
        let keeps = |node: &Node| {
            self.module.node_spec(cx, &view, node).unwrap().host_config.contains_key(KEY)
        };
        self.nodes().into_iter().filter(keeps).map(|node| node.name).collect()
    }
}

#[test]
fn a_lost_copy_is_replaced_and_kept_until_then() {
    let world = World::new(&["n1"]);
    assert_eq!(world.upload('1'), ["n1"]);
    world.join("n2");
    assert_eq!(world.holders('1'), ["n1"], "UPL-2");
    assert_eq!(world.answer(&stored()).unwrap(), "n2");
    world.join("n3");
    assert_eq!(world.answer(&stored()), None);
    assert_eq!(world.upload('2'), ["n1", "n2"], "the next version goes to the same nodes");

    world.change("n1", |node| (node.phase, node.session) = (NodePhase::Lost, None));
    assert_eq!(world.holders('1'), ["n1", "n2"]);
    while world.answer(&stored()).is_some() {}
    assert_eq!(world.holders('1'), ["n2", "n3"]);
    assert_eq!(world.keepers(), ["n2", "n3"]);

    let id = UploadId::new("a", &digest('1')).unwrap().to_string();
    let n3 = world.id("n3");
    world.bench.commit(|tx| Sources.note_missing(tx, &n3, &id));
    world.bench.settle();
    assert_eq!(world.holders('1'), ["n2"]);
    assert_eq!(world.answer(&stored()).unwrap(), "n3");
}

#[test]
fn a_failed_copy_is_reported_and_tried_on_another_node() {
    let world = World::new(&["n1", "n2", "n3"]);
    let full =
        Answer::Failed(CommandResult { message: "disk full".into(), ..CommandResult::default() });
    world.call("begin", '1').unwrap();
    world.call("complete", '1').unwrap();
    world.answer(&full);
    assert_eq!(world.call("get", '1').unwrap()["state"], "incomplete", "UPL-2");

    world.call("begin", '1').unwrap();
    world.call("complete", '1').unwrap();
    world.answer(&stored());
    let failed = world.answer(&full).unwrap();
    let record = world.call("get", '1').unwrap();
    assert_eq!(record["state"], "ready");
    assert_eq!(record["message"], format!("node {failed} could not store it: disk full"));
    world.bench.advance(2000);
    world.bench.settle();
    assert_ne!(world.answer(&stored()).unwrap(), failed);
    assert_eq!(world.holders('1').len(), 2);
}

#[test]
fn a_wrong_architecture_and_another_tenants_node_are_refused() {
    let world = World::new(&["n1"]);
    world.change("n1", |node| node.facts.arch = "aarch64".to_owned());
    let refused = world.call("begin", '1').unwrap_err();
    assert_eq!(refused.detail, "the image web is for amd64, but the nodes are arm64");
    world.change("n1", |node| (node.facts.arch, node.tenant) = ("x86_64".into(), "b".into()));
    assert_eq!(world.call("begin", '1').unwrap_err().detail, "no node is ready to store web");
}

#[test]
fn a_node_gets_only_what_its_instances_name_in_their_own_tenant() {
    let world = World::new(&["n1"]);
    world.upload('1');
    world.bench.node("worker", 1000, 1 << 30);
    let (cx, worker) = (&world.bench.context, world.id("worker"));
    let source = |tenant: &str| {
        let id = UploadId::new(tenant, &digest('1')).unwrap().to_string();
        let found = Sources.source(cx, &world.bench.view(), &worker, &id, 0);
        found.map(|target| target.node).map_err(|error| error.code)
    };
    let assign = |tenant: &str| {
        let (mut options, mut container) = (Task::default(), Container::default());
        container.image =
            UploadId::wire_image(&format!("palisade.local/web@{}", digest('1')), tenant);
        options.container = Some(container);
        let mut record = NodeSpecRecord::default();
        record.spec.instance_options.insert(InstanceId::mint(&*cx.rt), options);
        world.bench.commit(|tx| Ok(tx.put(&NODE_SPECS, &worker.key(), &record)?));
    };
    assign("b");
    assert_eq!((source("a"), source("b")), (Err(Code::AccessDenied), Err(Code::NotFound)), "UPL-1");
    assign("a");
    assert_eq!(source("a"), Ok(world.id("n1")));
    world.change("n1", |node| node.session = None);
    assert_eq!(source("a"), Err(Code::Unavailable));
    assert_eq!(world.module.self_check(cx, &world.bench.view()).unwrap().len(), 1);
}

#[test]
fn only_what_no_spec_has_named_for_a_day_is_collected() {
    let world = World::new(&["n1"]);
    ['1', '2', '3'].into_iter().for_each(|digit| drop(world.upload(digit)));
    let (key, spec) = ("web/1".to_owned(), format!("palisade.local/web@{}", digest('1')));
    world.bench.commit(|tx| Ok(tx.put(&SPECS, &key, &spec)?));
    assert_eq!(world.call("remove", '1').unwrap_err().code, Code::Conflict);
    let pass = |ms| {
        world.bench.advance(ms);
        world.bench.settle();
        ['1', '2', '3'].map(|digit| world.call("get", digit).ok().map(|one| one["unused"] == true))
    };
    assert_eq!(pass(collect::EVERY_MS), [Some(false), Some(true), Some(true)]);
    assert_eq!(world.call("begin", '3').unwrap()["state"], "ready");
    assert_eq!(pass(collect::KEEP_MS), [Some(false), None, Some(true)]);
    world.bench.commit(|tx| Ok(tx.delete(&SPECS, &key)?));
    pass(collect::EVERY_MS);
    assert_eq!(pass(collect::KEEP_MS), [None; 3]);
    assert!(world.keepers().is_empty());
}

#[test]
fn an_upload_is_spare_unless_it_is_in_use_or_one_of_the_last_two() {
    let world = World::new(&["a", "b"]);
    world.bench.commit(|tx| Ok(tx.put(&SPECS, &"web".to_owned(), &digest('1'))?));
    "12345".chars().for_each(|digit| _ = world.upload(digit));
    let spare = || {
        String::from_iter(
            "12345".chars().filter(|digit| world.call("get", *digit).unwrap()["spare"] == true),
        )
    };
    assert_eq!(spare(), "23");
    world.call("begin", '2').unwrap();
    assert_eq!(spare(), "34");
    let id = UploadId::new("a", &digest('3')).unwrap().to_string();
    for node in ["a", "b"] {
        world.bench.commit(|tx| Sources.note_missing(tx, &world.id(node), &id));
        world.bench.settle();
        assert_eq!(world.answer(&stored()), None, "it is not copied back");
    }
    assert_eq!(world.call("get", '3').unwrap_err().code, Code::NotFound);
}

#[test]
fn a_quota_refuses_by_the_measured_size_and_deletes_only_spare_uploads() {
    let world = World::new(&["n1"]);
    let set_quota = |bytes: u64| {
        let limits = Table::<String, Value>::new("tenant_limits", &[]);
        let row = json!({ "uploadBytes": bytes });
        world.bench.commit(|tx| Ok(tx.put(&limits, &"a".to_owned(), &row)?));
    };
    set_quota(20);
    for digit in ['1', '2', '3'] {
        assert_eq!(world.upload(digit), ["n1"]);
    }
    assert_eq!(world.call("get", '1').unwrap_err().code, Code::NotFound);

    // A rollback returns to a spare upload while the next one is on its way.
    assert_eq!(world.call("begin", '4').unwrap()["quotaLeft"], 13);
    let id = UploadId::new("a", &digest('4')).unwrap();
    let transfer = || Transfer::parse(world.call("send", '4').unwrap()["transfer"].as_str()?);
    assert_eq!(transfer(), Some(Transfer::ReceiveWithin(id, 40)));
    world.bench.commit(|tx| Ok(tx.put(&SPECS, &"web".to_owned(), &digest('2'))?));
    world.call("complete", '4').unwrap();
    world.answer(&stored()).unwrap();
    let refused = world.call("get", '4').unwrap();
    assert_eq!((&refused["state"], &refused["nodes"]), (&json!("incomplete"), &json!([])));
    assert!(refused["message"].as_str().unwrap().contains("--upload-quota"), "{refused}");

    set_quota(14);
    assert_eq!(world.call("begin", '4').unwrap_err().code, Code::QuotaExceeded);
    set_quota(0);
    assert_eq!(world.upload('2'), ["n1"], "what is there can be sent again");
    set_quota(21);
    assert_eq!(world.upload('4'), ["n1"]);
}

#[test]
fn the_receiver_is_told_of_a_base() {
    let world = World::new(&["n1"]);
    world.call("begin", '2').unwrap();
    let [base, upload] = ['1', '2'].map(|digit| UploadId::new("a", &digest(digit)).unwrap());
    let send = |base: String| -> Result<Transfer> {
        let input = json!({ "digest": digest('2'), "tenant": "a", "base": base });
        let target = world.bench.call("uploads.send", input)?;
        Ok(Transfer::parse(target["transfer"].as_str().unwrap()).unwrap())
    };
    let changes = Transfer::ReceiveChanges { upload, base, bytes_max: u64::MAX };
    assert_eq!(send(digest('1')).unwrap(), changes);
    assert_eq!(send("../other".to_owned()).unwrap_err().code, Code::InvalidInput);
}
