//! Modules: the unit of extension, for built-in features and plugins alike.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::{BoxFuture, ready};
use palisade_state::{Declared, Role, Tx, View, past::Kept};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::command::CommandKind;
use crate::{
    Open,
    cli::CliGroup,
    context::{Context, ReconcileContext},
    error::Result,
    extension::Extension,
    harms::HarmCheck,
    id::NodeId,
    method::Method,
    node::{Node, NodeStatus},
    node_spec::NodeSpecPart,
    registry::Registry,
    removal::{Loss, Removable},
    scope::Lookup,
    secrets::{SecretRef, SecretUsers},
};

/// A module. Every method but `name` has a default.
pub trait Module: Send + Sync {
    /// Its name, unique and well formed: `^[a-z][a-z0-9-]{0,63}$`.
    fn name(&self) -> &'static str;

    /// Its id when it is a plugin, unique: `^[a-z][a-z0-9-]{0,63}$`. Its routes are under
    /// `/plugins/<id>`, its actions `compute:<id>:…`, its tables `plg_<id>_…`.
    fn plugin(&self) -> Option<&'static str> {
        None
    }

    /// Modules that must be registered too.
    fn requires(&self) -> &[&'static str] {
        &[]
    }

    /// The tables that it writes, all of them: `^[a-z][a-z0-9_-]{0,95}$`, a plugin's
    /// `plg_<id>_…`. A transaction that writes another one is refused.
    fn tables(&self) -> Vec<Declared> {
        vec![]
    }

    /// The tables that support point-in-time reads.
    fn kept(&self) -> Vec<Kept> {
        vec![]
    }

    /// The tables whose rows contain specs that may still run. An upload is kept while such a row contains its digest.
    fn spec_tables(&self) -> Vec<Declared> {
        vec![]
    }

    /// Whether a row of one of those tables is only kept for a rollback or as history. A node that needs space may delete
    /// an upload that only such rows name.
    ///
    /// # Errors
    /// A record cannot be read.
    fn is_past_spec(&self, _view: &View, _table: &str, _key: &str) -> Result<bool> {
        Ok(false)
    }

    /// Steps that bring its tables up to date, in order.
    fn migrations(&self) -> Vec<Migration> {
        vec![]
    }

    /// What it adds by kind (drivers, attestors, sinks …).
    fn extensions(&self) -> Vec<Extension> {
        vec![]
    }

    /// Its typed API.
    fn methods(&self) -> Vec<Method> {
        vec![]
    }

    /// Its level-triggered workers.
    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![]
    }

    /// The commands that it sends to agents.
    fn command_kinds(&self) -> Vec<CommandKind> {
        vec![]
    }

    /// Its part of a node's desired state.
    ///
    /// # Errors
    /// A record cannot be read.
    fn node_spec(&self, _cx: &Context, _view: &View, _node: &Node) -> Result<NodeSpecPart> {
        Ok(NodeSpecPart::default())
    }

    /// Its handlers for agents' status reports.
    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![]
    }

    /// Its checks for harmful changes. Each runs when rows of its table have changed, whichever method, job or
    /// reconciler changed them. See [`crate::harms`].
    fn harms(&self) -> Vec<HarmCheck> {
        vec![]
    }

    /// Its actions and resource types, for authorization.
    fn catalog(&self) -> Catalog {
        Catalog::default()
    }

    /// Provisioning profiles that it ships, in the format of a profile file.
    fn profiles(&self) -> Vec<serde_json::Value> {
        vec![]
    }

    /// Its commands in short form, with arguments and help derived from its methods. See also [`Module::cli_groups`].
    fn cli(&self) -> Vec<CliVerb> {
        vec![]
    }

    /// Its commands in full form, with aliases, formatted columns, chosen flags and waiting. A module that implements
    /// this does not need [`Module::cli`].
    fn cli_groups(&self) -> Vec<CliGroup> {
        CliGroup::of_verbs(self.cli())
    }

    /// Called once when all modules are registered, before any starts, for a module that needs to know the others.
    fn on_registered(&self, _registry: &Registry) {}

    /// Finds problems that an operator can fix. It must only read.
    ///
    /// # Errors
    /// The check itself failed; becomes one error finding `module.<name>`.
    fn self_check(&self, _cx: &Context, _view: &View) -> Result<Vec<Finding>> {
        Ok(vec![])
    }

    /// Runs before the process serves, in every role. It must be idempotent. Fill ports here.
    ///
    /// It runs before there is a quorum and before migrations, so that a replica can start alone. So it must not commit
    /// or rely on its tables. Use a migration for one-time writes, and a periodic reconciler for state that must be
    /// maintained.
    fn start<'a>(&'a self, _cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    /// Releases the resources that `start` acquired.
    fn stop(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    /// The tenant of its resource of this kind with this id, or with a name that is unique in the cluster. A call for that
    /// resource then needs no tenant. See [`crate::scope`].
    ///
    /// # Errors
    /// A record cannot be read.
    fn owner(&self, _cx: &Context, _view: &View, _kind: &str, _id: &str) -> Result<Option<String>> {
        Ok(None)
    }

    /// The tenants whose resource a bare name could mean in a call; the empty one is the cluster. If every module returns
    /// `None`, the name is not searched for, and means the cluster's. See [`crate::scope`].
    ///
    /// # Errors
    /// A record cannot be read.
    fn scopes_with(
        &self,
        _cx: &Context,
        _view: &View,
        _lookup: Lookup<'_>,
    ) -> Result<Option<BTreeSet<String>>> {
        Ok(None)
    }

    /// The tenants that its records refer to, so that tenants that predate the tenant records can be discovered.
    ///
    /// # Errors
    /// A record cannot be read.
    fn tenants_in_use(&self, _view: &View) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    /// The users of a tenant's secret, so that it is not removed while in use and nodes receive its next version. It
    /// reads through the transaction, so a removal conflicts with a concurrent new use.
    ///
    /// # Errors
    /// A record cannot be read.
    fn secret_users(
        &self,
        _tx: &mut Tx,
        _tenant: &str,
        _secret: &SecretRef,
    ) -> Result<SecretUsers> {
        Ok(SecretUsers::default())
    }

    /// A resource, such as `provider/hetzner`, with which Palisade itself uses a secret as a credential. That
    /// [restricts the secret](crate::secrets::credential_of). A secret that the module owns needs no mention.
    ///
    /// # Errors
    /// A record cannot be read.
    fn credential_of(
        &self,
        _view: &View,
        _tenant: &str,
        _secret: &SecretRef,
    ) -> Result<Option<String>> {
        Ok(None)
    }

    /// The work to enqueue after a secret was set, as the names of reconcilers and their keys.
    ///
    /// # Errors
    /// A record cannot be read.
    fn secret_work(
        &self,
        _view: &View,
        _tenant: &str,
        _secret: &SecretRef,
    ) -> Result<Vec<(&'static str, String)>> {
        Ok(Vec::new())
    }

    /// Its unfinished work that will need a resource, each named by [`Removable::dependent`]. A resource with dependents
    /// is removed only by force. Unlike [`Module::secret_users`] this is called only for a removal, so it may scan.
    ///
    /// # Errors
    /// A record cannot be read.
    fn dependents(
        &self,
        _cx: &Context,
        _tx: &mut Tx,
        _of: Removable<'_>,
    ) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    /// The data, work and machines that [`Module::tenant_deleted`] would delete, cancel or power off. A tenant with any is
    /// deleted only by force. Credentials and history do not count.
    ///
    /// # Errors
    /// A record cannot be read.
    fn tenant_losses(&self, _cx: &Context, _tx: &mut Tx, _tenant: &str) -> Result<Vec<Loss>> {
        Ok(vec![])
    }

    /// Removes at most [`crate::tenants::SWEEP_MAX`] rows of each kind for a tenant that is being deleted, in which
    /// nothing new can be created. It is called until all modules are done, so it must be idempotent.
    ///
    /// # Errors
    /// A record cannot be read. The sweep retries, and `palisade doctor` reports it.
    fn tenant_deleted(&self, _cx: &Context, _tx: &mut Tx, _tenant: &str) -> Result<Sweep> {
        Ok(Sweep::Done)
    }
}

