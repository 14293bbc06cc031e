//! The instances that are on a node or were on one lately. Their logs and usage are there, and these records say who may
//! read them.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, InstanceId, NodeId, ReconcileContext, Reconciler, Result, ShardBy, Sweep, WorkloadId,
    module::{Periodic, Run},
    node::InstanceResources,
    scope,
    tenants::rows_of,
};
use palisade_history_wire::logs::RETENTION_DAYS_MAX;
use palisade_state::{Index, Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{
    lookup::missing,
    records::{
        BY_NAME, BY_NODE, BY_WORKLOAD, EarlierVersions, INSTANCES, InstanceRow, Origins, WORKLOADS,
    },
};

/// The removed instances that are remembered for one workload.
const REMOVED_MAX: usize = 2000;
const FORGET_KIND: &str = "workloads.forget";
const BATCH_MAX: usize = 500;
const BY_SUBJECT: &str = "subject";

/// An instance on a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Known {
    /// Its id.
    pub id: InstanceId,
    /// Its name, which its replacement may have too.
    pub name: String,
    /// Its workload's name.
    pub workload: String,
    /// Its workload's id.
    pub workload_id: WorkloadId,
    /// Its tenant.
    pub tenant: String,
    /// Its app, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub app: String,
    /// The version of the spec that it ran last.
    pub version: u64,
    #[serde(default, skip_serializing_if = "EarlierVersions::is_empty")]
    earlier_versions: EarlierVersions,
    /// The deploys of its app that its versions come from, while the workload exists. It is not stored: [`find`] adds it.
    #[serde(skip)]
    origins: Arc<Origins>,
    /// Its node.
    pub node: NodeId,
    /// Its node's name.
    pub node_name: String,
    /// Its requests and limits.
    pub resources: InstanceResources,
    /// Unix milliseconds.
    pub created_at_ms: u64,
    /// Unix milliseconds at which it left its node, if it has.
    pub removed_at_ms: Option<u64>,
}

impl Known {
    /// The version that it ran at a time, in Unix milliseconds. It is 0 if that is forgotten.
    #[must_use]
    pub fn version_at(&self, at_ms: u64) -> u64 {
        self.earlier_versions.at(at_ms).unwrap_or(self.version)
    }

    /// The deploy of its app that one of its versions comes from.
    #[must_use]
    pub fn deploy_of(&self, version: u64) -> Option<u64> {
        self.origins.deploy_of(version)
    }

    fn of(row: &InstanceRow, app: &str) -> Option<Self> {
        let place = row.place.as_ref()?;
        Some(Self {
            id: row.id.clone(),
            name: row.name.clone(),
            workload: row.workload_name.clone(),
            workload_id: row.workload.clone(),
            tenant: row.tenant.clone(),
            app: app.to_owned(),
            version: row.version,
            earlier_versions: row.ops.earlier_versions.clone(),
            origins: Arc::default(),
            node: place.node.clone(),
            node_name: place.node_name.clone(),
            resources: place.limits.clone(),
            created_at_ms: row.created_at_ms,
            removed_at_ms: None,
        })
    }

    fn subjects(&self) -> Vec<String> {
        let app = (!self.app.is_empty()).then(|| format!("a/{}", self.app));
        let instance = [self.name.as_str(), self.id.as_str()].map(|key| format!("i/{key}"));
        let others = [format!("w/{}", self.workload), format!("n/{}", self.node)];
        instance.into_iter().chain(others).chain(app).collect()
    }
}

/// Removed instances by `<tenant>/<workload>/<time of the removal>/<id>`.
pub(crate) const REMOVED: Table<String, Known> =
    Table::new("workload_removed_instances", &[Index { name: BY_SUBJECT, keys: Known::subjects }]);

