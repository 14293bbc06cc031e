//! What modules do for each other and for the server, without knowing each other's tables.

use std::{
    any::type_name,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, OnceLock},
};

use futures::future::BoxFuture;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    approvals::Approvals,
    command::{Commands, Deliveries},
    context::{Context, Principal},
    error::{Code, Error, Result},
    events::Webhooks,
    id::{InstanceId, NodeId, SessionId},
    method::{ByteStream, Resource},
    node::{Condition, HostFacts, Node, NodePhase},
    past::{History, Seal},
    pki::Certificates,
    secrets::{SecretKeys, Secrets},
    tenants::Tenants,
};

/// Named fields for the services whose traits are in this crate. `cx.ports.nodes.get()` and
/// [`cx.service::<dyn Nodes>()`](Context::service) find the same service. New services get no field here.
#[derive(Default)]
pub struct Ports {
    /// Filled by inventory.
    pub nodes: Port<dyn Nodes>,
    /// Filled by capacity.
    pub capacity: Port<dyn Capacity>,
    /// Filled by iam.
    pub access: Port<dyn Access>,
    /// Filled by the server's agent gateway.
    pub agents: Port<dyn Agents>,
    /// Filled by commands.
    pub commands: Port<dyn Commands>,
    /// Filled by commands, for the gateway.
    pub deliveries: Port<dyn Deliveries>,
    /// Filled by the process, where there are members to change.
    pub members: Port<dyn Members>,
    /// Filled by the process, where what has left memory is kept.
    pub history: Port<dyn History>,
    /// Filled by the process, where there is a key to sign the audit chain with.
    pub seal: Port<dyn Seal>,
    /// Filled by the process, where there is a directory for keys.
    pub secret_keys: Port<dyn SecretKeys>,
    /// Filled by secrets.
    pub secrets: Port<dyn Secrets>,
    /// Filled by tenancy.
    pub tenants: Port<dyn Tenants>,
    /// Filled by quorum.
    pub approvals: Port<dyn Approvals>,
    /// Filled by pki.
    pub certificates: Port<dyn Certificates>,
    /// Filled by the process, where something may be sent to receivers outside.
    pub webhooks: Port<dyn Webhooks>,
}

/// A slot for one port.
pub struct Port<T: ?Sized>(Arc<OnceLock<Arc<T>>>);

impl<T: ?Sized> Clone for Port<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: ?Sized> Default for Port<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: ?Sized> Port<T> {
    /// Fills it.
    ///
    /// # Errors
    /// `INVALID_CONFIG` when it is filled already.
    pub fn fill(&self, port: Arc<T>) -> Result<()> {
        self.0.set(port).map_err(|_| {
            Error::new(
                Code::InvalidConfig,
                format!("service {} has two providers", type_name::<T>()),
            )
        })
    }

    /// What fills it, if anything does.
    #[must_use]
    pub fn filled(&self) -> Option<&Arc<T>> {
        self.0.get()
    }

    /// What fills it.
    ///
    /// # Errors
    /// `INVALID_CONFIG` when nothing does.
    pub fn get(&self) -> Result<&Arc<T>> {
        self.0.get().ok_or_else(|| {
            let detail = format!("no registered module provides service {}", type_name::<T>());
            Error::new(Code::InvalidConfig, detail)
        })
    }
}

/// What a joining agent says of itself.
#[derive(Clone)]
pub struct JoinRequest {
    /// The whole token.
    pub token: String,
    /// SHA-256 of the SPKI of the key in its CSR, hex.
    pub key: String,
    /// The name that it wants; empty: its host name.
    pub name: String,
    /// What the machine is.
    pub facts: HostFacts,
    /// The version of the agent.
    pub agent_version: String,
}

/// Without the token: it holds a secret.
impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinRequest")
            .field("name", &self.name)
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// Nodes and their lives.
pub trait Nodes: Send + Sync {
    /// A node by id or name.
    ///
    /// # Errors
    /// A record cannot be read.
    fn find(&self, view: &View, id_or_name: &str) -> Result<Option<Node>>;

    /// As [`Nodes::find`], read through the transaction: what is written because of the answer is not applied once the
    /// answer is another.
    ///
    /// # Errors
    /// A record cannot be read.
    fn find_in(&self, tx: &mut Tx, id_or_name: &str) -> Result<Option<Node>>;

    /// All nodes by id.
    ///
    /// # Errors
    /// A record cannot be read.
    fn list(&self, view: &View) -> Result<Vec<Node>>;

