//! The volumes module: backups, restores, moves and copies of the volumes that the workloads module keeps.
//!
//! Each is a job whose steps send commands to agents. No data passes through the cluster's state.
//! `docs/internals/volumes.md` describes the design.
//!
//! # Invariants
//! - `VOL-4` A volume has one writable copy. A moved one takes over only if nothing ran with the source from the start of
//!   the last pass until the swap, and nothing runs with the source afterwards.
//! - `VOL-8` A node gets a volume's files or a store's credentials only for a command of an unfinished job.

mod adopt;
pub mod api;
mod backup;
mod chooser;
mod claims;
mod copies;
mod coverage;
mod disks;
mod effects;
mod errand;
mod evacuate;
mod failover;
mod fill;
mod grants;
mod history;
mod lost;
mod methods;
mod moving;
mod observe;
mod proof;
mod rebuild;
mod refresh;
mod risks;
mod sizes;
pub mod snapshots;
mod stop;
mod stored;
mod stores;
mod switch;
mod undelete;
mod upkeep;
mod uploads;

use std::sync::Arc;

pub use disks::restored::{await_confirmation, await_report, volume_ids};
use futures::future::{BoxFuture, ready};
pub use lost::LostData;
use palisade_contract::{
    Catalog, CommandKind, Context, Finding, Method, Module, NodeId, Reconciler, Result, Sweep,
    cli::CliGroup,
    harms::{Harm, HarmCheck},
    node::Node,
    node_spec::NodeSpecPart,
    scope::Lookup,
    secrets::{SecretRef, SecretUsers},
    volumes::{Loss, NodeVolumes, PairReports, Switches, VolumeGrants, VolumeReports},
};
use palisade_instances::{
    disks::{DISKS, UNREPORTED},
    pairs::PAIRS,
    upkeep::VolumeJobs,
    volumes::{VOLUMES, VolumeRow},
};
use palisade_jobs::Jobs;
use palisade_state::{Declared, Tx, View};
pub use palisade_workloads::backup_setting;
pub use rebuild::mark_lost;
pub use risks::NodeData;
pub use stores::setting::{STATE_BACKUP_KIND, StateStore};

/// The module.
#[derive(Debug, Default)]
pub struct VolumesModule;

impl VolumeJobs for VolumesModule {
    fn start_move(&self, cx: &Context, tx: &mut Tx, volume: &VolumeRow, to: &NodeId) -> Result<()> {
        let request = match adopt::prepare(cx, tx, volume)? {
            Some(adoption) => adoption,
            None => failover::planned::switch_or_copy(cx, tx, volume, Some(to.as_str()))?,
        };
        request.submit(cx, tx, "").map(drop)
    }

    fn check_new(
        &self,
        cx: &Context,
        tx: &mut Tx,
        new: &VolumeRow,
        mounted: &[VolumeRow],
    ) -> Result<()> {
        disks::empty::check_new(cx, tx, new, mounted)
    }

    fn empty_notice(
        &self,
        cx: &Context,
        view: &View,
        volume: &VolumeRow,
    ) -> Result<Option<String>> {
        Ok(disks::empty::notice(cx, view, volume)?.map(|notice| notice.line()))
    }

    fn backed_up(&self, view: &View, tenant: &str) -> Result<Vec<String>> {
        let prefix = history::key((tenant, ""));
        let known = history::HISTORIES.with_prefix(view, prefix.as_bytes())?;
        Ok(known
            .iter()
            .filter_map(|(key, _)| key.strip_prefix(&prefix))
            .map(str::to_owned)
            .collect())
    }

    fn check_store(&self, view: &View, store: Option<&str>) -> Result<()> {
        stores::check(view, store)
    }
}

impl NodeVolumes for VolumesModule {
    fn names(&self, view: &View, node: &Node) -> Result<Vec<String>> {
        let mut names = Vec::new();
        let mut add = |tenant: &str, name: &str, note: &str| {
            if node.tenant.is_empty() || node.tenant == tenant {
                let of = if tenant.is_empty() { "" } else { " of tenant " };
                names.push(format!("{name}{of}{tenant}{note}"));
            }
        };

        for found in VOLUMES.page(view, &[], None) {
            let volume = found?.1.value;
            if volume.node_name == node.name && !failover::standby::is_redundant(view, &volume)? {
                add(&volume.tenant, &volume.name, "");
            }
        }
        for (_, row) in DISKS.with_prefix(view, format!("{}/", node.id).as_bytes())? {
            if row.value.is_deleted_original() {
                add(&row.value.tenant, &row.value.name, " (in the trash)");
            }
        }
        for (tenant, name) in palisade_workloads::volume_users::with_image_data(view, &node.id)? {
            add(&tenant, &name, " (its image's VOLUME, which it gives up if it starts elsewhere)");
        }

        names.sort();
        if UNREPORTED.get(view, &node.id.key())?.is_some() {
            names.push(
                "any volume that it has not reported since the cluster was restored".to_owned(),
            );
        }
        Ok(names)
    }

    fn switches(&self, cx: &Context, view: &View, node: &NodeId) -> Result<Switches> {
        failover::planned::destinations(cx, view, node)
    }

