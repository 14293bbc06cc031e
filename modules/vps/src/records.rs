//! The tables. Times are logical milliseconds, unless their name says `wall`.

use std::collections::BTreeMap;

use palisade_contract::{Error, NodeId, Result};
use palisade_provider::{Machine, Offer, Power, State};
use palisade_state::{Index, Table, Tx};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    KIND,
    spec::{AccountSpec, Flavor, PoolSpec},
};

pub(crate) static ACCOUNTS: Table<String, AccountRow> =
    Table::new("provider_accounts", &[Index { name: "secret", keys: |row| row.secrets.clone() }]);
pub(crate) static POOLS: Table<String, PoolRow> = Table::new(
    "provider_pools",
    &[Index { name: "account", keys: |row| vec![row.spec.account.clone()] }],
);
/// By `tenant/name`.
pub(crate) static MACHINES: Table<String, MachineRow> = Table::new(
    "machines",
    &[
        Index { name: "pool", keys: |row| vec![row.pool.clone()] },
        Index { name: "reserved", keys: |row| row.reserved.iter().cloned().collect() },
        Index {
            name: "secret",
            keys: |row| {
                row.user_data_secret.iter().map(|name| format!("{}/{name}", row.tenant)).collect()
            },
        },
    ],
);
/// By the machine's key, which sorts by creation time.
pub(crate) static USAGE: Table<String, Window> =
    Table::new("machine_usage", &[Index { name: "pool", keys: |row| vec![row.pool.clone()] }]);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AccountRow {
    pub spec: AccountSpec,
    /// The secrets that it refers to.
    pub secrets: Vec<String>,
    /// The revision after which it was last applied. Clients are built again when it changes.
    pub generation: u64,
    /// The versions of spec and secrets that were last tried, and how that ended.
    pub checked: String,
    pub standing: Standing,
    pub message: String,
    pub next_sync_ms: u64,
    pub offers: Vec<Offer>,
    pub orphans: Vec<Orphan>,
}

/// Whether an account can be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "ProviderAccountPhase")]
pub enum Standing {
    /// Its credentials have not been accepted yet.
    #[default]
    Checking,
    /// It is in use.
    Ready,
    /// Its credentials were rejected.
    Rejected,
}

/// A machine that carries Palisade's mark and has no record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OrphanedMachine")]
pub struct Orphan {
    /// The provider's ID.
    pub id: String,
    /// Its name at the provider.
    pub name: String,
    /// Its monthly price, as text.
    pub price: String,
    /// Whether another cluster created it.
    pub foreign: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PoolRow {
    pub spec: PoolSpec,
    /// What autoscaling last did, and when.
    pub decision: String,
    pub decided_wall_ms: u64,
    /// What keeps it from growing now.
    pub blocked: String,
    /// Flavors that are not rented until a time, and why.
    pub paused: Vec<(String, u64, String)>,
    /// Machines that are underused, and since when.
    pub underused: Vec<(String, u64)>,
    /// Workloads that stayed pending beside an empty node, so that more nodes would not help.
    pub futile: Vec<String>,
}

/// How far a machine is on its way to being a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BootstrapStage")]
pub enum Stage {
    /// The machine is being created, claimed or ordered.
    Claiming,
    /// Its host key and product UUID are being read.
    Identifying,
    /// The agent is being installed.
    Installing,
    /// The agent has yet to join.
    Joining,
    /// It is a node.
    Joined,
    /// It did not become a node.
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Removal {
    /// Drain its node first, and keep the machine if that fails.
    Drain,
    Delete,
}

/// A server that the account already had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Adoption {
    /// The provider's ID.
    pub server_id: String,
    /// The fingerprint of its SSH host key. Empty if it does not become a node.
    pub host_key: String,
    /// When the provider was last asked about it.
    pub checked_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct MachineRow {
    pub name: String,
    pub tenant: String,
    pub pool: String,
    pub account: String,
    /// The idempotency key: a hash of the cluster's lineage, and a ULID.
    pub key: String,
    pub flavor: Flavor,
    /// The offer as it was when the record was created.
    pub offer: Offer,
    pub ssh_keys: Vec<String>,
    pub user_data_secret: Option<String>,
    pub autoscaled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Adoption>,
    pub created_wall_ms: u64,
    /// Counts changes of what is wanted. The result of a call that was planned before one is dropped.
    pub version: u64,
    pub power: Option<Power>,
    pub power_sent: bool,
    pub removal: Option<Removal>,
    /// The job that drains its node.
    pub drain: Option<String>,
    /// Autoscaling leaves it alone until then, because a drain did not finish.
    pub kept_until_ms: u64,

    /// The machine, as the provider last reported it.
    pub external: Option<Machine>,
    pub create_sent: bool,
    /// Until when a create that had no response may still take effect.
    pub create_open_until_ms: u64,
    /// The provider must be asked about it.
    pub needs_check: bool,
    pub missing_since_ms: Option<u64>,
    pub lost: bool,
    pub failed: bool,
    pub reason: String,
    pub message: String,
    /// When the current step began.
    pub since_ms: u64,
    pub failures: u32,
    pub retry_at_ms: u64,
    pub calls: u64,
    /// The adapter's journal.
    pub notes: BTreeMap<String, String>,
    pub reserved: Option<String>,

    pub stage: Option<Stage>,
    pub join_deadline_ms: u64,
    pub product_uuid: String,
    /// The ID of the last join token, how many there were, and whether it was delivered.
    pub token: Option<String>,
    pub installs: u32,
    pub install_started: bool,
    pub node: Option<NodeId>,
    pub joined_ms: u64,
}

impl MachineRow {
    pub(crate) fn id(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }

