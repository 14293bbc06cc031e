//! The methods that set and list rules, and list what they give each node.

use std::collections::BTreeMap;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Problems, Resource, Result, Verb,
    id::{NAME_RULE, is_name},
    method::Records,
    node::Node,
};
use palisade_history_wire::shipping::Destination;
use palisade_inventory::NodeQuestions;
use palisade_metrics::Address;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    effects, logs,
    rules::{LogLevel, RULES, Rule, Rules, Settings},
    wake,
};

pub(crate) const READ: &str = "compute:telemetry:read";
pub(crate) const WRITE: &str = "compute:telemetry:write";

/// Each node's spec is built from all rules.
const RULES_MAX: usize = 64;
const LABELS_MAX: usize = 16;
const LABEL_BYTES_MAX: usize = 253;

/// The settings for instances' logs, as a response shows them.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct LogSettings {
    /// How long a node keeps instances' logs, in seconds.
    log_retention_seconds: Option<u64>,
    /// The disk space for them on each node, in bytes.
    log_budget_bytes: Option<u64>,
    /// Where agents send them, or `off`.
    ship_logs: Option<String>,
    /// Whether agents check the receiver against a CA from the rule, instead of the system's.
    has_ship_ca: bool,
    /// The name of the secret that holds the `Authorization` header.
    ship_auth_secret: Option<String>,
    /// The header that gets that secret instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    ship_auth_header: Option<String>,
    /// More headers, each as `NAME=VALUE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    ship_headers: Option<Vec<String>>,
}

impl LogSettings {
    fn of(settings: &Settings) -> Self {
        let to = settings.log_shipping.as_ref();
        Self {
            log_retention_seconds: settings.log_retention_seconds,
            log_budget_bytes: settings.log_budget_bytes,
            ship_logs: to.map(|to| to.url.clone()),
            has_ship_ca: to.is_some_and(|to| to.ca_pem.is_some()),
            ship_auth_secret: to.and_then(|to| to.auth_secret.clone()),
            ship_auth_header: to.and_then(|to| to.auth_header.clone()),
            ship_headers: to.map(|to| to.headers.clone()).filter(|all| !all.is_empty()),
        }
    }
}

/// A rule that configures agents' logging and metrics.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TelemetryRule {
    /// The name.
    name: String,
    /// The name of the only node that it applies to.
    node: Option<String>,
    /// The labels that a node must have, each as `key=value`.
    selector: Vec<String>,
    /// The log level that it sets.
    log_level: Option<LogLevel>,
    /// The metrics address that it sets.
    metrics_address: Option<String>,
    #[serde(flatten)]
    logs: LogSettings,
    /// The number of nodes that it selects now.
    nodes: u64,
    /// The revision of the record. It is 0 in the response to a change.
    revision: u64,
}

/// The settings that the rules give a node. Where one is null, the agent's own configuration applies.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct NodeTelemetry {
    /// The node's ID.
    id: String,
    /// The node's name.
    name: String,
    /// The agent's log level.
    log_level: Option<LogLevel>,
    /// The agent's metrics address.
    metrics_address: Option<String>,
    #[serde(flatten)]
    logs: LogSettings,
    /// Always false: all supported agents apply the settings for instances' logs.
    is_agent_too_old: bool,
    /// The rules that these settings come from.
    rules: Vec<String>,
}

/// An agent's metrics endpoint, in the format of Prometheus HTTP service discovery.
#[derive(Serialize, JsonSchema)]
struct AgentTargetGroup {
    /// One `host:port`.
    targets: Vec<String>,
    /// `node` and `pool`.
    labels: BTreeMap<String, String>,
}

/// A rule. Without `node` and `selector` it applies to all nodes.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetTelemetryRule {
    /// The rule's name.
    name: String,
    /// The ID or name of the only node that it applies to.
    #[serde(default)]
    node: Option<String>,
    /// The labels that a node must have, each as `key=value`.
    #[serde(default)]
    selector: Vec<String>,
    /// The agent's log level.
    #[serde(default)]
    log_level: Option<LogLevel>,
    /// Where the agent serves metrics: a port of the node's address, `IP:PORT` or `off`.
    #[serde(default)]
    metrics_address: Option<String>,
    /// How long a node keeps instances' logs, in seconds: 1 hour to 30 days. Without a rule, 7 days.
    #[serde(default)]
    log_retention_seconds: Option<u64>,
    /// The disk space for instances' logs on each node, in bytes: at least 64 MiB. Without a rule, 2 GiB.
    #[serde(default)]
    log_budget_bytes: Option<u64>,
    /// Where agents send all instances' logs: an `https://` or `http://` address for OTLP, a `syslog+tls://`,
    /// `syslog+tcp://` or `syslog+udp://` address, or `off`. It needs the action `compute:log-shipping:write`.
    #[serde(default)]
    ship_logs: Option<String>,
    /// Certificates in PEM format, which agents trust for the receiver instead of the system's.
    #[serde(default)]
    ship_ca: Option<String>,
    /// The name of a secret of the cluster that holds the `Authorization` header for OTLP.
    #[serde(default)]
    ship_auth_secret: Option<String>,
    /// The header that gets that secret, instead of `Authorization`.
    #[serde(default)]
    ship_auth_header: Option<String>,
    /// Up to 16 more headers for OTLP, each as `NAME=VALUE`. They are not secret.
    #[serde(default)]
    ship_headers: Vec<String>,
}