    /// Redeems a join token and makes the node, or finds the one that this key made before.
    ///
    /// # Errors
    /// The token is wrong, used, expired or revoked; the name is taken.
    fn join(&self, cx: &Context, tx: &mut Tx, request: &JoinRequest) -> Result<Node>;

    /// Notes that a token was presented again with another key: revokes it and publishes
    /// `join.token.replayed`. Nothing happens when that is not so.
    ///
    /// # Errors
    /// A record cannot be read.
    fn note_replay(&self, tx: &mut Tx, request: &JoinRequest) -> Result<()>;

    /// The node whose current or previous key this is.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` when there is none or it was revoked.
    fn authenticate(&self, view: &View, node: &NodeId, key: &str) -> Result<Node>;

    /// Binds a new key to the node; the current one becomes the previous one.
    ///
    /// # Errors
    /// The node is gone, or the key used for the renewal is not its current one.
    fn renew(&self, tx: &mut Tx, node: &NodeId, old_key: &str, new_key: &str) -> Result<()>;

    /// A session was opened: the node is ready and has these facts.
    ///
    /// # Errors
    /// The node is gone.
    fn session_opened(
        &self,
        tx: &mut Tx,
        node: &NodeId,
        session: &crate::node::NodeSession,
        facts: &HostFacts,
        agent_version: &str,
    ) -> Result<()>;

    /// The session ended; nothing happens when the node has another one by now.
    ///
    /// # Errors
    /// A record cannot be read.
    fn session_closed(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<()>;

    /// Whether the node's session is this one, read through the transaction: what is written
    /// because of the answer is not applied once the answer is another.
    ///
    /// # Errors
    /// A record cannot be read.
    fn holds_session(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<bool>;

    /// The machine's facts changed.
    ///
    /// # Errors
    /// A record cannot be read.
    fn facts_changed(&self, tx: &mut Tx, node: &NodeId, facts: &HostFacts) -> Result<()>;

    /// Why the node's agent cannot apply its spec although it is connected, and what to do. Such a node is
    /// `unhealthy` and keeps its session.
    ///
    /// # Errors
    /// A record cannot be read.
    fn problem(&self, _view: &View, _node: &NodeId) -> Result<Option<Condition>> {
        Ok(None)
    }

    /// Whether this run of an agent must not open a session, because it runs from a copy of another agent's data.
    /// Call it before [`Nodes::session_opened`], in the same transaction.
    ///
    /// # Errors
    /// A record cannot be read.
    fn check_quarantine(&self, _tx: &mut Tx, _node: &NodeId, _incarnation: &str) -> Result<bool> {
        Ok(false)
    }

    /// The agent of the node's current session sent a message after its welcome, so it was alive when the session
    /// opened. A hello does not prove that: it can arrive after its sender has exited.
    ///
    /// # Errors
    /// A record cannot be read.
    fn session_confirmed(&self, _tx: &mut Tx, _node: &NodeId) -> Result<()> {
        Ok(())
    }

    /// As [`Nodes::session_closed`], when a working replica saw the agent hang up or fall silent.
    ///
    /// # Errors
    /// A record cannot be read.
    fn agent_left(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<()> {
        self.session_closed(tx, node, session)
    }

    /// Logical milliseconds at which the node's agent left, if it has not connected since. A session that ended with
    /// its replica says nothing about the node, and does not count.
    ///
    /// # Errors
    /// A record cannot be read.
    fn agent_left_at(&self, _view: &View, _node: &NodeId) -> Result<Option<u64>> {
        Ok(None)
    }

    /// The nodes that are unhealthy or lost and have no session.
    ///
    /// # Errors
    /// A record cannot be read.
    fn disconnected(&self, view: &View) -> Result<Vec<Node>> {
        let is_away = |node: &Node| {
            node.session.is_none() && matches!(node.phase, NodePhase::Unhealthy | NodePhase::Lost)
        };
        Ok(self.list(view)?.into_iter().filter(is_away).collect())
    }

    /// The number of nodes in a pool.
    ///
    /// # Errors
    /// A record cannot be read.
    fn pool_size(&self, view: &View, pool: &str) -> Result<usize> {
        let is_member = |node: &&Node| node.pool == pool && node.phase != NodePhase::Retired;
        Ok(self.list(view)?.iter().filter(is_member).count())
    }

    /// The nodes whose sessions are recorded under a replica.
    ///
    /// # Errors
    /// A record cannot be read.
    fn connected_to(&self, view: &View, replica: u64) -> Result<Vec<NodeId>> {
        let is_there = |node: &Node| node.session.as_ref().is_some_and(|s| s.replica == replica);
        Ok(self.list(view)?.into_iter().filter(is_there).map(|node| node.id).collect())
    }

    /// A value that changes whenever [`Nodes::list`] does, and is cheaper to get. Absent if there is none.
    fn revision(&self, _view: &View) -> Option<(u64, usize)> {
        None
    }

    /// Whether the node was lost a moment ago, and takes no new instances yet.
    ///
    /// # Errors
    /// A record cannot be read.
    fn is_returning(&self, _view: &View, _node: &NodeId) -> Result<bool> {
        Ok(false)
    }
}

/// A port requested by an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PortRequest {
    /// The name.
    pub name: String,
    /// A fixed port on the node. If absent, a free port from the node's range is assigned.
    #[serde(default)]
    pub fixed: Option<u16>,
}

/// What an instance needs of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Demand {
    /// The instance, which is also the allocation.
    pub id: InstanceId,
    /// What to spread over: its workload's id.
    pub group: String,
    /// The tenant.
    pub tenant: String,
    /// The pool.
    pub pool: String,
    /// Resources by plugin.
    pub resources: BTreeMap<String, Value>,
    /// Ports.
    #[serde(default)]
    pub ports: Vec<PortRequest>,
    /// Labels that the node must have.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Names of nodes that may be used; empty: all of the pool.
    #[serde(default)]
    pub includes: Vec<String>,
    /// Names of nodes that may not be used.
    #[serde(default)]
    pub excludes: Vec<String>,
    /// The driver that the node must have.
    pub driver: String,
    /// How to choose among nodes that fit.
    pub strategy: String,
    /// Which reconciler is woken, for which key, when it is placed or cannot be.
    pub wake: (String, String),
}

/// The reason why an instance cannot be placed on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "PlacementFailure")]
pub struct Misfit {
    /// The node name.
    pub node: String,
    /// Why the node was rejected.
    pub reason: String,
}

/// Where a demand stands.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "state")]
pub enum Allocation {
    /// Not placed yet.
    #[serde(rename_all = "camelCase")]
    Pending {
        /// Why not, per node; empty: nobody has looked yet.
        misfits: Vec<Misfit>,
    },
    /// Placed.
    #[serde(rename_all = "camelCase")]
    Placed {
        /// On this node.
        node: NodeId,
        /// Ports by name.
        ports: BTreeMap<String, u16>,
        /// Limits for the driver.
        limits: crate::node::InstanceResources,
        /// The placer's fence.
        fence: palisade_state::Fence,
    },
}

/// The capacity and allocations of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeCapacity {
    /// Resources by plugin.
    pub capacity: BTreeMap<String, Value>,
    /// Resources by plugin.
    pub used: BTreeMap<String, Value>,
    /// Number of allocations.
    pub allocations: u64,
}

