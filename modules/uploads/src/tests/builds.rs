//! The choice of a node for a build, and the record of its image.

use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Code, NodeId,
    access::{UsageReport, UsageReports, UsageSource},
    node::Capability,
};
use palisade_node_config::builds::Grant;
use palisade_state::View;
use serde_json::json;

use super::{World, digest, stored};

/// Each node uses one CPU.
struct EvenLoad;

impl UsageSource for EvenLoad {
    fn usage(&self, _: View, nodes: Vec<NodeId>) -> BoxFuture<'static, UsageReports> {
        let mut report = UsageReport::default();
        report.node.cpu_milli = Some(1000);
        let reports: UsageReports = nodes.into_iter().map(|id| (id, Ok(report.clone()))).collect();
        Box::pin(ready(reports))
    }
}

fn allow_builds(world: &World, name: &str, threads: u32) {
    world.change(name, |node| {
        node.facts.drivers.push(Capability::Builds.name().to_owned());
        node.facts.threads = threads;
    });
}

#[test]
fn the_most_idle_node_builds_unless_another_has_the_cache() {
    let world = World::new(&["small", "large", "unwilling"]);
    world.bench.context.provide::<dyn UsageSource>(Arc::new(EvenLoad)).unwrap();
    allow_builds(&world, "small", 3);
    allow_builds(&world, "large", 4);
    let ranking = || -> Vec<String> {
        let found = world.bench.call("uploads.builders", json!({"name": "web"})).unwrap();
        let nodes = found["nodes"].as_array().unwrap();
        nodes.iter().map(|node| node["name"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(ranking(), ["large", "small"]);

    let build = json!({"node": world.id("small"), "digest": digest('b')});
    let input = json!({"digest": digest('a'), "name": "web", "build": build});
    let record = world.bench.call("uploads.begin", input).unwrap();
    assert_eq!(record["builtFrom"], json!([digest('b')]));
    world.bench.call("uploads.complete", json!({"digest": digest('a')})).unwrap();
    assert_eq!(world.answer(&stored()).unwrap(), "small");
    assert_eq!(ranking(), ["small", "large"]);

    world.change("large", |node| node.facts.threads = 8);
    assert_eq!(ranking(), ["large", "small"]);
    world.change("large", |node| node.schedulable = false);
    assert_eq!(ranking(), ["small"]);
    let refused = world.bench.call("uploads.builders", json!({"architecture": "arm64"}));
    assert_eq!(refused.unwrap_err().code, Code::InvalidState);
}

#[test]
fn a_tenant_builds_only_on_its_own_nodes() {
    let world = World::new(&["node"]);
    allow_builds(&world, "node", 2);
    let open = |tenant: &str| {
        let input = json!({"tenant": tenant, "app": "shop", "node": world.id("node")});
        world.bench.call("uploads.build", input)
    };
    assert_eq!(open("a").unwrap_err().code, Code::NotFound, "BUILD-2");

    world.change("node", |node| node.tenant = "a".to_owned());
    assert_eq!(open("").unwrap_err().code, Code::NotFound, "BUILD-2");
    let grant = Grant::parse(open("a").unwrap()["transfer"].as_str().unwrap()).unwrap();
    assert_eq!((grant.tenant.as_str(), grant.app.as_str(), grant.slots), ("a", "shop", 1));
}