/// Whether a sweep has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sweep {
    /// Nothing is left.
    Done,
    /// More rows remain.
    Again,
}

impl Sweep {
    /// Combines two results. It is done only if both are.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        if self == Self::Done { other } else { self }
    }
}

type MigrationFn = dyn Fn(&mut Tx) -> Result<()> + Send + Sync;

/// One migration of a module's tables.
#[derive(Clone)]
pub struct Migration {
    /// `<owner>/<nnnn>_<slug>`.
    pub name: &'static str,
    /// The migration's code. It commits atomically with its row in the ledger.
    pub run: Arc<MigrationFn>,
}

/// A subcommand that calls one of the module's methods: `palisade <noun> <verb>`. The parameters of the method's path
/// become arguments, the other input fields become flags, and the method's summary becomes the help.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliVerb {
    /// The command's name, in the singular: `^[a-z][a-z0-9-]{0,63}$`. It must not be used by another module or by
    /// `palisade` itself.
    pub noun: &'static str,
    /// The subcommand's name, such as `ls` or `show`, with the same syntax.
    pub verb: &'static str,
    /// The `group.name` of a method of this module that is not a stream.
    pub method: &'static str,
    /// The output table: each column's header and the JSON Pointer (RFC 6901) of its cells. Without columns, a list
    /// shows names and a single record shows all of its fields.
    pub columns: &'static [(&'static str, &'static str)],
}

