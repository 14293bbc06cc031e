//! Chooses the backup that a volume gets when nobody names one. The apps module chooses among snapshots.
//!
//! Each restore gets an [`Origin`] here: from [`NewestBackups`] for a whole app, and from [`Origin::new`] for volumes that
//! are named. No other part of the control plane calls `Backup::choose`, because that knows only one volume.
//!
//! # Invariants
//! - `UNDO-6` Unless the user names a backup, a backup of only some of an app's volumes, such as one that was cut off half
//!   way, is not restored beside the parts of an earlier whole one.
//! - `UNDO-7` Unless the user names a backup, a volume that began empty without anyone's choice gets none of its own.

mod companions;
pub(crate) mod newest;
mod origin;
mod whole;

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Code, Context, Error, Result, Warnings};
use palisade_instances::volumes::{self, Start};
use palisade_node_config::volumes::Backup;
use palisade_state::{View, planted};
use palisade_workloads::volume_users::policy;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::newest::{BackupChoice, NewestBackups};
pub(crate) use self::{
    companions::add_companions,
    origin::{Origin, describe, incomplete_group, wanted_group},
};
use self::{
    origin::time,
    whole::{Known, Moment},
};
use crate::{
    claims::tenant_flag,
    history::{self, History},
    snapshots::AppSnapshots,
};

/// What a restore of an app's newest backups brings back.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct BackupPlan {
    /// The backup that each volume gets.
    pub volumes: Vec<PlannedBackup>,
    /// Why the result may not be what the user expects.
    pub warnings: Warnings,
}

/// The backup that a volume gets.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedBackup {
    /// The volume's name.
    pub name: String,
    /// The store's name.
    pub store: String,
    /// The backup's id.
    pub backup: String,
    /// When the backup was made.
    pub created_at: String,
}

/// The chooser's answer for one volume.
struct Chosen {
    name: String,
    store: String,
    backup: Backup,
    /// The newer backup that an agent would take by itself, and that is part of no whole snapshot.
    skipped: Option<Backup>,
    /// The moment of the snapshot that the backup is part of.
    snapshot_ms: Option<u64>,
    /// It must match the backups of other volumes, so an agent may not take a newer one that it finds.
    is_fixed: bool,
    is_outdated: bool,
}

/// The volumes whose backups must fit that of the volume in question.
#[derive(Clone, Copy)]
enum Beside<'a> {
    /// All volumes of its app.
    App,
    /// Those that one command restores. The app's other volumes keep their present data, which no backup fits.
    Named(&'a [String]),
}

impl Beside<'_> {
    fn includes(self, volume: &String) -> bool {
        match self {
            Self::App => true,
            Self::Named(names) => names.contains(volume),
        }
    }
}

/// The backup that a volume gets if it is restored alone.
pub(crate) fn own_newest(history: &History) -> Option<Backup> {
    Known::new(history, &history.store).newest().cloned()
}

/// The store to restore from if the user names none. A backup that the user names may be from the listing of another.
fn default_store<'a>(history: &'a History, named: Option<&str>) -> &'a str {
    let last_read = history.last_read();
    let is_listed = named.is_some() && Backup::choose(history.in_store(last_read), named).is_some();
    if is_listed { last_read } else { &history.store }
}

/// The backup of a volume that fits those of the volumes `beside` it. `None` if the store is not known to have any.
fn choose(
    cx: &Context,
    view: &View,
    (tenant, name): (&str, &str),
    store: &str,
    beside: Beside<'_>,
) -> Result<Option<Chosen>> {
    let history = history::of(view, (tenant, name))?.unwrap_or_default();
    let own = Known::new(&history, store);
    let Some(newest) = own.newest().cloned() else { return Ok(None) };

    let moments = moments(cx, view, (tenant, name), &history)?;
    let mut known = BTreeMap::from([(name.to_owned(), own)]);
    for other in moments.iter().flat_map(Moment::volumes) {
        if !known.contains_key(other) {
            let theirs = history::of(view, (tenant, other))?.unwrap_or_default();
            known.insert(other.clone(), Known::new(&theirs, &theirs.store));
        }
    }

    // An outdated list lacks the newest backups, so naming one of its own would skip those without a word.
    let is_outdated = history.is_outdated(view);
    let may_go_back = !is_outdated && !planted::named("chooser-mixes-backups");
    let earlier = match beside {
        _ if !may_go_back => None,
        // Going back would only lose data. That is always so for a volume that is restored alone.
        Beside::Named(names) if whole::newest_fit(names, &moments, &known) => None,
        Beside::App | Beside::Named(_) => whole::instead_of_newest(name, &moments, &known),
    };
    let skipped = earlier.is_some().then(|| newest.clone());
    let backup = earlier.cloned().unwrap_or(newest);

    let snapshot = moments.iter().find(|moment| moment.has(name, &backup));
    // A backup that was cancelled can reach the store without the cluster ever hearing of it.
    let is_partner = |volume: &String| volume != name && beside.includes(volume);
    let has_partners = snapshot.is_some_and(|moment| moment.volumes().any(is_partner));
    Ok(Some(Chosen {
        is_fixed: has_partners && may_go_back,
        name: name.to_owned(),
        store: store.to_owned(),
        snapshot_ms: snapshot.map(|moment| moment.at_ms),
        backup,
        skipped,
        is_outdated,
    }))
}

