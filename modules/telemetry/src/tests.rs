//! The module on a bench, with the real node controllers.

use std::sync::Arc;

use palisade_contract::{Code, Module, NodeId, Registry, SecretRef, node_spec};
use palisade_scheduler::NodeControllers;
use palisade_state::Tx;
use palisade_testing::{Bench, FakeSecrets, OpenAccess, stub};
use serde_json::{Value, json};

use crate::TelemetryModule;

/// The nodes `a` and `b` are in rack 7, and `c` is in rack 8.
struct World {
    bench: Bench,
    nodes: [NodeId; 3],
    _registry: Registry,
}

impl World {
    fn new() -> Self {
        let controllers = Arc::new(NodeControllers::default());
        let modules: Vec<Arc<dyn Module>> =
            vec![controllers.clone(), stub("inventory"), Arc::new(TelemetryModule)];
        let registry = Registry::new(modules).unwrap();
        controllers.bind(&registry);
        let bench = Bench::new(&[&*controllers, &TelemetryModule]);
        let secrets = Arc::new(FakeSecrets::default());
        secrets.set("", "token", b"Bearer canary");
        bench.context.ports.secrets.fill(secrets).unwrap();
        bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
        let nodes = [("a", "7"), ("b", "7"), ("c", "8")].map(|(name, rack)| {
            bench.node(name, 1000, 1 << 30);
            bench.change_node(name, &[node_spec::NODE_SPEC_KIND], |node| {
                node.labels.insert("rack".to_owned(), rack.to_owned());
            })
        });
        bench.settle();
        Self { bench, nodes, _registry: registry }
    }

    /// Makes a call, and returns the sections of the three stored specs.
    fn after(&self, method: &str, input: Value) -> Value {
        self.bench.call(method, input).unwrap();
        self.bench.settle();
        let spec = |id: &NodeId| node_spec::read(&self.bench.view(), id.as_str()).unwrap().unwrap();
        json!(self.nodes.each_ref().map(|id| spec(id).spec.telemetry))
    }
}

#[test]
fn each_setting_comes_from_the_most_specific_rule() {
    let world = World::new();
    let set = |input| world.after("telemetry.set", input);
    let of = |level: &str, address: &str| json!({"logLevel": level, "metricsAddress": address});
    let all = set(json!({"name": "all", "logLevel": "warn", "metricsAddress": "7490"}));
    assert_eq!(all, json!([of("warn", "7490"), of("warn", "7490"), of("warn", "7490")]));
    set(json!({"name": "rack", "selector": ["rack=7"], "logLevel": "debug"}));
    let one =
        set(json!({"name": "solo", "node": "a", "logLevel": "error", "metricsAddress": "off"}));
    assert_eq!(one, json!([of("error", "off"), of("debug", "7490"), of("warn", "7490")]));
    let target = |node: &str| json!({"targets": [format!("{node}.test:7490")], "labels": {"node": node, "pool": "default"}});
    let targets = world.bench.call("telemetry.targets", json!({})).unwrap();
    let targets = targets.as_array().unwrap();
    assert!(targets.len() == 2 && targets.contains(&target("b")) && targets.contains(&target("c")));
    let moved = set(json!({"name": "rack", "selector": ["rack=8"], "logLevel": "debug"}));
    assert_eq!(moved, json!([of("error", "off"), of("warn", "7490"), of("debug", "7490")]));
    world.after("telemetry.remove", json!({"name": "solo"}));
    let left = world.after("telemetry.remove", json!({"name": "all"}));
    assert_eq!(left, json!([{}, {}, {"logLevel": "debug"}]));
}

/// A certificate and its key, in PEM.
fn certificate() -> (String, String) {
    let created = rcgen::generate_simple_self_signed(["logs.test".to_owned()]).unwrap();
    (created.cert.pem(), created.signing_key.serialize_pem())
}