/// Which instances to find.
#[derive(Clone, Copy, Debug)]
pub enum Selector<'a> {
    /// Those of a workload, by its name or id. Earlier workloads of that name count too.
    Workload(&'a str),
    /// One by its id, or all that have had a name.
    Instance(&'a str),
    /// Those of an app's workloads.
    App(&'a str),
    /// Those of a node.
    Node(&'a NodeId),
}

/// The present and removed instances of a tenant or of any, oldest first. Those that wait for a node are left out.
///
/// # Errors
/// `NOT_FOUND` if nothing has or had the name; `CONFLICT` if it is used in several tenants.
pub fn find(view: &View, selector: Selector<'_>, tenant: Option<&String>) -> Result<Vec<Known>> {
    let is_visible = |of: &String| tenant.is_none_or(|tenant| tenant == of);
    let (mut tenants, mut rows) = (BTreeSet::new(), Vec::new());
    let of_index = |index, key: &str| -> Result<Vec<InstanceRow>> {
        Ok(INSTANCES.by_index(view, index, key)?.into_iter().map(|(_, row)| row.value).collect())
    };
    let mut workloads = Vec::new();
    let mut owner = None;

    let (what, name, subject) = match selector {
        Selector::Workload(name) => {
            let by_id = WorkloadId::parse(name).map(|id| WORKLOADS.get(view, &id.key()));
            let by_id = by_id.transpose()?.flatten();
            owner = by_id.as_ref().map(|row| row.value.spec.tenant.clone());
            let key = by_id.as_ref().map_or(name, |row| &row.value.spec.name);
            workloads = WORKLOADS.by_index(view, BY_NAME, key)?;
            ("workload", name, format!("w/{key}"))
        }
        Selector::App(name) => {
            workloads = WORKLOADS.all(view)?;
            workloads
                .retain(|(_, row)| row.value.spec.app.as_ref().is_some_and(|app| app.name == name));
            ("app", name, format!("a/{name}"))
        }
        Selector::Instance(name) => {
            rows = match InstanceId::parse(name) {
                Some(id) => Vec::from_iter(INSTANCES.get(view, &id.key())?.map(|row| row.value)),
                None => of_index(BY_NAME, name)?,
            };
            ("instance", name, format!("i/{name}"))
        }
        Selector::Node(node) => {
            rows = of_index(BY_NODE, node.as_str())?;
            ("node", node.as_str(), format!("n/{node}"))
        }
    };

    let is_wanted = |of: &String| is_visible(of) && owner.as_ref().is_none_or(|owner| owner == of);
    for (id, row) in workloads.iter().filter(|(_, row)| is_wanted(&row.value.spec.tenant)) {
        tenants.insert(row.value.spec.tenant.clone());
        rows.extend(of_index(BY_WORKLOAD, id)?);
    }
    rows.retain(|row| is_wanted(&row.tenant));
    tenants.extend(rows.iter().map(|row| row.tenant.clone()));

    let removed = REMOVED.by_index(view, BY_SUBJECT, &subject)?.into_iter();
    let mut found: Vec<Known> = removed.map(|(_, row)| row.value).collect();
    found.retain(|known| is_wanted(&known.tenant));
    if !matches!(selector, Selector::Node(_)) {
        // A name that is in use wins over one that another tenant once had.
        if tenants.is_empty() {
            tenants.extend(found.iter().map(|known| known.tenant.clone()));
        }
        let tenant = scope::only(what, name, &tenants)?.ok_or_else(|| missing(what, name))?;
        found.retain(|known| known.tenant == tenant);
    }

    for same in rows.chunk_by(|a, b| a.workload == b.workload) {
        let app = app_of(view, &same[0])?;
        found.extend(same.iter().filter_map(|row| Known::of(row, &app)));
    }
    found.sort_by_key(|known| (known.created_at_ms, known.removed_at_ms.unwrap_or(u64::MAX)));
    add_deploys(view, &mut found)?;
    Ok(found)
}

fn add_deploys(view: &View, instances: &mut [Known]) -> Result<()> {
    let mut origins = BTreeMap::new();
    for known in instances.iter_mut().filter(|known| !known.app.is_empty()) {
        let origins = match origins.entry(known.workload_id.clone()) {
            Entry::Occupied(read) => read.into_mut(),
            Entry::Vacant(new) => {
                let workload = WORKLOADS.get(view, &known.workload_id.key())?;
                new.insert(Arc::new(workload.map(|row| row.value.origins).unwrap_or_default()))
            }
        };
        known.origins = Arc::clone(origins);
    }
    Ok(())
}

/// Whether a workload of the cluster's own has had this name lately.
pub(crate) fn cluster_had(view: &View, workload: &str) -> bool {
    let prefix = format!("/{workload}/");
    let mut rows = view.rows(REMOVED.name(), prefix.as_bytes(), None);
    rows.next().is_some_and(|(key, _)| key.starts_with(prefix.as_bytes()))
}

fn app_of(view: &View, row: &InstanceRow) -> Result<String> {
    let app = WORKLOADS.get(view, &row.workload.key())?.and_then(|row| row.value.spec.app);
    Ok(app.map(|app| app.name).unwrap_or_default())
}

/// Remembers an instance that leaves its node.
pub(crate) fn saved(
    cx: &Context,
    tx: &mut Tx,
    before: &InstanceRow,
    after: Option<&InstanceRow>,
) -> Result<()> {
    if before.node().is_none() || before.node() == after.and_then(|after| after.node()) {
        return Ok(());
    }

    let Some(mut known) = Known::of(before, &app_of(tx.view(), before)?) else { return Ok(()) };
    let now_ms = cx.rt.wall_ms();
    known.removed_at_ms = Some(now_ms);
    let key = format!("{}/{}/{now_ms:013}/{}", known.tenant, known.workload, known.id);
    Ok(tx.put(&REMOVED, &key, &known)?)
}

/// Forgets the instances of a deleted tenant, so that a new tenant of its name cannot read their logs.
pub(crate) fn forget_tenant(tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let (keys, more) = rows_of(&tx.view().clone(), &REMOVED, |row| row.tenant == tenant)?;
    for key in &keys {
        tx.delete(&REMOVED, key)?;
    }
    Ok(more)
}

/// The keys of the records that are older than any log, or beyond a workload's limit.
fn surplus(view: &View, now_ms: u64) -> Result<Vec<String>> {
    let oldest = now_ms.saturating_sub(RETENTION_DAYS_MAX * 24 * 3600 * 1000);
    let all =
        REMOVED.behind(view, "").map(|row| row.map(|(key, row)| (key, row.value.removed_at_ms)));
    let all = all.collect::<Result<Vec<_>, _>>()?;

    let mut keys = Vec::new();
    for same in all.chunk_by(|a, b| a.0.split('/').take(2).eq(b.0.split('/').take(2))) {
        let old = same.partition_point(|(_, at_ms)| *at_ms < Some(oldest));
        let count = old.max(same.len().saturating_sub(REMOVED_MAX));
        keys.extend(same[..count].iter().map(|(key, _)| key.clone()));
    }
    Ok(keys)
}

/// Deletes the [`surplus`] every hour.
pub(crate) struct Forget;

impl Reconciler for Forget {
    fn name(&self) -> &'static str {
        FORGET_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn periodic(&self) -> Vec<Periodic> {
        vec![Periodic { key: "all".to_owned(), every: Duration::from_secs(3600) }]
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            for batch in surplus(&cx.view(), cx.context.rt.wall_ms())?.chunks(BATCH_MAX) {
                cx.commit(|tx| batch.iter().try_for_each(|key| Ok(tx.delete(&REMOVED, key)?)))
                    .await?;
            }
            Ok(Run::Done)
        })
    }
}
