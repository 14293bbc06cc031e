//! `task.identity`, up to what an agent is sent.

use palisade_contract::{
    Context, SecretBytes,
    identity::{TokenIssuer, TokenWanted},
};
use palisade_state::View;

use super::*;
use crate::{spec::WorkloadSpec, task::OneOff};

/// Admits every spec.
struct Enabled;

impl TokenIssuer for Enabled {
    fn admit(&self, _: &View) -> Result<()> {
        Ok(())
    }

    fn document(&self, _: &View, _: &str) -> Result<String> {
        unreachable!("only the server reads documents")
    }

    fn issue(
        &self,
        _: &Context,
        _: &View,
        _: &NodeId,
        _: &[TokenWanted],
    ) -> Result<Vec<Result<SecretBytes>>> {
        unreachable!("only the server issues tokens")
    }
}

fn asking(identity: Value) -> Value {
    json!({"name": "web", "task": {"command": ["web"], "env": {"A": "a"}, "identity": identity}})
}

#[test]
fn only_the_main_task_gets_it_and_a_batch_task_is_not_a_workload() {
    let world = World::new(&["a"]);
    world.bench.context.provide::<dyn TokenIssuer>(Arc::new(Enabled)).unwrap();
    world.change_node("a", |node| node.facts.drivers.push("process.v4".into()));
    let mut spec = asking(json!({"aws": {"audience": "sts"}}));
    spec["sidecars"] = json!([{"name": "proxy", "command": ["proxy"]}]);
    world.apply(spec.clone());
    world.settle(&["a"]);
    let (_, options) = world.told("a").spec.instance_options.pop_first().unwrap();
    let identity = &options.settings.identity;
    assert_eq!((identity.is_batch, identity.tokens["aws"].ttl_seconds), (false, 3600));
    assert!(options.companions[0].options.settings.identity.tokens.is_empty());

    let parsed: WorkloadSpec = serde_json::from_value(spec.clone()).unwrap();
    let task = OneOff::new(&parsed).instance(&world.bench.context, &world.bench.view(), "t", "");
    assert!(task.unwrap().1.settings.identity.is_batch);
    for (ttl, is_same) in [("60m", true), ("59m", false)] {
        spec["task"]["identity"]["aws"]["ttl"] = json!(ttl);
        assert_eq!(parsed.same_process(&serde_json::from_value(spec.clone()).unwrap()), is_same);
    }
}

#[test]
fn each_mistake_in_a_token_is_reported_where_it_is() {
    let world = World::new(&[]);
    let token = |field: &str, value: &str| {
        asking(json!({"t": with(json!({"audience": "a"}), &json!({field: value}))}))
    };
    let mut hidden = token("ttl", "1h");
    hidden["task"]["files"] = json!({".identity/t": "x"});
    let sidecar = json!({"name": "s", "command": ["s"], "identity": {"t": {"audience": ""}}});
    for (spec, pointer) in [
        (asking(json!({"../t": {"audience": "a"}})), "/task/identity/..~1t"),
        (token("audience", "a b"), "/task/identity/t/audience"),
        (token("ttl", "9s"), "/task/identity/t/ttl"),
        (token("ttl", "25h"), "/task/identity/t/ttl"),
        (token("ttl", "soon"), "/task/identity/t/ttl"),
        (token("env", "A"), "/task/identity/t/env"),
        (token("env", "B=1"), "/task/identity/t/env"),
        (hidden, "/task/identity"),
        (
            with(asking(json!({})), &json!({"sidecars": [sidecar]})),
            "/sidecars/0/identity/t/audience",
        ),
    ] {
        let refused = world.refusal(&spec);
        assert!(refused.contains(&format!("{pointer}\"")), "{spec}: {refused}");
    }
}
