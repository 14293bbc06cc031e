//! The commands that bring back the data of nodes that are gone.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, NodeId, Result, risks::full_name};
use palisade_instances::{
    pairs::{self, StandbyState},
    volumes::{VOLUMES, VolumeRow},
};
use palisade_state::View;

use crate::{claims::tenant_flag, disks::findings::node_name, snapshots::AppSnapshots};

/// The volumes on some nodes that are down, and on all nodes that were removed.
#[derive(Default)]
pub struct LostData {
    names: Vec<String>,
    promotions: BTreeSet<String>,
    /// The names of those without a backup, by tenant.
    without_backup: BTreeMap<String, Vec<String>>,
    /// Each with the ids of its volumes.
    restores: Vec<(Vec<String>, String)>,
    /// The ids of the volumes of clones, by the step that fills them again.
    refreshes: BTreeMap<String, Vec<String>>,
}

/// The volumes with backups of one app, or of a tenant's workloads outside apps.
#[derive(Default)]
struct Unit {
    lost: Vec<VolumeRow>,
    /// The names of those whose newest data still exists, and which a restore of the app would replace.
    surviving: Vec<String>,
}

impl LostData {
    /// Finds them.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn read(cx: &Context, view: &View, down: &BTreeSet<NodeId>) -> Result<Self> {
        let apps = cx.optional_service::<dyn AppSnapshots>();
        let mut found = Self::default();
        let mut units: BTreeMap<(String, Option<String>), Unit> = BTreeMap::new();
        for volume in VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value) {
            let is_present = volume.used && volume.deletion.is_none() && !volume.is_aside();
            let Some(node) = volume.node.as_ref().filter(|_| is_present) else { continue };
            let is_gone = down.contains(node) || node_name(cx, view, node.as_str())?.is_none();
            let is_lost = is_gone && !found.has_standby(cx, view, &volume, down)?;
            if is_lost {
                found.names.push(full_name(&volume.tenant, &volume.name));
            }

            if volume.upkeep.last_backup.is_none()
                || palisade_state::planted::named("advice-ignores-backups")
            {
                if is_lost {
                    found.add_without_backup(cx, view, volume)?;
                }
                continue;
            }
            let app = apps.as_ref().map(|apps| apps.app_of(view, &volume.tenant, &volume.name));
            let unit =
                units.entry((volume.tenant.clone(), app.transpose()?.flatten())).or_default();
            if is_lost {
                unit.lost.push(volume);
            } else {
                unit.surviving.push(volume.name);
            }
        }

        found.names.sort();
        for ((tenant, app), unit) in units.into_iter().filter(|(_, unit)| !unit.lost.is_empty()) {
            let step = restore_step(&tenant, app.as_deref(), &unit);
            found.restores.push((unit.lost.into_iter().map(|volume| volume.id).collect(), step));
        }
        Ok(found)
    }

    fn add_without_backup(&mut self, cx: &Context, view: &View, volume: VolumeRow) -> Result<()> {
        let apps = cx.optional_service::<dyn AppSnapshots>();
        let refresh = apps.map(|apps| apps.refresh_of(view, &volume.tenant, &volume.name));
        match refresh.transpose()?.flatten() {
            Some(command) => {
                self.refreshes.entry(format!("run `{command}`")).or_default().push(volume.id);
            }
            None => self.without_backup.entry(volume.tenant).or_default().push(volume.name),
        }
        Ok(())
    }

    /// Whether a standby has the volume's data. It notes the step if a user must promote that.
    fn has_standby(
        &mut self,
        cx: &Context,
        view: &View,
        volume: &VolumeRow,
        down: &BTreeSet<NodeId>,
    ) -> Result<bool> {
        let Some(pair) = pairs::of(view, &volume.id)? else { return Ok(false) };
        if pair.standby.as_ref().is_none_or(|standby| down.contains(&standby.node)) {
            return Ok(false);
        }
        let status = pair.readiness(cx, view)?;
        if status.state == StandbyState::AwaitsUser {
            self.promotions.insert(format!("Let the standby take over: {}.", status.advice));
        }
        Ok(true)
    }

    /// The volumes that no other node has, by their full names.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// The steps that promote standbys. They need no other server.
    pub fn promotions(&self) -> impl Iterator<Item = String> {
        self.promotions.iter().cloned()
    }

    /// The steps for all other data. A restore waits for its services, and those for all their volumes, so it comes late.
    /// A clone needs its source.
    pub fn restores(&self) -> impl Iterator<Item = String> {
        let given_up = self.without_backup.iter().map(|(tenant, names)| {
            format!(
                "There is no backup of {}. To start without that data, run `palisade volume rm {} --force{}`.",
                names.join(", "),
                names.join(" "),
                tenant_flag(tenant)
            )
        });
        let restores =
            self.restores.iter().map(|(_, step)| format!("Restore the backups: {step}."));
        let refreshes =
            self.refreshes.keys().map(|step| format!("Give the clone new data: {step}."));
        given_up.chain(restores).chain(refreshes)
    }

    /// How to restore one of the volumes, if it has a backup or belongs to a clone.
    pub(crate) fn restore_of(&self, volume: &VolumeRow) -> Option<&str> {
        let restores = self.restores.iter().map(|(ids, step)| (step, ids));
        let found = restores.chain(&self.refreshes).find(|(_, ids)| ids.contains(&volume.id));
        found.map(|(step, _)| step.as_str())
    }
}

/// A restore of the whole app would replace newer data on other nodes, so that is then only the alternative.
fn restore_step(tenant: &str, app: Option<&str>, unit: &Unit) -> String {
    let flag = tenant_flag(tenant);
    let names = Vec::from_iter(unit.lost.iter().map(|volume| volume.name.as_str()));
    let alone = |names: &str| format!("`palisade volume restore {names} --only --switch{flag}`");
    match app {
        Some(app) if unit.surviving.is_empty() => format!("run `palisade app restore {app}{flag}`"),
        Some(app) => format!(
            "run {}, which keeps the newer data of {}; if all volumes must be of one moment, use \
             `palisade app restore {app}{flag}` instead",
            alone(&names.join(" ")),
            unit.surviving.join(", ")
        ),
        None => format!("run {}", alone(&names.join(" "))),
    }
}