/// The backups of apps that have a volume, whole or not: those in the cluster's records, and the one whose manifest was read from the store.
fn moments(
    cx: &Context,
    view: &View,
    (tenant, name): (&str, &str),
    history: &History,
) -> Result<Vec<Moment>> {
    let mut all = match cx.optional_service::<dyn AppSnapshots>() {
        Some(apps) => apps.moments(view, tenant, name)?,
        None => Vec::new(),
    };
    all.push(history.manifest.clone());
    all.retain(|parts| parts.iter().any(|part| part.name == name));
    Ok(all.iter().map(|parts| Moment::of(parts)).collect())
}

/// By the name of its volume, each backup that a job must ask for by its id. An agent finds the others by itself, and so
/// also notices if the store has newer ones.
fn fixed(chosen: &[Chosen]) -> BTreeMap<String, String> {
    let fixed = chosen.iter().filter(|one| one.is_fixed || one.skipped.is_some());
    fixed.map(|one| (one.name.clone(), one.backup.id.clone())).collect()
}

/// Says that a newer backup is not restored, and how to get it.
fn skip_warning((tenant, name): (&str, &str), skipped: &Backup) -> String {
    format!(
        "volume {name} also has the newer backup {}, but its app has no whole backup of that time; \
         `palisade volume restore {name} --backup {} --switch{}` brings it back beside the older data",
        describe(skipped),
        skipped.id,
        tenant_flag(tenant)
    )
}

/// `UNDO-7`: `all` has the volume's backups, and `newest` is the one that it would get.
fn refuse_unchosen_start(
    view: &View,
    (tenant, name): (&str, &str),
    all: &[Backup],
    newest: &Backup,
) -> Result<()> {
    // A named volume starts empty only after a choice, such as a deletion. Before release 0.7.0, the volume of an
    // image's `VOLUME` did so whenever its node was removed.
    let began_empty = volumes::find(view, tenant, name)?.is_some_and(|volume| {
        volume.is_of_image()
            && volume.start() == Start::InPlaceOfData
            && volume.lineage() == newest.lineage
    });
    let is_earlier = |backup: &&Backup| {
        backup.lineage != newest.lineage && backup.at_ms < newest.at_ms && !backup.is_empty
    };
    let earlier = Vec::from_iter(all.iter().filter(is_earlier).cloned());
    let Some(before) = Backup::choose(&earlier, None).filter(|_| began_empty) else {
        return Ok(());
    };

    let detail = format!(
        "volume {name} began empty, and nobody chose that; backup {} is from before, and {} from after",
        describe(before),
        describe(newest)
    );
    let flag = tenant_flag(tenant);
    Err(Error::new(Code::InvalidState, detail).hint(format!(
        "`palisade volume restore {name} --backup {} --switch{flag}` brings back the earlier data; to keep the new \
         volume, run `palisade volume switch {name}{flag}`, and restore again",
        before.id
    )))
}

impl Chosen {
    /// What the backups of one moment have in common.
    fn moment(&self) -> (Option<u64>, Option<&str>) {
        let Backup { group, id, .. } = &self.backup;
        match (self.snapshot_ms, group) {
            (Some(at_ms), _) => (Some(at_ms), None),
            (None, Some((group, _))) => (None, Some(group)),
            (None, None) => (None, Some(id)),
        }
    }
}

impl BackupPlan {
    fn new(view: &View, tenant: &str, chosen: &[Chosen]) -> Result<Self> {
        let mut plan = Self::default();
        for Chosen { name, store, backup, skipped, .. } in chosen {
            plan.volumes.push(PlannedBackup {
                name: name.clone(),
                store: store.clone(),
                backup: backup.id.clone(),
                created_at: time(backup),
            });
            plan.warnings
                .extend_harmless(skipped.iter().map(|newer| skip_warning((tenant, name), newer)));
        }

        if chosen.iter().any(|one| one.is_outdated) {
            plan.warnings.push_harmless(
                "the cluster was restored, and has not read the store since, so each volume gets its newest backup \
                 from whichever moment that is; `palisade volume backups VOLUME --refresh` reads the store"
                    .to_owned(),
            );
        }
        if BTreeSet::from_iter(chosen.iter().map(Chosen::moment)).len() > 1 {
            let times =
                plan.volumes.iter().map(|one| format!("{} from {}", one.name, one.created_at));
            let times = Vec::from_iter(times).join(", ");
            plan.warnings.push_harmless(format!("the backups are from different moments: {times}"));
        }
        plan.warnings.extend_harmless(stopped_backups(view, tenant, chosen)?);
        Ok(plan)
    }
}

/// Names the volumes that are no longer backed up although others are, as a database is once only its dump is saved.
fn stopped_backups(view: &View, tenant: &str, chosen: &[Chosen]) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for Chosen { name, backup, .. } in chosen {
        let volume = volumes::find(view, tenant, name)?;
        if volume.map(|volume| policy(view, &volume)).transpose()?.flatten().is_none() {
            warnings.push(format!(
                "volume {name} is no longer backed up, so it goes back to {}; to leave it as it is, restore the \
                 others with `palisade volume restore VOLUME --switch --only`",
                time(backup)
            ));
        }
    }

    // If none has a rule, the user makes all backups by hand.
    if warnings.len() == chosen.len() {
        warnings.clear();
    }
    Ok(warnings)
}