    /// How commands select it. Tenants can have machines of the same name.
    pub(crate) fn arguments(&self) -> String {
        match self.tenant.as_str() {
            "" => self.name.clone(),
            tenant => format!("{} --tenant {tenant}", self.name),
        }
    }

    pub(crate) fn work_key(&self) -> String {
        format!("machine/{}", self.id())
    }

    pub(crate) fn save(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.put(&MACHINES, &self.id(), self)?)
    }

    /// Saves a change of what is wanted.
    pub(crate) fn save_and_wake(&mut self, tx: &mut Tx) -> Result<()> {
        self.version += 1;
        self.begin_step(tx.view().clock().now_ms);
        tx.enqueue(KIND, &self.work_key())?;
        self.save(tx)
    }

    pub(crate) fn begin_step(&mut self, now_ms: u64) {
        (self.since_ms, self.failures, self.retry_at_ms) = (now_ms, 0, 0);
        self.set_condition("", "");
    }

    pub(crate) fn set_condition(&mut self, reason: &str, message: &str) {
        (self.reason, self.message) = (reason.to_owned(), message.to_owned());
    }

    pub(crate) fn publish(&self, tx: &mut Tx, kind: &str) {
        let data = json!({
            "name": self.name, "pool": self.pool, "offer": self.flavor.offer, "node": self.node,
            "reason": self.reason, "message": self.message,
        });
        tx.publish(kind, &self.tenant, format!("machine/{}", self.name), &data);
    }

    pub(crate) fn wake_pool(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.enqueue(KIND, &self.pool)?)
    }

    pub(crate) fn phase(&self) -> &'static str {
        match (self.removal, &self.external, self.stage) {
            (Some(Removal::Delete), ..) => "deleting",
            (Some(_), ..) => "draining",
            _ if self.lost => "lost",
            _ if self.failed => "failed",
            (_, None, _) if self.adoption.is_some() => "adopting",
            (_, None, _) => "creating",
            _ if self.power == Some(Power::On) => "starting",
            _ if self.power.is_some() => "stopping",
            (.., Some(Stage::Identifying)) => "identifying",
            (.., Some(Stage::Installing)) => "installing",
            (.., Some(Stage::Joining)) => "joining",
            (_, Some(machine), _) => match machine.state {
                State::Pending => "pending",
                State::Running => "running",
                State::Stopped => "stopped",
                State::Rescue => "rescue",
                State::Error => "error",
                State::Deleting | State::Deleted | State::Unknown => "unknown",
            },
        }
    }

    /// Whether it is stopped, or about to be.
    pub(crate) fn is_off(&self) -> bool {
        matches!(self.phase(), "stopping" | "stopped")
    }
}

/// The time for which a machine was rented.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Window {
    pub machine: String,
    pub tenant: String,
    pub pool: String,
    pub offer: Offer,
    pub start_wall_ms: u64,
    pub end_wall_ms: Option<u64>,
}

pub(crate) fn account(tx: &mut Tx, name: &str) -> Result<AccountRow> {
    let missing = || Error::not_found("provider account", name).hint("run `palisade provider ls`");
    tx.get(&ACCOUNTS, &name.to_owned())?.ok_or_else(missing)
}

pub(crate) fn no_pool(name: &str) -> Error {
    Error::not_found("provider pool", name).hint("run `palisade provider-pool ls`")
}

pub(crate) fn machines_of(tx: &mut Tx, pool: &str) -> Result<Vec<MachineRow>> {
    Ok(tx.by_index(&MACHINES, "pool", pool)?.into_iter().map(|(_, row)| row).collect())
}
