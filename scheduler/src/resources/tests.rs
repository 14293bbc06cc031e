//! The manager against plugins that follow a script.

use std::sync::Mutex;

use futures::executor::block_on;
use serde_json::json;

use super::*;

struct Scripted {
    name: &'static str,
    responses: Value,
    calls: Mutex<Vec<&'static str>>,
}

impl Plugin for Scripted {
    fn name(&self) -> &str {
        self.name
    }

    fn call(&self, verb: &'static str, _: Value) -> BoxFuture<'_, Result<Option<Value>, String>> {
        self.calls.lock().unwrap().push(verb);
        Box::pin(std::future::ready(match self.responses.get(verb) {
            Some(Value::String(error)) => Err(error.clone()),
            response => Ok(response.cloned()),
        }))
    }
}

fn two(responses: [Value; 2]) -> (Manager, Vec<Arc<Scripted>>) {
    let plugin =
        |(name, responses)| Arc::new(Scripted { name, responses, calls: Mutex::default() });
    let all: Vec<_> = ["a", "b"].into_iter().zip(responses).map(plugin).collect();
    (Manager::new(all.iter().map(|one| one.clone() as Arc<dyn Plugin>)), all)
}

fn both<T: Clone>(value: T) -> BTreeMap<String, T> {
    ["a", "b"].map(|name| (name.to_owned(), value.clone())).into()
}

fn fits(maps: [Value; 2]) -> Result<Fits, String> {
    let response =
        |map: Value| json!({"get-nodes-deploy-capacity": {"nodes_deploy_capacity_map": map}});
    block_on(two(maps.map(response)).0.fits(&["n1".into(), "n2".into()], &both(json!({}))))
}

#[test]
fn a_node_needs_every_plugin_and_gets_the_weighted_mean() {
    let found = fits([
        json!({"n1": {"Capacity": 7, "Usage": 0.25, "Rate": 0.1, "Weight": 100}, "n2": {"Capacity": i64::MAX}}),
        json!({"n1": {"capacity": 3, "usage": 0.5, "rate": 0.25, "weight": 1}}),
    ]);
    let found = found.unwrap();
    let fit = found["n1"].clone().unwrap();
    assert_eq!(fit.capacity, 3);
    assert!((fit.usage - 0.252_475_247_5).abs() + (fit.rate - 0.101_485_148_5).abs() < 1e-9);
    assert_eq!(found["n2"], Err("plugin b has too little capacity".to_owned()));
}

#[test]
fn errors_of_several_plugins_are_combined() {
    let error =
        fits([json!({"n9": {"capacity": 1}}), json!({"n1": {"capacity": -1}})]).unwrap_err();
    assert_eq!(
        error,
        "plugin a: get-nodes-deploy-capacity returned a node that it was not asked about; \
         plugin b: get-nodes-deploy-capacity returned a negative or missing figure"
    );
    assert!(fits([json!([1]), json!(null)]).unwrap_err().contains("malformed"));
}

#[test]
fn a_failed_allocation_is_given_back_to_every_plugin() {
    let script = |usage: Value| {
        let one = json!({"engines_params": [{}], "workloads_resource": [{"n": 1}]});
        json!({"calculate-deploy": one, "set-node-resource-usage": usage})
    };
    let good = || script(json!({"before": {"n": 0}, "after": {"n": 1}}));
    let request = both((json!({}), Ledger { capacity: json!({"n": 1}), ..Ledger::default() }));
    let allocated = block_on(two([good(), good()]).0.allocate("n1", 1, &request)).unwrap();
    assert_eq!(allocated["b"].usage, json!({"n": 1}));
    for (usage, error) in [
        (json!("was killed by signal 9"), "killed"),
        (json!({"before": {}, "after": {"n": 2}}), "would exceed the capacity of /n"),
        (json!({"before": {"n": 1}, "after": {"n": 1}}), "changed during the allocation"),
        (json!(null), "no object"),
    ] {
        let (manager, plugins) = two([good(), script(usage)]);
        assert!(block_on(manager.allocate("n1", 1, &request)).unwrap_err().contains(error));
        for plugin in plugins {
            let calls = plugin.calls.lock().unwrap();
            assert_eq!(calls[2..], ["set-node-resource-usage", "set-node-resource-info"]);
        }
    }
    let error = block_on(two([good(), good()]).0.allocate("n1", 2, &request)).unwrap_err();
    assert!(error.contains("did not return exactly 2 results"), "{error}");
}

#[test]
fn the_highest_priority_names_the_most_idle_node() {
    let idle = |priorities: [i64; 2]| {
        let script = |at: usize| json!({"get-most-idle-node": {"nodename": format!("n{at}"), "priority": priorities[at]}});
        let (manager, _) = two([script(0), script(1)]);
        block_on(manager.most_idle(&["n0".into(), "n1".into()], &both(json!({}))))
            .unwrap()
            .unwrap()
            .0
    };
    assert_eq!((idle([1, 100]), idle([5, 5])), ("n1".to_owned(), "n0".to_owned()));
}

#[test]
fn cpumem_cannot_be_shadowed() {
    let fake = Scripted { name: "cpumem", responses: json!({}), calls: Mutex::default() };
    assert!(Manager::new([Arc::new(fake) as Arc<dyn Plugin>]).plugins().is_empty());
}
