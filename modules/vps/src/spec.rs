//! What operators write: accounts and pools. The schemas refuse unknown fields, while stored rows may gain some.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Check, Problems,
    id::{NAME_RULE, is_name},
};
use palisade_node_config::counted;
use palisade_provider::bootstrap::is_plain;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A provider account.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ProviderAccountSpec", deny_unknown_fields)]
pub struct AccountSpec {
    /// The account's name.
    pub name: String,
    /// The adapter's ID.
    pub provider: String,
    /// The adapter's settings. Credentials are references to the cluster's secrets.
    #[serde(default)]
    pub config: Map<String, Value>,
    /// The secret with the private SSH key that sets up nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh_key_secret: Option<String>,
    /// Regions whose offers are listed besides the account's own.
    #[serde(default)]
    pub regions: Vec<String>,
    /// The request budget. Default: the adapter's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_hour: Option<u32>,
}

/// A pool of rented machines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ProviderPoolSpec", deny_unknown_fields)]
pub struct PoolSpec {
    /// The pool's name. Its nodes join the node pool of this name.
    pub name: String,
    /// The tenant that owns its machines. Empty for the cluster.
    #[serde(default, rename = "owner")]
    pub tenant: String,
    /// The provider account.
    pub account: String,
    /// The kinds of machines that it may rent.
    pub flavors: Vec<Flavor>,
    /// The number of machines that autoscaling keeps.
    #[serde(default)]
    pub min: u32,
    /// The most machines, including those created by hand.
    pub max: u32,
    /// The most that its machines may cost in a calendar month, in the provider's currency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monthly_ceiling: Option<f64>,
    /// How to turn its machines into nodes. Without it they are plain servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<Bootstrap>,
    /// Whether it rents and returns nodes by itself.
    #[serde(default)]
    pub autoscale: bool,
    /// How long a node must be underused before it is drained and deleted.
    #[serde(default = "ten_minutes")]
    pub scale_down_after_seconds: u64,
}

/// A kind of machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "MachineFlavor", deny_unknown_fields)]
pub struct Flavor {
    /// The flavor's name.
    pub name: String,
    /// The ID of the provider's offer.
    pub offer: String,
    /// The provider's name of the operating system image.
    pub image: String,
    /// Labels of its nodes.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The counted resources that each of its nodes offers, such as `{"gpu": 2}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resources: BTreeMap<String, u64>,
}

/// How machines become nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "MachineBootstrap", deny_unknown_fields)]
pub struct Bootstrap {
    /// The HTTPS URL of the `palisade` binary.
    pub binary_url: String,
    /// The SHA-256 of that binary, in hex.
    pub sha256: String,
    /// The replicas as the machines reach them, as `host:port`. Default: the members' API addresses.
    #[serde(default)]
    pub servers: Vec<String>,
    /// A shell script that runs before the agent is installed. It must not contain secrets.
    #[serde(default)]
    pub setup: String,
    /// How long a machine may take to join once it exists.
    #[serde(default = "one_hour")]
    pub join_timeout_seconds: u64,
    /// How often the installation of the agent is tried, from 1 to 10. Default: 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
}

fn ten_minutes() -> u64 {
    600
}

fn one_hour() -> u64 {
    3600
}

/// Collects the rules of one input.
pub(crate) struct Rules<'a>(pub &'a str, pub &'a mut Problems);

impl Rules<'_> {
    pub(crate) fn require(&mut self, field: &str, holds: bool, rule: &str) {
        if !holds {
            self.1.add(format!("{}/{field}", self.0), rule);
        }
    }

    pub(crate) fn name(&mut self, field: &str, name: &str) {
        self.require(field, is_name(name), &format!("must have {NAME_RULE}"));
    }

    pub(crate) fn optional_name(&mut self, field: &str, name: &str) {
        if !name.is_empty() {
            self.name(field, name);
        }
    }
}

fn is_word(text: &str) -> bool {
    text.len() <= 253 && is_plain(text)
}

