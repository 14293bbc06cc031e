//! The fourteen calls of a resource plugin, with their requests and checked responses.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::node::HostFacts;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{Fit, Ledger, Plugin};
use crate::placement::topology::Change;

/// Bytes of the resources and engine parameters of one copy.
const GRANT_BYTES_MAX: usize = 4 * 1024;
/// Bytes of a node's capacity or usage.
const DOCUMENT_BYTES_MAX: usize = 32 * 1024;

/// A plugin with typed calls. Each fails with a sentence that names the plugin and the verb.
#[derive(Clone)]
pub struct Calls(pub(super) Arc<dyn Plugin>);

/// A node in a plugin's ledger.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    /// What it has.
    pub capacity: Value,
    /// What is allocated.
    pub usage: Value,
    /// How the usage differs from the given allocations.
    pub diffs: Option<Vec<String>>,
}

/// A document before and after a change.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Transition {
    /// Before.
    pub before: Value,
    /// After.
    pub after: Value,
}

/// The result of `calculate-deploy`, with one entry in each list for each copy.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Deployed {
    /// What is passed to the driver.
    #[serde(rename = "engines_params")]
    pub engine: Vec<Value>,
    /// What is charged.
    #[serde(rename = "workloads_resource")]
    pub resources: Vec<Value>,
}

/// The result of `calculate-realloc`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Reallocated {
    /// What is passed to the driver.
    pub engine_params: Value,
    /// What is charged in addition.
    pub delta_resource: Value,
    /// What is held then.
    pub workload_resource: Value,
}

/// A metric of a plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Description {
    /// Its name.
    pub name: String,
    /// Its help text.
    pub help: String,
    /// `gauge` or `counter`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The names of its labels.
    pub labels: Vec<String>,
}