    fn app_of(
        &self,
        cx: &Context,
        view: &View,
        tenant: &str,
        volume: &str,
    ) -> Result<Option<String>> {
        let apps = cx.optional_service::<dyn snapshots::AppSnapshots>();
        apps.map_or(Ok(None), |apps| apps.app_of(view, tenant, volume))
    }

    fn unprotected_by(&self, cx: &Context, view: &View, loss: Loss<'_>) -> Result<Vec<Harm>> {
        let mut harms = failover::protection::ended_by(cx, view, loss)?;
        if let Loss::Node(node) = loss {
            harms.extend(snapshots::losses::of_node(cx, view, node)?);
        }
        Ok(harms)
    }

    fn announce_moves(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        only: Option<&str>,
    ) -> Result<()> {
        let mut sources = evacuate::to_copy(view, node.as_str())?;
        sources.retain(|volume| only.is_none_or(|id| volume.id == id));
        snapshots::losses::announce_move(cx, view, &sources, moving::KEEP_MS)
    }
}

impl Module for VolumesModule {
    fn name(&self) -> &'static str {
        "volumes"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "commands", "jobs", "uploads", "workloads"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![
            stores::STORES.declared(),
            backup_setting::SETTING.declared(),
            history::HISTORIES.declared(),
            sizes::SURVEYS.declared(),
            disks::empty::FOUND_BACKUPS.declared(),
            PAIRS.declared(),
            palisade_contract::rebuild::REBUILDS.declared(),
            uploads::UPLOAD_BACKUPS.declared(),
        ]
    }

    fn scopes_with(
        &self,
        _: &Context,
        view: &View,
        lookup: Lookup<'_>,
    ) -> Result<Option<std::collections::BTreeSet<String>>> {
        history::scopes_with(view, lookup)
    }

    fn harms(&self) -> Vec<HarmCheck> {
        vec![failover::by_hand::harm_check(), failover::protection::harm_check()]
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
            .into_iter()
            .chain(stores::methods::all())
            .chain(stores::setting::methods())
            .chain(uploads::methods::all())
            .chain(rebuild::methods())
            .collect()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![stores::cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(upkeep::Upkeep),
            Arc::new(sizes::Sizes),
            Arc::new(uploads::schedule::Schedule),
            Arc::new(disks::restored::Nodes),
            Arc::new(failover::reconcile::Pairs),
        ]
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        vec![errand::command_kind(), sizes::command_kind()]
    }

    fn catalog(&self) -> Catalog {
        let actions = methods::ACTIONS
            .into_iter()
            .chain(stores::methods::ACTIONS)
            .chain([stores::setting::WRITE])
            .collect();
        Catalog { actions, resource_types: vec!["volume-store"] }
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let mut part = disks::labels::node_spec(view, &node.id)?;
        failover::section::add(view, &node.id, &mut part)?;
        Ok(part)
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        Ok([
            disks::findings::all(cx, view)?,
            observe::findings(view)?,
            Vec::from_iter(rebuild::finding(view)?),
            Vec::from_iter(risks::finding(cx, view)?),
            stores::checks::findings(cx, view)?,
            uploads::findings::all(cx, view)?,
            Vec::from_iter(stores::setting::finding(view)?),
            Vec::from_iter(stores::setting::stop_finding(view)?),
        ]
        .concat())
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(cx.service::<Jobs>().and_then(|jobs| {
            backup::register(&jobs);
            fill::register(&jobs);
            moving::register(&jobs);
            switch::register(&jobs);
            refresh::register(&jobs);
            jobs.register(rebuild::job::KIND, rebuild::job::step);
            jobs.register(snapshots::deletion::DELETE, snapshots::deletion::step);
            jobs.register(snapshots::state::AWAIT, snapshots::state::step);
            jobs.register("volume.evacuate", evacuate::step);
            jobs.register("volume.handOver", evacuate::hand_over);
            jobs.register(failover::by_hand::TAKE_OVER, failover::by_hand::step);
            failover::planned::register(&jobs);
            jobs.register(undelete::UNDELETE, undelete::step);
            stores::jobs::register(&jobs);
            uploads::register(&jobs);
            observe::register(cx);
            failover::observe::register(cx);
            cx.provide::<dyn PairReports>(Arc::new(failover::reports::Reports(
                cx.ports.nodes.clone(),
            )))?;
            cx.provide::<dyn VolumeReports>(Arc::new(disks::reports::Reports))?;
            cx.provide::<dyn VolumeGrants>(Arc::new(grants::Grants))?;
            cx.provide::<dyn NodeVolumes>(Arc::new(Self))?;
            cx.provide::<dyn VolumeJobs>(Arc::new(Self))
        })))
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        if let Some(store) = stores::of_secret(&secret.secret).filter(|_| tenant.is_empty())
            && tx.get(&stores::STORES, &store.to_owned())?.is_some()
        {
            users.by.insert(format!("volume-store/{store}"));
        }
        Ok(users)
    }

    fn tenant_deleted(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        uploads::close(tx, tenant)?;
        history::close(tx, tenant)
    }
}