impl Check for AccountSpec {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut rules = Rules(at, problems);
        rules.name("name", &self.name);
        self.ssh_key_secret.iter().for_each(|name| rules.name("sshKeySecret", name));
        let are_regions = self.regions.len() <= 8 && self.regions.iter().all(|one| is_word(one));
        rules.require("regions", are_regions, "must be at most 8 names of regions");
        let is_budget = self.requests_per_hour.is_none_or(|n| (60..=1_000_000).contains(&n));
        rules.require("requestsPerHour", is_budget, "must be 60 to 1000000");
    }
}

impl Check for PoolSpec {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut rules = Rules(at, problems);
        rules.name("name", &self.name);
        rules.require("name", self.name.len() <= 50, "must have at most 50 characters");
        rules.optional_name("owner", &self.tenant);
        rules.name("account", &self.account);
        rules.require("max", self.max <= 1000, "must be at most 1000");
        rules.require("min", self.min <= self.max, "must not be more than max");
        rules.require("min", self.min == 0 || self.autoscale, "needs autoscale: true");
        rules.require("autoscale", !self.autoscale || self.bootstrap.is_some(), "needs bootstrap");
        let is_amount = self.monthly_ceiling.is_none_or(|amount| amount >= 0.0);
        rules.require("monthlyCeiling", is_amount, "must not be negative");
        let is_delay = (1..=86_400).contains(&self.scale_down_after_seconds);
        rules.require("scaleDownAfterSeconds", is_delay, "must be 1 to 86400");
        rules.require("flavors", (1..=32).contains(&self.flavors.len()), "must have 1 to 32 items");
        let mut names = BTreeSet::new();
        for (index, flavor) in self.flavors.iter().enumerate().take(32) {
            let at = |field: &str| format!("flavors/{index}/{field}");
            rules.name(&at("name"), &flavor.name);
            rules.require(&at("name"), names.insert(&flavor.name), "must be unique");
            for (field, text) in [("offer", &flavor.offer), ("image", &flavor.image)] {
                rules.require(
                    &at(field),
                    (1..=200).contains(&text.len()),
                    "must have 1 to 200 bytes",
                );
            }
            let is_label = |(key, value): (&String, &String)| {
                is_word(key) && !key.contains('=') && is_word(value)
            };
            let are_labels = flavor.labels.len() <= 16 && flavor.labels.iter().all(is_label);
            rules.require(
                &at("labels"),
                are_labels,
                "must be at most 16, of letters, digits and -_./:",
            );
            for (name, count) in &flavor.resources {
                if let Err(why) = counted::check_offer(name, &(*count).into()) {
                    rules.require(&at("resources"), false, &format!("{name:.64} {why}"));
                }
            }
        }
        if let Some(bootstrap) = &self.bootstrap {
            check_bootstrap(bootstrap, &mut rules);
        }
    }
}

fn check_bootstrap(bootstrap: &Bootstrap, rules: &mut Rules<'_>) {
    let url = &bootstrap.binary_url;
    let is_url = url.starts_with("https://")
        && url.len() <= 2048
        && url.bytes().all(|b| b.is_ascii_graphic());
    rules.require("bootstrap/binaryUrl", is_url, "must be an https:// URL");
    let is_digest = hex::decode(&bootstrap.sha256).is_ok_and(|bytes| bytes.len() == 32);
    rules.require("bootstrap/sha256", is_digest, "must be 64 hexadecimal digits");
    let is_server = |server: &String| {
        is_word(server)
            && server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    let are_servers = bootstrap.servers.len() <= 8 && bootstrap.servers.iter().all(is_server);
    rules.require("bootstrap/servers", are_servers, "must be at most 8 addresses, as host:port");
    rules.require("bootstrap/setup", bootstrap.setup.len() <= 16 * 1024, "must be at most 16 KiB");
    let is_timeout = (60..=21_600).contains(&bootstrap.join_timeout_seconds);
    rules.require("bootstrap/joinTimeoutSeconds", is_timeout, "must be 60 to 21600");
    let are_attempts = bootstrap.max_attempts.is_none_or(|count| (1..=10).contains(&count));
    rules.require("bootstrap/maxAttempts", are_attempts, "must be 1 to 10");
}
