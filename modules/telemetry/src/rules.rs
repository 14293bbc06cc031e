//! The stored rules, and the settings that they give a node.

use std::{cmp::Reverse, collections::BTreeMap};

use palisade_contract::{Result, node::Node};
use palisade_history_wire::shipping::Destination;
use palisade_inventory::NodeQuestions;
use palisade_state::{Table, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// By name.
pub(crate) const RULES: Table<String, Rule> = Table::new("telemetry_rules", &[]);

/// How much an agent logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "AgentLogLevel")]
pub(crate) enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// The `telemetry` section of a node's spec. For a setting that is absent, the agent's own configuration applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Settings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_level: Option<LogLevel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_retention_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_budget_bytes: Option<u64>,
    /// One setting, so that a rule's secret never goes to another rule's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_shipping: Option<Destination>,
}

impl Settings {
    /// These settings, and the other's where these have none.
    fn or(self, other: &Self) -> Self {
        Self {
            log_level: self.log_level.or(other.log_level),
            metrics_address: self.metrics_address.or_else(|| other.metrics_address.clone()),
            log_retention_seconds: self.log_retention_seconds.or(other.log_retention_seconds),
            log_budget_bytes: self.log_budget_bytes.or(other.log_budget_bytes),
            log_shipping: self.log_shipping.or_else(|| other.log_shipping.clone()),
        }
    }
}

/// Settings for one node, for the nodes with certain labels, or for all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Rule {
    pub name: String,
    /// A node's name, so that the rule still applies after the machine joins again.
    pub node: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub settings: Settings,
}

impl Rule {
    pub(crate) fn selects(&self, node: &Node) -> bool {
        node.is_member() && self.matches(&node.name, &node.labels)
    }

    pub fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.node.as_ref().is_none_or(|own| own == name)
            && self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// All rules, the most specific first.
pub(crate) struct Rules(pub Vec<Rule>);

impl Rules {
    pub fn read(view: &View) -> Result<Self> {
        Ok(Self::of(RULES.all(view)?.into_iter().map(|(_, row)| row.value).collect()))
    }

    /// Orders rules that are sorted by name.
    pub fn of(mut all: Vec<Rule>) -> Self {
        // The sort is stable, so names break ties.
        all.sort_by_key(|rule| Reverse((rule.node.is_some(), rule.labels.len())));
        Self(all)
    }

    /// A node's settings, and the names of the rules that they come from.
    pub fn resolve(&self, node: &Node) -> (Settings, Vec<String>) {
        let (mut settings, mut names) = (Settings::default(), Vec::new());
        for rule in self.0.iter().filter(|rule| rule.selects(node)) {
            let merged = settings.clone().or(&rule.settings);
            if merged != settings {
                names.push(rule.name.clone());
                settings = merged;
            }
        }
        (settings, names)
    }
}