/// Capacity and placement.
pub trait Capacity: Send + Sync {
    /// Asks for a place.
    ///
    /// # Errors
    /// There is one for this id already, or the resources are malformed.
    fn demand(&self, tx: &mut Tx, demand: &Demand) -> Result<()>;

    /// Gives a place back, or stops asking for one. Nothing happens when there is none.
    ///
    /// # Errors
    /// A record cannot be read.
    fn release(&self, tx: &mut Tx, id: &InstanceId) -> Result<()>;

    /// Where a demand stands.
    ///
    /// # Errors
    /// A record cannot be read.
    fn allocation(&self, view: &View, id: &InstanceId) -> Result<Option<Allocation>>;

    /// What a node holds.
    ///
    /// # Errors
    /// A record cannot be read.
    fn node(&self, view: &View, node: &NodeId) -> Result<NodeCapacity>;

    /// Finds problems of a resource map, each with its pointer below `at`.
    fn check(
        &self,
        resources: &BTreeMap<String, Value>,
        at: &str,
        problems: &mut crate::input::Problems,
    );

    /// What placing `count` copies of a demand would find now: the nodes' names for those that fit,
    /// and why each node that takes no more does not.
    ///
    /// # Errors
    /// A record cannot be read.
    fn dry_run(
        &self,
        cx: &Context,
        view: &View,
        demand: &Demand,
        count: u32,
    ) -> Result<(Vec<String>, Vec<Misfit>)>;

