//! The tables.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    InstanceId, NodeId,
    node::{InstancePhase, InstanceSpec},
};
use palisade_node_config::Files;
use palisade_state::{Declared, Index, Table, View};
use palisade_workloads::credentials::Issuer;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bundle::spec::{Bundle, CredentialCommands};

/// What a consumer tells its provider.
pub(crate) type Values = BTreeMap<String, Value>;

/// The index of rows by the node that they belong to.
pub(crate) const BY_NODE: &str = "node";
/// The index of credentials by the [`scoped`] name of the workload that has them.
pub(crate) const BY_CONSUMER: &str = "consumer";
/// The index of credentials by the [`scoped`] name of the workload that issues them.
pub(crate) const BY_ISSUER: &str = "issuer";
/// The index of services and bundles by what they provide.
pub(crate) const BY_PROVISION: &str = "provision";
/// The index of pins and credentials by their provider's node.
pub(crate) const BY_PROVIDER: &str = "provider";
/// The index of contributing bindings by [`receiver_key`].
pub(crate) const BY_RECEIVER: &str = "receiver";
/// The index of rows that hold a refusal, all under this same word.
pub(crate) const REFUSED: &str = "refused";
/// Stands for every node: in the index of assignments, for those with a selector.
pub(crate) const ANY_NODE: &str = "*";

/// A workload as others find it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ServiceRow {
    pub tenant: String,
    pub name: String,
    /// With its own name.
    pub provides: BTreeSet<String>,
    pub contributes: BTreeMap<String, Values>,
    /// The usual number of each port; 0 if it has none.
    pub ports: BTreeMap<String, u16>,
    /// Ordered by name, and cut off at a limit.
    pub endpoints: Vec<Listed>,
    /// How many endpoints there are.
    pub listed: usize,
    /// Changes with the set of nodes that it runs on, so that pins to them are checked again.
    pub placement: String,
    /// It has a virtual address on the cluster network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cluster_network: bool,
}

/// An instance that is listed in a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Listed {
    /// The instance's name.
    pub instance: String,
    /// Its node's id.
    pub node: NodeId,
    /// Its address on the cluster network, or else its node's.
    pub address: String,
    /// Whether `address` is on the cluster network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cluster_network: bool,
    /// Its ports on that address, by name.
    pub ports: BTreeMap<String, u16>,
}

/// Services by [`scoped`] name.
pub(crate) const SERVICES: Table<String, ServiceRow> = Table::new(
    "services",
    &[Index {
        name: BY_PROVISION,
        keys: |row: &ServiceRow| row.provides.iter().map(|one| scoped(&row.tenant, one)).collect(),
    }],
);

/// `<tenant>/<name>`.
pub(crate) fn scoped(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

/// A node's dependency on a topic; see [`crate::wake`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Interest {
    pub node: NodeId,
    /// Even a change of endpoints makes the node resolve again.
    pub resolves: bool,
}

/// Interests by `<topic>/<node id>`.
pub(crate) const INTERESTS: Table<String, Interest> = Table::new(
    "service_interests",
    &[Index { name: BY_NODE, keys: |row: &Interest| vec![row.node.key()] }],
);

/// A workload, or a bundle on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Provider {
    pub name: String,
    /// A bundle's node.
    pub node: Option<NodeId>,
    pub node_name: String,
}

impl Provider {
    pub(crate) fn workload(name: &str) -> Self {
        Self { name: name.to_owned(), node: None, node_name: String::new() }
    }
}

impl std::fmt::Display for Provider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.node {
            Some(_) => write!(f, "bundle/{} on {}", self.name, self.node_name),
            None => write!(f, "workload/{}", self.name),
        }
    }
}

/// What one requirement resolved to on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Binding {
    /// Absent in the row that remembers a workload's last sole provider, for nodes that it is new on.
    pub node: Option<NodeId>,
    pub node_name: String,
    pub tenant: String,
    /// `workload/<name>` or `bundle/<name>`.
    pub consumer: String,
    pub provision: String,
    /// With a refusal, the last good one.
    pub provider: Option<Provider>,
    pub pinned: bool,
    pub refusal: String,
    /// Present if the consumer contributes. A workload's values are in its service's row.
    pub contribution: Option<Values>,
    /// A workload asks for a credential from whichever provider its node chooses.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub credential: bool,
}

impl Binding {
    pub(crate) fn key(&self) -> String {
        let node = self.node.as_ref().map_or("", NodeId::as_str);
        format!("{}/{}/{}/{node}", self.tenant, self.consumer, self.provision)
    }

    pub(crate) fn is_bundle(&self) -> bool {
        self.consumer.starts_with("bundle/")
    }

    fn receiver(&self) -> Option<String> {
        self.contribution.as_ref()?;
        Some(receiver_key(&self.tenant, &self.provision, self.provider.as_ref()?))
    }
}

