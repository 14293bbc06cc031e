//! Runs each tenant's processes as an unprivileged user of its own.
//!
//! # Invariants
//! - `TEN-10` A user id belongs to one tenant for good: ids come from a counter that is read and raised in the transaction
//!   that assigns one. A restore sets the counter back, so each epoch first skips a block of ids.
//! - `TEN-11` No instance of a tenant is started with the user or group id of another tenant in its spec.

use futures::future::BoxFuture;
use palisade_contract::{
    Check, Code, Error, MethodContext, ReconcileContext, Reconciler, Result, ShardBy, module::Run,
    node_spec::invalidate,
};
use palisade_state::{Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    methods::{living, write},
    responses::TenantRecord,
};

/// Above the ranges that systemd, `useradd` and SSSD assign by default, and below 2^31.
const UIDS: std::ops::Range<u32> = 2_100_000_000..2_147_000_000;

const REFRESH_KIND: &str = "tenancy.isolation";
const NODES_PER_COMMIT: usize = 200;

/// The service that modules which start processes for tenants look up.
pub trait TenantUsers: Send + Sync {
    /// The `user` that every instance of the tenant must have in its node's spec. `None`: the tenant is not isolated.
    ///
    /// # Errors
    /// A record cannot be read.
    fn user(&self, view: &View, tenant: &str) -> Result<Option<String>>;
}

/// Whether a tenant's processes are isolated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TenantIsolation")]
pub struct Isolation {
    /// Whether the tenant's processes run as its own unprivileged user, with `no_new_privs`.
    pub enabled: bool,
    /// The user and group ID of that user. Absent until isolation is first enabled.
    pub uid: Option<u32>,
}

/// The cluster's settings.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Settings {
    /// Whether new tenants are isolated. Absent in an older cluster until an admin chooses.
    isolate_new: Option<bool>,
    uids_assigned: u32,
    /// The epoch in which the last id was assigned, unless that was the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<u64>,
}

/// By tenant. A tenant without a row is not isolated, and nobody has chosen that.
pub(crate) const ISOLATION: Table<String, Isolation> = Table::new("tenant_isolation", &[]);

/// One row, under [`SETTINGS_KEY`].
pub(crate) const SETTINGS: Table<String, Settings> = Table::new("tenancy_settings", &[]);
const SETTINGS_KEY: &str = "cluster";

pub(crate) fn of(view: &View, tenant: &str) -> Result<Option<Isolation>> {
    Ok(ISOLATION.get(view, &tenant.to_owned())?.map(|row| row.value))
}

/// Whether new tenants are isolated; `None` if nobody has chosen.
pub(crate) fn default_of(view: &View) -> Result<Option<bool>> {
    Ok(SETTINGS.get(view, &SETTINGS_KEY.to_owned())?.and_then(|row| row.value.isolate_new))
}

fn settings(tx: &mut Tx) -> Result<Settings> {
    Ok(tx.get(&SETTINGS, &SETTINGS_KEY.to_owned())?.unwrap_or_default())
}

pub(crate) fn store_default(tx: &mut Tx, enabled: bool) -> Result<()> {
    let settings = Settings { isolate_new: Some(enabled), ..settings(tx)? };
    Ok(tx.put(&SETTINGS, &SETTINGS_KEY.to_owned(), &settings)?)
}

/// Gives a new tenant the cluster's default.
pub(crate) fn begin(tx: &mut Tx, tenant: &str) -> Result<Isolation> {
    match settings(tx)?.isolate_new {
        Some(enabled) => store(tx, tenant, enabled),
        None => Ok(Isolation::default()),
    }
}

fn store(tx: &mut Tx, tenant: &str, enabled: bool) -> Result<Isolation> {
    let key = tenant.to_owned();
    let uid = match tx.get(&ISOLATION, &key)?.and_then(|row| row.uid) {
        None if enabled => Some(next_uid(tx)?),
        uid => uid,
    };
    let isolation = Isolation { enabled, uid };
    tx.put(&ISOLATION, &key, &isolation)?;
    Ok(isolation)
}