/// One value of a metric.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Sample {
    /// The metric's name.
    pub name: String,
    /// The values of its labels.
    pub labels: Vec<String>,
    /// A number, as text.
    pub value: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Capacities {
    nodes_deploy_capacity_map: Option<BTreeMap<String, BTreeMap<String, Value>>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Idle {
    nodename: String,
    priority: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Remapped {
    engine_params_map: Option<BTreeMap<String, Value>>,
}

/// The keys are capitalised in the first generation of the contract.
fn fit_of(fields: &BTreeMap<String, Value>) -> Option<Fit> {
    let field = |name: &str| fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    let share = |name| field(name).map_or(Some(0.0), |(_, n)| n.as_f64().filter(|n| *n >= 0.0));
    let capacity = field("capacity")?.1.as_u64()?;
    Some(Fit { capacity, usage: share("usage")?, rate: share("rate")?, weight: share("weight")? })
}

impl Calls {
    /// The plugin's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// See [`Plugin::hang`].
    #[must_use]
    pub fn hang(&self) -> Option<String> {
        Some(format!("plugin {}: {}", self.name(), self.0.hang()?))
    }

    fn failed(&self, verb: &str, why: impl std::fmt::Display) -> String {
        format!("plugin {}: {verb} {}", self.name(), palisade_contract::abridged(&why.to_string()))
    }

    /// A verb that the plugin lacks, like a response of `null`, gives the default.
    async fn call<T: DeserializeOwned + Default>(
        &self,
        verb: &'static str,
        input: Value,
    ) -> Result<T, String> {
        let response = self.0.call(verb, input).await.map_err(|why| self.failed(verb, why))?;
        let typed = response.filter(|response| !response.is_null()).map(serde_json::from_value);
        let malformed =
            |error| self.failed(verb, format!("returned a malformed response: {error}"));
        Ok(typed.transpose().map_err(malformed)?.unwrap_or_default())
    }

    /// Documents are stored, so they are limited.
    fn within(&self, verb: &str, documents: [&Value; 2], most: usize) -> Result<(), String> {
        match documents.iter().map(|document| document.to_string().len()).sum::<usize>() {
            bytes if bytes > most => Err(self.failed(
                verb,
                format!("returned {bytes} bytes to store, over the limit of {most}"),
            )),
            _ => Ok(()),
        }
    }

    async fn info(&self, verb: &'static str, input: Value) -> Result<NodeInfo, String> {
        let info: NodeInfo = self.call(verb, input).await?;
        self.within(verb, [&info.capacity, &info.usage], 2 * DOCUMENT_BYTES_MAX).map(|()| info)
    }

    async fn transition(&self, verb: &'static str, input: Value) -> Result<Transition, String> {
        let found: Transition = self.call(verb, input).await?;
        if !found.after.is_object() {
            return Err(self.failed(verb, "returned no object as `after`"));
        }
        self.within(verb, [&found.after, &Value::Null], DOCUMENT_BYTES_MAX).map(|()| found)
    }

    /// `add-node`. The plugin may derive a capacity from the node's facts.
    pub async fn add_node(&self, node: &str, facts: &HostFacts) -> Result<NodeInfo, String> {
        let info = json!({
            "Type": "palisade", "ID": facts.hostname, "NCPU": facts.threads, "MemTotal": facts.memory_bytes,
            "StorageTotal": facts.disks.iter().fold(0_u64, |sum, disk| sum.saturating_add(disk.size_bytes)),
            "Resources": {}, "Facts": facts,
        });
        self.info("add-node", json!({ "nodename": node, "resource": {}, "info": info })).await
    }

    /// `remove-node`.
    pub async fn remove_node(&self, node: &str) -> Result<(), String> {
        self.call::<Value>("remove-node", json!({ "nodename": node })).await.map(drop)
    }

    /// `get-nodes-deploy-capacity`: the nodes on which at least one copy fits.
    pub async fn deploy_capacity(
        &self,
        nodes: &[String],
        request: &Value,
    ) -> Result<BTreeMap<String, Fit>, String> {
        let verb = "get-nodes-deploy-capacity";
        let input = json!({ "nodenames": nodes, "workload_resource": request });
        let found: Capacities = self.call(verb, input).await?;
        let asked: std::collections::BTreeSet<&String> = nodes.iter().collect();
        let mut fits = BTreeMap::new();
        for (node, fields) in found.nodes_deploy_capacity_map.unwrap_or_default() {
            if !asked.contains(&node) {
                return Err(self.failed(verb, "returned a node that it was not asked about"));
            }
            let fit = fit_of(&fields);
            let fit =
                fit.ok_or_else(|| self.failed(verb, "returned a negative or missing figure"))?;
            fits.extend((fit.capacity > 0).then_some((node, fit)));
        }
        Ok(fits)
    }

    /// `set-node-resource-capacity`.
    pub async fn set_capacity(
        &self,
        node: &str,
        request: &Value,
        how: Change,
    ) -> Result<Transition, String> {
        let input = json!({
            "nodename": node, "resource": null, "resource_request": request,
            "delta": how != Change::Set, "incr": how != Change::Subtract,
        });
        self.transition("set-node-resource-capacity", input).await
    }

    /// `get-node-resource-info`.
    pub async fn node_info(&self, node: &str, held: &[&Value]) -> Result<NodeInfo, String> {
        let input = json!({ "nodename": node, "workloads_resource": held });
        self.info("get-node-resource-info", input).await
    }

    /// `set-node-resource-info`.
    pub async fn set_node_info(
        &self,
        node: &str,
        capacity: &Value,
        usage: &Value,
    ) -> Result<(), String> {
        let input = json!({ "nodename": node, "capacity": capacity, "usage": usage });
        self.call::<Value>("set-node-resource-info", input).await.map(drop)
    }

    /// `set-node-resource-usage`: adds these allocations, or makes them the whole usage.
    pub(crate) async fn set_usage(
        &self,
        node: &str,
        held: &[Value],
        adds: bool,
    ) -> Result<Transition, String> {
        let input = json!({
            "nodename": node, "workloads_resource": held, "resource": null, "resource_request": null,
            "delta": adds, "incr": true,
        });
        self.transition("set-node-resource-usage", input).await
    }

    /// `get-most-idle-node`: a node and a priority.
    pub async fn most_idle(&self, nodes: &[String]) -> Result<Option<(String, i64)>, String> {
        let verb = "get-most-idle-node";
        let Idle { nodename, priority } = self.call(verb, json!({ "nodenames": nodes })).await?;
        match nodename.as_str() {
            "" => Ok(None),
            _ if nodes.contains(&nodename) => Ok(Some((nodename, priority))),
            _ => Err(self.failed(verb, "returned a node that it was not asked about")),
        }
    }

    /// `fix-node-resource`.
    pub async fn fix(&self, node: &str, held: &[&Value]) -> Result<NodeInfo, String> {
        self.info("fix-node-resource", json!({ "nodename": node, "workloads_resource": held }))
            .await
    }

    /// `calculate-deploy`.
    pub async fn calculate_deploy(
        &self,
        node: &str,
        count: usize,
        request: &Value,
    ) -> Result<Deployed, String> {
        let verb = "calculate-deploy";
        let input = json!({ "nodename": node, "deploy_count": count, "workload_resource_request": request });
        let found: Deployed = self.call(verb, input).await?;
        if (found.engine.len(), found.resources.len()) != (count, count) {
            return Err(self.failed(verb, format!("did not return exactly {count} results")));
        }
        for (engine, resource) in found.engine.iter().zip(&found.resources) {
            self.within(verb, [engine, resource], GRANT_BYTES_MAX)?;
        }
        Ok(found)
    }

    /// `calculate-realloc`. The request is relative to what is held.
    pub async fn calculate_realloc(
        &self,
        node: &str,
        held: &Value,
        request: &Value,
    ) -> Result<Reallocated, String> {
        let input = json!({ "nodename": node, "workload_resource": held, "workload_resource_request": request });
        let verb = "calculate-realloc";
        let found: Reallocated = self.call(verb, input).await?;
        if !found.workload_resource.is_object() {
            return Err(self.failed(verb, "returned no object as `workload_resource`"));
        }
        let grant = [&found.engine_params, &found.workload_resource];
        self.within(verb, grant, GRANT_BYTES_MAX).map(|()| found)
    }

    /// `calculate-remap`: new engine parameters for some of the allocations.
    pub async fn calculate_remap(
        &self,
        node: &str,
        held: &BTreeMap<String, Value>,
    ) -> Result<BTreeMap<String, Value>, String> {
        let (verb, input) =
            ("calculate-remap", json!({ "nodename": node, "workloads_resource": held }));
        let mut found =
            self.call::<Remapped>(verb, input).await?.engine_params_map.unwrap_or_default();
        found.retain(|id, params| held.contains_key(id) && params.is_object());
        self.within(verb, [&json!(found), &Value::Null], DOCUMENT_BYTES_MAX).map(|()| found)
    }

    /// `get-metrics-description`.
    pub async fn describe_metrics(&self) -> Result<Vec<Description>, String> {
        self.call("get-metrics-description", json!({})).await
    }

    /// `get-metrics`, in a form that both generations of the contract read.
    pub async fn metrics(&self, pool: &str, node: &str) -> Result<Vec<Sample>, String> {
        let nodes = [json!({ "podname": pool, "nodename": node })];
        self.call("get-metrics", json!({ "podname": pool, "nodename": node, "nodes": nodes })).await
    }

    /// Overwrites the plugin's ledger of a node with absolute values, and returns the usage.
    pub async fn restore(&self, node: &str, ledger: &Ledger) -> Result<Value, String> {
        self.set_node_info(node, &ledger.capacity, &ledger.idle).await?;
        if ledger.held.is_empty() {
            return Ok(ledger.idle.clone());
        }
        let held: Vec<Value> = ledger.held.values().cloned().collect();
        Ok(self.set_usage(node, &held, false).await?.after)
    }
}
