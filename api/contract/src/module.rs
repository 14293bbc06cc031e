//! The module: the unit of extension, ours and other people's alike.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::{BoxFuture, ready};
use palisade_state::{Declared, Role, Tx, View, past::Kept};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::command::CommandKind;
use crate::{
    cli::CliGroup,
    context::{Context, ReconcileContext},
    error::Result,
    extension::Extension,
    id::NodeId,
    method::Method,
    node::{Node, NodeStatus},
    node_spec::NodeSpecPart,
    registry::Registry,
    removal::{Loss, Removable},
    secrets::{SecretRef, SecretUsers},
};

/// What a module is. Everything but its name has a default.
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

    /// Those of its tables that methods read as they were.
    fn kept(&self) -> Vec<Kept> {
        vec![]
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

    /// Who looks at what agents report.
    fn status_handlers(&self) -> Vec<StatusHandler> {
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

    /// What an operator could mend, read only.
    ///
    /// # Errors
    /// The check itself failed; becomes one error finding `module.<name>`.
    fn self_check(&self, _cx: &Context, _view: &View) -> Result<Vec<Finding>> {
        Ok(vec![])
    }

    /// Runs before the process serves, in every role; idempotent. Ports are filled here.
    ///
    /// It runs before there is a quorum and before migrations, so that a replica can start alone: it must not commit or rely on
    /// its tables. What is written once is a migration, what is to stay so a periodic reconciler.
    fn start<'a>(&'a self, _cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    /// Releases what `start` took.
    fn stop(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    /// The tenants that its records name, so that those of before there were any are known.
    ///
    /// # Errors
    /// A record cannot be read.
    fn tenants_in_use(&self, _view: &View) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    /// Who uses a secret of a tenant, so that it is not removed, and so that nodes are told of its next version. It is read through the
    /// transaction: whoever begins to use the secret meanwhile, and whoever removes it, are not both right.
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

    /// Removes at most [`crate::tenants::SWEEP_MAX`] rows of each kind of a tenant that is being deleted, in which nothing
    /// is made any more. It is asked until it and all others are done; what it commits is safe to be asked for again.
    ///
    /// # Errors
    /// A record cannot be read; the sweep asks again, and `palisade doctor` says so.
    fn tenant_deleted(&self, _cx: &Context, _tx: &mut Tx, _tenant: &str) -> Result<Sweep> {
        Ok(Sweep::Done)
    }
}

/// What a sweep left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sweep {
    /// Nothing.
    Done,
    /// Something.
    Again,
}

impl Sweep {
    /// What both left.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        if self == Self::Done { other } else { self }
    }
}

type MigrationFn = dyn Fn(&mut Tx) -> Result<()> + Send + Sync;

/// One step of a module's tables.
#[derive(Clone)]
pub struct Migration {
    /// `<owner>/<nnnn>_<slug>`.
    pub name: &'static str,
    /// What it does. Commits with its row in the ledger, or not at all.
    pub run: Arc<MigrationFn>,
}

/// A verb of the command line that calls one of the module's methods: `palisade <noun> <verb>`. The parameters of the
/// method's path are its arguments, the other fields of the input its flags, and the method's summary its help.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliVerb {
    /// What it is about, in the singular; of one module, and none of `palisade`'s own: `^[a-z][a-z0-9-]{0,63}$`.
    pub noun: &'static str,
    /// Such as `ls` or `show`; of the same form.
    pub verb: &'static str,
    /// `group.name` of a method of this module that is no stream.
    pub method: &'static str,
    /// The table of what is answered: each column's header and the JSON Pointer (RFC 6901) of its cells. With none, a
    /// list shows names and a single record all of its fields.
    pub columns: &'static [(&'static str, &'static str)],
}

/// By what a reconciler's keys are spread over the workers.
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

/// A key that comes back by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Periodic {
    /// The key.
    pub key: String,
    /// How long after each run; at least 1 s.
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

/// A level-triggered worker: looks at the state for a key and converges it. Safe to run twice.
pub trait Reconciler: Send + Sync {
    /// Its name, and the kind of its work: `^[a-z][a-z0-9._-]{0,63}$`.
    fn name(&self) -> &'static str;

    /// By what its keys are spread.
    fn shard_by(&self) -> ShardBy;

    /// Which workers run it.
    fn role(&self) -> Role {
        Role::Controllers
    }

    /// Keys that come back by themselves.
    fn periodic(&self) -> Vec<Periodic> {
        vec![]
    }

    /// All keys, for the resync that heals a missed wake-up.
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

/// Looks at a node's status report, in the transaction that takes it in. Writes only what changed:
/// a report that says nothing new must leave the transaction empty.
#[derive(Clone)]
pub struct StatusHandler {
    /// Its name.
    pub name: &'static str,
    /// What it does.
    pub handle: Arc<StatusFn>,
}

/// What authorization knows of a module.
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

/// A problem or notice reported by `palisade doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// The name of the check, such as `nodes.lost`.
    pub check: String,
    /// The severity.
    pub severity: Severity,
    /// What the check found.
    pub message: String,
    /// How to fix it.
    pub fix: String,
    /// Number of affected resources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}
