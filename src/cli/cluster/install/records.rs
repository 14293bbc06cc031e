//! What an installation or an upgrade reads from the cluster.

use palisade_cli::{
    commands::cluster::view,
    output::{Failure, Outcome},
};
use palisade_client::{BASE, Call, Client, segment};
use palisade_contract::{Open, node::NodePhase};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

pub(super) fn decode<T: DeserializeOwned>(response: &Value) -> Outcome<T> {
    palisade_state::json::from_value(response)
        .map_err(|error| Failure::caused("cannot read the cluster's response", &error))
}

#[derive(Deserialize)]
pub(super) struct Cluster {
    #[serde(rename = "cluster")]
    pub id: String,
    pub leader: Option<u64>,
    pub members: Vec<Member>,
    /// The replicas that are enrolled, and have never started.
    #[serde(default)]
    pub pending: Vec<Member>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Member {
    pub id: u64,
    pub api_addr: String,
    #[serde(default)]
    pub voter: bool,
    pub version: Option<String>,
    /// For how long it has not responded to the leader. Only the leader reports it.
    pub last_ack_ms: Option<u64>,
    /// The member whose place a pending replica takes.
    pub replaces: Option<u64>,
}

impl Member {
    pub fn host(&self) -> &str {
        let (host, _) = self.api_addr.rsplit_once(':').unwrap_or_default();
        host.trim_matches(['[', ']'])
    }
}

impl Cluster {
    pub(crate) async fn read(client: &Client) -> Outcome<Self> {
        decode(&Box::pin(view::status(client, false)).await?.body)
    }

    pub(crate) async fn read_from_leader(client: &Client) -> Outcome<Self> {
        decode(&Box::pin(view::of_leader(client)).await?.body)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.voter)
    }

    pub(crate) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn member_at(&self, api_addr: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.api_addr == api_addr)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct NodeFacts {
    pub hostname: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Node {
    pub id: String,
    pub name: String,
    pub pool: String,
    pub tenant: String,
    pub agent_version: String,
    #[serde(default)]
    pub facts: NodeFacts,
    pub status: NodeStatus,
    pub revision: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct NodeStatus {
    phase: Open<NodePhase>,
    /// The replica that its agent is connected to.
    pub replica: Option<u64>,
    pub address: String,
    message: String,
}

impl Node {
    pub async fn read(client: &Client, id: &str) -> Outcome<Self> {
        let call = Call::get(format!("{BASE}/nodes/{}", segment(id)));
        decode(&Box::pin(client.call(call)).await?.body)
    }

    pub async fn list(client: &Client) -> Outcome<Vec<Self>> {
        let nodes = Box::pin(client.list(Call::get(format!("{BASE}/nodes")))).await?;
        nodes.iter().map(decode::<Self>).collect()
    }

    /// Why it is not ready.
    pub fn problem(&self) -> Option<String> {
        match self.status.phase.known() {
            _ if self.status.replica.is_none() => Some("it is not connected".to_owned()),
            Some(NodePhase::Ready | NodePhase::Draining) => None,
            _ => Some(format!("its node is not healthy: {}", self.status.message)),
        }
    }
}