/// How a reconciler's keys are sharded across workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardBy {
    /// Keys are node ids.
    Node,
    /// Keys are pool names.
    Pool,
    /// Keys are its own, as [`Reconciler::keys`] lists them.
    Key,
    /// One worker at a time runs all keys, under `singleton:<name>`.
    None,
}

/// A key that runs periodically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Periodic {
    /// The key.
    pub key: String,
    /// The delay after each run. At least 1 s.
    pub every: Duration,
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Run {
    /// Converged.
    Done,
    /// To be run again soon (`SYNC_AGAIN`).
    Again,
    /// To be run again after this long, although nothing is wrong.
    After(Duration),
}

/// A level-triggered worker: it reads the state for a key and converges it. It must be idempotent.
pub trait Reconciler: Send + Sync {
    /// Its name, and the kind of its work: `^[a-z][a-z0-9._-]{0,63}$`.
    fn name(&self) -> &'static str;

    /// How its keys are sharded.
    fn shard_by(&self) -> ShardBy;

    /// Which workers run it.
    fn role(&self) -> Role {
        Role::Controllers
    }

    /// Whether it acts on something outside the cluster, such as a provider, a store or a webhook, or starts scheduled
    /// work that may. It then waits while the cluster is [passive](crate::rebuild).
    fn acts_outside(&self) -> bool {
        false
    }

    /// Its periodic keys.
    fn periodic(&self) -> Vec<Periodic> {
        vec![]
    }

    /// All keys, for the resync that recovers from a missed wake-up.
    ///
    /// # Errors
    /// A record cannot be read.
    fn keys(&self, _view: &View) -> Result<Vec<String>> {
        Ok(vec![])
    }

    /// Whether a run of this key would change nothing. A resync skips such a key, which saves its log entries.
    ///
    /// # Errors
    /// A record cannot be read.
    fn is_settled(&self, _cx: &Context, _view: &View, _key: &str) -> Result<bool> {
        Ok(false)
    }

    /// Converges one key.
    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>>;
}

type StatusFn = dyn Fn(&Context, &mut Tx, &NodeId, &NodeStatus) -> Result<()> + Send + Sync;

/// Handles a node's status report, in the transaction that stores it. It must write only what changed: a report with
/// nothing new must leave the transaction empty.
#[derive(Clone)]
pub struct StatusHandler {
    /// Its name.
    pub name: &'static str,
    /// The handler's code.
    pub handle: Arc<StatusFn>,
}

/// A module's actions and resource types, for authorization.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// `compute:<area>:<verb>`.
    pub actions: Vec<&'static str>,
    /// Resource types.
    pub resource_types: Vec<&'static str>,
}

/// The severity of a finding.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A problem that makes the report fail.
    Error,
    /// A problem that needs attention.
    Warning,
    /// For information only.
    Info,
}

/// Plugins set this field, so it is no [`Open`]. A severity of a later release counts as the worst, so that no report
/// passes because of it.
fn read_severity<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Severity, D::Error> {
    Ok(Open::<Severity>::deserialize(from)?.known().unwrap_or(Severity::Error))
}

/// A problem or notice reported by `palisade doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// The name of the check, such as `nodes.lost`.
    pub check: String,
    /// The severity.
    #[serde(deserialize_with = "read_severity")]
    pub severity: Severity,
    /// What the check found.
    pub message: String,
    /// How to fix it.
    pub fix: String,
    /// Number of affected resources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}