/// The key in [`BY_RECEIVER`].
pub(crate) fn receiver_key(tenant: &str, provision: &str, provider: &Provider) -> String {
    let node = provider.node.as_ref().map_or("", NodeId::as_str);
    format!("{tenant}/{provision}/{}/{node}", provider.name)
}

/// The prefix of the keys of a workload's bindings.
pub(crate) fn bindings_of(tenant: &str, workload: &str) -> String {
    format!("{tenant}/workload/{workload}/")
}

fn if_refused(refusal: &str) -> Vec<String> {
    (!refusal.is_empty()).then(|| REFUSED.to_owned()).into_iter().collect()
}

/// Bindings by [`Binding::key`].
pub(crate) const BINDINGS: Table<String, Binding> = Table::new(
    "service_bindings",
    &[
        Index { name: BY_NODE, keys: |row: &Binding| row.node.iter().map(NodeId::key).collect() },
        Index { name: BY_RECEIVER, keys: |row: &Binding| row.receiver().into_iter().collect() },
        Index { name: REFUSED, keys: |row: &Binding| if_refused(&row.refusal) },
    ],
);

/// What a bundle on one node provides to the mesh.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Offer {
    pub provision: String,
    pub provider: Provider,
    pub address: String,
    pub ports: BTreeMap<String, u16>,
    /// Its node is not lost.
    pub is_live: bool,
    pub credentials: Option<CredentialCommands>,
    /// The keys of the assignments that put the bundle on the node. Nothing uses them, but 0.7.0 cannot read a row without them.
    #[serde(default)]
    pub assignments: BTreeSet<String>,
}

impl Offer {
    pub(crate) fn key(provision: &str, provider: &Provider) -> String {
        let node = provider.node.as_ref().map_or("", NodeId::as_str);
        format!("{provision}/{node}/{}", provider.name)
    }
}

/// Offers by [`Offer::key`].
pub(crate) const OFFERS: Table<String, Offer> = Table::new(
    "service_offers",
    &[Index {
        name: BY_NODE,
        keys: |row: &Offer| row.provider.node.iter().map(NodeId::key).collect(),
    }],
);

/// A node's choice among providers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Pin {
    pub node: NodeId,
    pub node_name: String,
    pub provision: String,
    /// A node's name, or `workload/<name>`.
    pub from: String,
    /// That node's id.
    pub from_node: Option<NodeId>,
}

/// Pins by `<node id>/<provision>`.
pub(crate) const PINS: Table<String, Pin> = Table::new(
    "service_pins",
    &[Index {
        name: BY_PROVIDER,
        keys: |row: &Pin| row.from_node.iter().map(NodeId::key).collect(),
    }],
);

/// Bundles by name.
pub(crate) const BUNDLES: Table<String, Bundle> = Table::new(
    "bundles",
    &[Index { name: BY_PROVISION, keys: |row: &Bundle| row.provisions().into_keys().collect() }],
);

/// Says that a bundle belongs on a node, or on every node with certain labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Assignment {
    pub bundle: String,
    pub node: Option<NodeId>,
    pub node_name: String,
    pub selector: BTreeMap<String, String>,
    pub settings: BTreeMap<String, String>,
}

impl Assignment {
    pub(crate) fn key(&self) -> String {
        match &self.node {
            Some(node) => format!("{}/node/{node}", self.bundle),
            None => format!("{}/labels/{}", self.bundle, serde_json::json!(self.selector)),
        }
    }

    /// The flags of `palisade bundle assign` that select its nodes.
    pub(crate) fn flags(&self) -> String {
        let labels = self.selector.iter().map(|(key, value)| format!("--label {key}={value}"));
        match &self.node {
            Some(_) => format!("--node {}", self.node_name),
            None if self.selector.is_empty() => "--all".to_owned(),
            None => labels.collect::<Vec<_>>().join(" "),
        }
    }
}

/// Assignments by [`Assignment::key`].
pub(crate) const ASSIGNMENTS: Table<String, Assignment> = Table::new(
    "bundle_assignments",
    &[Index {
        name: BY_NODE,
        keys: |row: &Assignment| vec![row.node.as_ref().map_or(ANY_NODE, NodeId::as_str).into()],
    }],
);

/// What a node's bundles resolved to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Declaration {
    pub bundles: BTreeMap<String, Files>,
    pub instances: Vec<BundleInstance>,
}

/// An instance of a bundle.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BundleInstance {
    pub spec: InstanceSpec,
    /// The ids of the credentials that it waits for, by variable.
    pub credentials: BTreeMap<String, String>,
    /// The stored secrets that it refers to. If there are any, its command and its variables are templates.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub secrets: BTreeSet<String>,
}