impl SetTelemetryRule {
    fn settings(&self) -> Settings {
        let destination = |url: &String| {
            let mut to = Destination::default();
            (to.url, to.ca_pem) = (url.clone(), self.ship_ca.clone());
            to.auth_secret.clone_from(&self.ship_auth_secret);
            (to.auth_header, to.headers) =
                (self.ship_auth_header.clone(), self.ship_headers.clone());
            to
        };
        Settings {
            log_level: self.log_level,
            metrics_address: self.metrics_address.clone(),
            log_retention_seconds: self.log_retention_seconds,
            log_budget_bytes: self.log_budget_bytes,
            log_shipping: self.ship_logs.as_ref().map(destination),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveTelemetryRule {
    /// The rule's name.
    name: String,
}

impl Check for RemoveTelemetryRule {}

impl Check for SetTelemetryRule {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !is_name(&self.name) {
            problems.add(format!("{at}/name"), NAME_RULE);
        }
        if self.node.is_some() && !self.selector.is_empty() {
            problems.add(format!("{at}/node"), "cannot be combined with a selector");
        }
        if let Err(message) = labels(&self.selector) {
            problems.add(format!("{at}/selector"), message);
        }
        if let Some(Err(message)) = self.metrics_address.as_deref().map(str::parse::<Address>) {
            problems.add(format!("{at}/metricsAddress"), message);
        }
        let settings = self.settings();
        logs::check(&settings, at, problems);
        let options = [&self.ship_ca, &self.ship_auth_secret, &self.ship_auth_header];
        if self.ship_logs.is_none()
            && (options.iter().any(|one| one.is_some()) || !self.ship_headers.is_empty())
        {
            problems.add(format!("{at}/shipLogs"), "is required with a CA, a secret or a header");
        } else if settings == Settings::default() {
            let why = "give a log level, a metrics address, a log retention, a log budget or an address to ship logs to";
            problems.add(format!("{at}/logLevel"), why);
        }
    }
}

/// The labels of a selector. An item may hold several, separated by commas.
fn labels(selector: &[String]) -> Result<BTreeMap<String, String>, String> {
    let is_plain = |text: &str| text.len() <= LABEL_BYTES_MAX && !text.contains(char::is_control);
    let mut labels = BTreeMap::new();
    for pair in selector.iter().flat_map(|item| item.split(',')) {
        let (key, value) = pair
            .split_once('=')
            .map(|(key, value)| (key.trim(), value.trim()))
            .filter(|(key, value)| !key.is_empty() && is_plain(key) && is_plain(value))
            .filter(|(key, value)| !key.ends_with('!') && !value.starts_with('='))
            .ok_or(
                "each label must be KEY=VALUE, such as rack=7, with up to 253 bytes on each side",
            )?;
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(format!("has the label {key} twice; create one rule for each value"));
        }
    }
    match labels.len() {
        0..=LABELS_MAX => Ok(labels),
        _ => Err(format!("must have at most {LABELS_MAX} labels")),
    }
}

pub(crate) fn all() -> Vec<Method> {
    let on = |input: &Value| Resource::cluster("telemetry", input["name"].as_str().unwrap_or(""));
    vec![
        Method::mutation("telemetry", "set", WRITE, set)
            .summary("Create or replace a rule for agents' logging, metrics and log shipping.")
            .rest(Verb::Put, "/telemetry/rules/{name}")
            .on(on),
        Method::mutation("telemetry", "remove", WRITE, remove)
            .summary("Remove a telemetry rule.")
            .rest(Verb::Delete, "/telemetry/rules/{name}")
            .on(on),
        Method::listing("telemetry", "list", READ, list)
            .summary("List telemetry rules.")
            .rest(Verb::Get, "/telemetry/rules")
            .on(on),
        Method::listing("telemetry", "nodes", READ, nodes)
            .summary("List the settings that the rules give each node.")
            .rest(Verb::Get, "/telemetry/nodes")
            .on(on),
        Method::query("telemetry", "targets", READ, targets)
            .summary("List agents' metrics endpoints for Prometheus HTTP service discovery.")
            .rest(Verb::Get, "/telemetry/targets")
            .on(on),
    ]
}

/// The nodes that are not retired, by ID.
fn live_nodes(cx: &MethodContext, view: &View) -> Result<Vec<Node>> {
    let mut nodes = cx.context.ports.nodes.get()?.list(view)?;
    nodes.retain(Node::is_member);
    nodes.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(nodes)
}

fn record(rule: Rule, nodes: &[Node], revision: u64) -> TelemetryRule {
    TelemetryRule {
        nodes: nodes.iter().filter(|node| rule.selects(node)).count() as u64,
        selector: rule.labels.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        logs: LogSettings::of(&rule.settings),
        name: rule.name,
        node: rule.node,
        log_level: rule.settings.log_level,
        metrics_address: rule.settings.metrics_address,
        revision,
    }
}

fn node_name(cx: &MethodContext, tx: &mut Tx, node: &str) -> Result<String> {
    let found = cx.context.ports.nodes.get()?.find_in(tx, node)?;
    let name = found.filter(Node::is_member).map(|node| node.name);
    name.ok_or_else(|| Error::not_found("node", node).hint("run `palisade node ls` to list nodes"))
}

fn set(cx: &MethodContext, tx: &mut Tx, input: SetTelemetryRule) -> Result<TelemetryRule> {
    let settings = input.settings();
    let SetTelemetryRule { name, node, selector, .. } = input;
    let rule = Rule {
        name,
        node: node.map(|node| node_name(cx, tx, &node)).transpose()?,
        labels: labels(&selector).map_err(|why| Error::new(Code::InvalidInput, why))?,
        settings,
    };
    let before = tx.get_versioned(&RULES, &rule.name)?;
    cx.check_if_match(before.as_ref().map_or(0, |before| before.stamp.modified_rev))?;
    let before = before.map(|before| before.value);
    before.iter().chain([&rule]).try_for_each(|one| logs::authorize(cx, tx.view(), one))?;
    logs::admit(cx, tx, &rule.settings)?;
    if before.is_none() && tx.scan(&RULES, b"")?.len() >= RULES_MAX {
        let detail = format!("a cluster can have at most {RULES_MAX} telemetry rules");
        return Err(Error::new(Code::InvalidState, detail)
            .hint("remove one with `palisade telemetry rm`, or select nodes by label"));
    }
    if before.as_ref() != Some(&rule) {
        tx.put(&RULES, &rule.name, &rule)?;
        before.iter().chain([&rule]).try_for_each(|one| wake::selected(&cx.context, tx, one))?;
    }
    let nodes = live_nodes(cx, tx.view())?;
    effects::record(tx, &nodes)?;
    Ok(record(rule, &nodes, 0))
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemoveTelemetryRule) -> Result<TelemetryRule> {
    let found = tx.get_versioned(&RULES, &input.name)?.ok_or_else(|| {
        Error::not_found("telemetry rule", &input.name)
            .hint("run `palisade telemetry ls` to list rules")
    })?;
    cx.check_if_match(found.stamp.modified_rev)?;
    logs::authorize(cx, tx.view(), &found.value)?;
    tx.delete(&RULES, &input.name)?;
    wake::selected(&cx.context, tx, &found.value)?;
    let nodes = live_nodes(cx, tx.view())?;
    effects::record(tx, &nodes)?;
    Ok(record(found.value, &nodes, 0))
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, TelemetryRule>> {
    let nodes = live_nodes(cx, view)?;
    Ok(Box::new(RULES.behind(view, after).map(move |row| {
        let (_, row) = row?;
        Ok(record(row.value, &nodes, row.stamp.modified_rev))
    })))
}

fn nodes<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, NodeTelemetry>> {
    let (all, mut nodes) = (Rules::read(view)?, live_nodes(cx, view)?);
    nodes.retain(|node| node.id.as_str() > after);
    Ok(Box::new(nodes.into_iter().map(move |node| {
        let (settings, rules) = all.resolve(&node);
        Ok(NodeTelemetry {
            is_agent_too_old: false,
            logs: LogSettings::of(&settings),
            id: node.id.key(),
            name: node.name,
            log_level: settings.log_level,
            metrics_address: settings.metrics_address,
            rules,
        })
    })))
}

fn targets(cx: &MethodContext, view: &View, _: Nothing) -> Result<Vec<AgentTargetGroup>> {
    let rules = Rules::read(view)?;
    let group = |node: Node| {
        let address: Address = rules.resolve(&node).0.metrics_address?.parse().ok()?;
        let targets = vec![address.target(&node.facts.address)?];
        let labels = [("node".to_owned(), node.name), ("pool".to_owned(), node.pool)].into();
        Some(AgentTargetGroup { targets, labels })
    };
    Ok(live_nodes(cx, view)?.into_iter().filter_map(group).collect())
}