    /// Replaces an automatic port of an allocation with another one of the same node, and returns all of its ports.
    /// Returns nothing if the port is fixed or the node has no other.
    ///
    /// # Errors
    /// A record cannot be read.
    fn replace_port(
        &self,
        _tx: &mut Tx,
        _id: &InstanceId,
        _port: u16,
    ) -> Result<Option<BTreeMap<String, u16>>> {
        Ok(None)
    }
}

/// What a caller presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// An opaque API token.
    Token(String),
    /// A verified client certificate: its URI identity and the SHA-256 of its SPKI, hex.
    Certificate {
        /// `palisade://<lineage>/…`.
        uri: String,
        /// The key.
        key: String,
    },
}

/// What stands in [`Access::makers`] for those who were not looked for: anybody may be one of them.
pub const TOO_MANY_MAKERS: &str = "…";

/// Who may do what.
pub trait Access: Send + Sync {
    /// Who presents this.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, in the same words whatever is wrong.
    fn authenticate(&self, view: &View, credential: &Credential) -> Result<Principal>;

    /// Whether a principal may do something.
    ///
    /// # Errors
    /// `ACCESS_DENIED`, naming the action.
    fn authorize(
        &self,
        view: &View,
        principal: &Principal,
        action: &str,
        resource: &Resource,
    ) -> Result<()>;

    /// The names of the roles that a principal holds on things of `tenant` (empty: the cluster's), by its credential or by bindings.
    ///
    /// # Errors
    /// A record cannot be read.
    fn roles(&self, view: &View, principal: &Principal, tenant: &str) -> Result<Vec<String>>;

    /// Who somebody is at this moment, by the [`Principal::name`] under which it called before, as part of what the
    /// transaction has read: what it may is read with it.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`: it would not be let in any more.
    fn standing(&self, tx: &mut Tx, name: &str) -> Result<Principal>;

    /// The names of all who are known and may do something, in order.
    ///
    /// # Errors
    /// A record cannot be read.
    fn able(&self, view: &View, action: &str, resource: &Resource) -> Result<Vec<String>>;

    /// Who made somebody, chose its keys, let it in again, or made a credential with which it is let in now, and who made
    /// those, and so on, also of those that are gone by now; not itself. [`TOO_MANY_MAKERS`] is among them where there are
    /// more than are found.
    ///
    /// # Errors
    /// A record cannot be read.
    fn makers(&self, tx: &mut Tx, name: &str) -> Result<BTreeSet<String>>;
}

/// Instances' logs, wherever their nodes' sessions are.
pub trait Agents: Send + Sync {
    /// Opens the log of an instance.
    fn logs(
        &self,
        view: View,
        node: NodeId,
        instance: InstanceId,
        follow: bool,
        tail_lines: u32,
    ) -> BoxFuture<'static, Result<ByteStream>>;
}

/// A change of the control plane's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Gives the holder of a key an id with which it may join; the same key gets the same id.
    Enrol {
        /// SHA-256 of its public key, hex.
        key: String,
        /// Where its peers will reach it, `host:port`.
        peer_addr: String,
        /// Where operators and agents will reach it, `host:port`.
        api_addr: String,
        /// The member whose place it takes.
        replaces: Option<u64>,
    },
    /// Takes a replica out for good.
    Remove {
        /// Which.
        replica: u64,
        /// Although it is at the quorum's risk.
        force: bool,
    },
    /// Notes where a replica is reached now.
    SetAddress {
        /// Which.
        replica: u64,
        /// For peers; empty: as it is.
        peer_addr: String,
        /// For operators and agents; empty: as it is.
        api_addr: String,
    },
    /// Lets another replica lead.
    TransferLeader {
        /// Which; absent: whoever is best.
        to: Option<u64>,
    },
    /// Takes leadership, leases and agents from a replica, or lets it have them again.
    Drain {
        /// Which.
        replica: u64,
        /// It may have them again.
        undo: bool,
    },
}

/// What a change of the members came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberChanged {
    /// The replica that it was about: the enrolled one, the new leader.
    pub replica: u64,
    /// What was done, or what it means, in a sentence.
    pub note: String,
}

/// The members of the control plane.
pub trait Members: Send + Sync {
    /// Changes them, through whoever leads; on a dry run only says what would be done.
    ///
    /// # Errors
    /// It cannot be, puts the quorum at risk, or no leader could be asked.
    fn change(
        &self,
        change: MemberChange,
        dry_run: bool,
    ) -> BoxFuture<'static, Result<MemberChanged>>;
}