#[test]
fn a_destination_is_one_setting_and_holds_only_the_name_of_its_secret() {
    let world = World::new();
    let set = |input| world.after("telemetry.set", input);
    let (url, ca) = ("https://logs.test", certificate().0);
    set(json!({
        "name": "all", "shipLogs": url, "shipCa": ca, "shipAuthSecret": "token",
        "logRetentionSeconds": 3600, "logBudgetBytes": 64 << 20,
    }));
    set(json!({"name": "b", "node": "b", "shipLogs": "https://other.test"}));
    let sections = set(json!({"name": "c", "node": "c", "shipLogs": "off"}));
    let first = json!({"url": url, "caPem": ca, "authSecret": "token", "authRevision": 0});
    assert_eq!(sections[0]["logShipping"], first);
    assert_eq!(sections[1]["logShipping"], json!({"url": "https://other.test"}));
    assert_eq!(sections[2], json!({"logRetentionSeconds": 3600, "logBudgetBytes": 64 << 20}));
    let users = |tenant| {
        let secret = SecretRef { secret: "token".to_owned() };
        TelemetryModule.secret_users(&mut Tx::new(world.bench.view()), tenant, &secret).unwrap()
    };
    assert!(users("").by.contains("telemetry/all") && users("").nodes.contains(&world.nodes[0]));
    assert!(users("acme").by.is_empty());
}

#[test]
fn a_bad_rule_is_refused_and_changes_nothing() {
    let world = World::new();
    let with = |field: &str, value: Value| json!({"name": "r", "logLevel": "info", field: value});
    let ship =
        |url: &str, field: &str, value: &str| json!({"name": "r", "shipLogs": url, field: value});
    let (ca, key) = certificate();
    for (input, code) in [
        (json!({"name": "r"}), Code::InvalidInput),
        (with("name", json!("Not a name")), Code::InvalidInput),
        (with("logLevel", json!("loud")), Code::InvalidInput),
        (with("metricsAddress", json!("localhost")), Code::InvalidInput),
        (with("selector", json!(["rack"])), Code::InvalidInput),
        (with("selector", json!([""])), Code::InvalidInput),
        (with("selector", json!(["rack!=7"])), Code::InvalidInput),
        (with("selector", json!(["rack=7,rack=8"])), Code::InvalidInput),
        (with("node", json!("missing")), Code::NotFound),
        (with("logRetentionSeconds", json!(3599)), Code::InvalidInput),
        (with("logRetentionSeconds", json!(30 * 86_400 + 1)), Code::InvalidInput),
        (with("logBudgetBytes", json!((64 << 20) - 1)), Code::InvalidInput),
        (with("shipLogs", json!("https://user:canary@logs.test")), Code::InvalidInput),
        (with("shipHeaders", json!(["a=b"])), Code::InvalidInput),
        (ship("https://logs.test", "shipAuthHeader", "api-key"), Code::InvalidInput),
        (
            json!({"name": "a", "shipLogs": "https://logs.test", "shipHeaders": ["a=canary\r\nb: c"]}),
            Code::InvalidInput,
        ),
        (with("shipAuthSecret", json!("token")), Code::InvalidInput),
        (ship("http://logs.test", "shipAuthSecret", "token"), Code::InvalidInput),
        (ship("syslog+tls://logs.test", "shipAuthSecret", "token"), Code::InvalidInput),
        (ship("https://logs.test", "shipAuthSecret", "Bearer canary"), Code::InvalidInput),
        (ship("https://logs.test", "shipAuthSecret", "missing"), Code::NotFound),
        (ship("https://logs.test", "shipCa", "not PEM"), Code::InvalidInput),
        (ship("https://logs.test", "shipCa", &(ca.clone() + &key)), Code::InvalidInput),
        (ship("http://logs.test", "shipCa", &ca), Code::InvalidInput),
    ] {
        let error = world.bench.call("telemetry.set", input.clone()).unwrap_err();
        assert_eq!(error.code, code, "{input}: {error}");
        assert!(!format!("{error:?}").contains("canary"), "{error:?}");
    }
    assert_eq!(world.bench.view().count("telemetry_rules"), 0);
    let set =
        |name: u32| world.bench.call("telemetry.set", with("name", format!("r{name}").into()));
    assert!((0..64).all(|name| set(name).is_ok()));
    assert_eq!(set(64).unwrap_err().code, Code::InvalidState);
    assert!(set(0).is_ok(), "a rule can still be replaced");
}