/// `TEN-10`
fn next_uid(tx: &mut Tx) -> Result<u32> {
    let mut settings = settings(tx)?;
    let epoch = tx.view().formation().map(|formation| formation.epoch).filter(|epoch| *epoch > 0);
    if std::mem::replace(&mut settings.epoch, epoch) != epoch {
        // Nodes may have files of tenants that were created after the backup. The block's size depends on the epoch,
        // because one backup can be restored twice.
        let spread = u32::try_from(epoch.unwrap_or(0) % 997).unwrap_or(0);
        settings.uids_assigned += 10_000 + spread * 200;
    }
    let uid = UIDS.start.saturating_add(settings.uids_assigned);
    if !UIDS.contains(&uid) {
        return Err(Error::new(Code::InvalidState, "all user IDs for tenants have been assigned"));
    }
    settings.uids_assigned += 1;
    tx.put(&SETTINGS, &SETTINGS_KEY.to_owned(), &settings)?;
    Ok(uid)
}

/// Provides [`TenantUsers`].
pub(crate) struct Users;

impl TenantUsers for Users {
    fn user(&self, view: &View, tenant: &str) -> Result<Option<String>> {
        let uid = of(view, tenant)?.filter(|row| row.enabled).and_then(|row| row.uid);
        // No passwd entry can have a colon in its name, so an agent that does not know this form starts nothing.
        Ok(uid.map(|uid| format!("isolated:{uid}")))
    }
}

/// Whether `user`, such as `UID`, `UID:GID` or `isolated:UID`, has an id that is reserved for tenants other than this one.
/// Ids that are not assigned yet count too.
///
/// # Errors
/// A record cannot be read.
pub fn names_other_tenant(view: &View, tenant: &str, user: &str) -> Result<bool> {
    let own = of(view, tenant)?.and_then(|row| row.uid);
    // Container runtimes accept a sign and leading zeros, and some cut a number to 32 bits.
    let id = |part: &str| u32::try_from(part.trim().parse::<i128>().ok()?.rem_euclid(1 << 32)).ok();
    Ok(user.split(':').filter_map(id).any(|id| UIDS.contains(&id) && Some(id) != own))
}

/// Input of `tenants.setIsolation`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct SetIsolation {
    /// The name.
    pub tenant: String,
    /// Whether the tenant's processes run as its own unprivileged user. If not, they can run as any
    /// user, including root.
    pub enabled: bool,
}

impl Check for SetIsolation {}

/// Input and output of `tenants.setDefaultIsolation`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct DefaultIsolation {
    /// Whether tenants that are created from now on are isolated.
    pub enabled: bool,
}

impl Check for DefaultIsolation {}

pub(crate) fn set(cx: &MethodContext, tx: &mut Tx, input: SetIsolation) -> Result<TenantRecord> {
    let row = living(cx, tx, &input.tenant)?.value;
    let isolation = store(tx, &row.name, input.enabled)?;
    tx.enqueue(REFRESH_KIND, &row.name)?;
    Ok(TenantRecord { isolation, ..write(cx, tx, &row, "tenant.updated")? })
}

pub(crate) fn set_default(
    _: &MethodContext,
    tx: &mut Tx,
    input: DefaultIsolation,
) -> Result<DefaultIsolation> {
    store_default(tx, input.enabled)?;
    Ok(input)
}

/// Rebuilds the nodes' specs after a tenant's isolation has changed, so that the next start of an instance uses the new user.
pub(crate) struct Refresh;

impl Reconciler for Refresh {
    fn name(&self) -> &'static str {
        REFRESH_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let nodes = cx.context.ports.nodes.get()?.list(&cx.view())?;
            for batch in nodes.chunks(NODES_PER_COMMIT) {
                cx.commit(|tx| batch.iter().try_for_each(|node| invalidate(tx, &node.id))).await?;
            }
            Ok(Run::Done)
        })
    }
}