/// The last good declaration, by node id.
pub(crate) const DECLARATIONS: Table<String, Declaration> = Table::new("bundle_declarations", &[]);

/// The state of a node's bundles.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct NodeState {
    /// Why they do not resolve.
    pub refusal: String,
    /// What the agent last reported of their instances.
    pub instances: BTreeMap<InstanceId, (InstancePhase, String)>,
    /// What the agent cannot apply of its plan.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

/// States by node id.
pub(crate) const STATES: Table<String, NodeState> = Table::new("bundle_states", &[]);

/// The stage of a credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Its secret does not exist yet.
    New,
    /// The provider runs its `issue` command.
    Issuing,
    /// The consumer has it.
    Issued,
    /// The provider runs its `revoke` command.
    Revoking,
}

/// A credential of a workload, or of a bundle on one node, with one provider.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Credential {
    /// The node of a bundle that is the consumer.
    pub node: Option<NodeId>,
    /// The tenant of the consumer, the provider and the secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// `<bundle>.<node name>`, or a workload's name.
    pub consumer: String,
    pub provision: String,
    pub provider: Provider,
    /// The commands of a bundle that is the provider.
    pub commands: CredentialCommands,
    /// Where a workload that is the provider runs its command, or last ran it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<Issuer>,
    /// It is for a workload's requirement without `from`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
    /// It was issued before, so its consumer keeps it while it is issued again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reissue: bool,
    pub stage: Stage,
    /// Tells this credential from an earlier one with the same id.
    pub serial: u64,
    /// Why the provider's command failed, or cannot run.
    pub message: String,
    /// How often the command has not succeeded within its time limit.
    #[serde(default)]
    pub timeouts: u32,
    /// Set while the provider's node reports the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Deadline>,
}

/// When an attempt of a provider's command must have succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Deadline {
    /// The instance that runs it.
    pub instance: InstanceId,
    /// Logical milliseconds.
    pub at_ms: u64,
}

impl Credential {
    pub(crate) fn new(
        node: Option<NodeId>,
        consumer: String,
        provision: &str,
        provider: Provider,
    ) -> Self {
        Self {
            node,
            tenant: String::new(),
            consumer,
            provision: provision.to_owned(),
            provider,
            commands: CredentialCommands::default(),
            issuer: None,
            is_default: false,
            is_reissue: false,
            stage: Stage::New,
            serial: 0,
            message: String::new(),
            timeouts: 0,
            deadline: None,
        }
    }

    /// Whether its consumer may have it.
    pub(crate) fn is_usable(&self) -> bool {
        let is_early = self.is_reissue || palisade_state::planted::named("credential-not-awaited");
        self.stage == Stage::Issued || (self.stage == Stage::Issuing && is_early)
    }

    /// The node that runs the provider's commands.
    pub(crate) fn provider_node(&self) -> Option<&NodeId> {
        self.provider.node.as_ref().or(self.issuer.as_ref().map(|issuer| &issuer.node))
    }

    /// The key in [`BY_CONSUMER`].
    pub(crate) fn consumer_key(&self) -> Option<String> {
        self.node.is_none().then(|| scoped(&self.tenant, &self.consumer))
    }

    /// The key in [`BY_ISSUER`].
    pub(crate) fn issuer_key(&self) -> Option<String> {
        self.provider.node.is_none().then(|| scoped(&self.tenant, &self.provider.name))
    }
}

/// Credentials by id, which is also the user name that the provider gets.
pub(crate) const CREDENTIALS: Table<String, Credential> = Table::new(
    "bundle_credentials",
    &[
        Index {
            name: BY_NODE,
            keys: |row: &Credential| row.node.iter().map(NodeId::key).collect(),
        },
        Index { name: BY_CONSUMER, keys: |row: &Credential| Vec::from_iter(row.consumer_key()) },
        Index { name: BY_ISSUER, keys: |row: &Credential| Vec::from_iter(row.issuer_key()) },
        Index {
            name: BY_PROVIDER,
            keys: |row: &Credential| Vec::from_iter(row.provider_node().map(NodeId::key)),
        },
    ],
);

pub(crate) fn all() -> Vec<Declared> {
    vec![
        SERVICES.declared(),
        INTERESTS.declared(),
        BINDINGS.declared(),
        OFFERS.declared(),
        PINS.declared(),
        BUNDLES.declared(),
        ASSIGNMENTS.declared(),
        DECLARATIONS.declared(),
        STATES.declared(),
        CREDENTIALS.declared(),
    ]
}

/// Whether a node has instances with ports or relations, or bundles, or is about to find out.
pub(crate) fn is_involved(view: &View, node: &NodeId) -> bool {
    view.work(crate::NODES_KIND, node.as_str()).is_some()
        || INTERESTS.by_index_behind(view, BY_NODE, node.as_str(), "").next().is_some()
}
