//! Fills new volumes: from backups, or with a user's files. No volume that exists is written to.

use std::ops::ControlFlow::{Break, Continue};

use palisade_contract::{
    Code, Context, Error, NodeId, Result,
    node::{Capability, Node},
    time::rfc3339,
};
use palisade_instances::volumes::{self, VOLUMES, VolumeRow};
use palisade_jobs::{Jobs, Outcome, Step, StepSpec};
use palisade_plan::{
    volume_names::Role,
    volumes::{Backup, Work},
};
use palisade_state::{Tx, View};
use palisade_workloads::volume_users::{Group, require_volume_quota};
use serde::{Deserialize, Serialize};

use crate::{
    claims::{self, Prepared},
    disks::older,
    errand::{Errand, PATIENT},
    history::{self, History},
    stores, switch,
};

const FILL: &str = "volume.fill";
pub(crate) const IMPORT: &str = "import";
/// How often an import waits again for its user's connection, which makes about a minute.
const AWAITED: u32 = 7;

/// Where a restore reads.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Origin {
    pub store: Option<String>,
    /// The name under which each volume was backed up.
    pub names: Vec<String>,
    /// The id of the first volume's backup.
    pub backup: Option<String>,
    /// Volumes that were backed up together must be restored together.
    #[serde(default)]
    pub needs_group: bool,
}

impl Origin {
    /// Chooses the store, and refuses a switch that the known backups already rule out. Returns the time of the newest.
    fn resolve(&mut self, view: &View, tenant: &str, node: &Node, switches: bool) -> Result<u64> {
        let mut known_ms = 0_u64;
        for name in &self.names {
            let known = history::of(view, (tenant, name))?;
            let usual = known.as_ref().map(|known| known.store_for(self.backup.as_deref()));
            let store = stores::choose(view, self.store.as_deref().or(usual), node)?.name;
            let all = known.unwrap_or_default().usable(&store);
            let chosen = Backup::choose(&all, None).filter(|_| switches && self.backup.is_none());
            if let Some(why) = chosen.and_then(|chosen| rivalry(name, &all, chosen)) {
                return Err(Error::new(Code::InvalidState, why));
            }
            known_ms = known_ms.max(all.first().map_or(0, |backup| backup.at_ms));
            self.store = Some(store);
        }
        Ok(known_ms)
    }

    /// `VOL-14`: why the backup that an agent chose may be the wrong one. It has reported `others` too.
    fn objection(
        &self,
        (name, known, known_ms): (&str, &History, u64),
        wanted: Option<&str>,
        (chosen, others): (&Backup, &[Backup]),
    ) -> Option<String> {
        let store = self.store.as_deref().filter(|_| self.backup.is_none())?;
        let mut all = known.usable(store);
        all.retain(|backup| backup.at_ms <= known_ms);
        all.extend(
            others
                .iter()
                .filter(|backup| !known.failed.contains(&backup.id))
                .chain([chosen])
                .cloned(),
        );
        all.sort_by_key(|backup| std::cmp::Reverse(backup.at_ms));

        let newer = Backup::choose(&all, wanted).filter(|backup| backup.at_ms > chosen.at_ms);
        let Some(newer) = newer else { return rivalry(name, &all, chosen) };
        Some(format!(
            "store {store} returned {} for {name}, but should have the newer backup {}; check the store's URL and \
             mount, or accept what it has with `palisade volume backups {name} --refresh`",
            describe(chosen),
            describe(newer)
        ))
    }
}

/// Explains that another cluster has backed up unrelated data under this name, as when a rebuilt cluster has backed up
/// a new database before the old one was restored.
fn rivalry(name: &str, all: &[Backup], chosen: &Backup) -> Option<String> {
    let has = |of: &Backup, is_foreign: bool| {
        all.iter().any(|backup| backup.lineage == of.lineage && backup.is_foreign == is_foreign)
    };
    let unrelated: Vec<Backup> =
        all.iter().filter(|backup| !has(backup, false) && !backup.is_empty).cloned().collect();
    let rival = Backup::choose(&unrelated, None).filter(|_| !has(chosen, true))?;
    Some(format!(
        "two volumes named {name} have backups: another cluster's has {}, and this cluster's has {}; name only this \
         volume, and choose one with --backup",
        describe(rival),
        describe(chosen)
    ))
}

/// What to fill.
pub(crate) struct Request<'a> {
    pub tenant: &'a str,
    /// The names of the volumes that they are for.
    pub names: Vec<String>,
    pub node: Option<&'a str>,
    pub switches: bool,
    /// Absent for an import.
    pub origin: Option<Origin>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Data {
    copies: Vec<String>,
    node: NodeId,
    switches: bool,
    origin: Option<Origin>,
    /// The time of the newest backup that was known at the start. More can be made during the restore.
    #[serde(default)]
    known_ms: u64,
}

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(FILL, fill);
}

/// The node that was asked for, or else that of the volumes if it can take them, or else any that can.
pub(crate) fn site(
    cx: &Context,
    view: &View,
    (tenant, names): (&str, &[String]),
    asked: Option<&str>,
) -> Result<Node> {
    let group = Group::of(view, tenant, names.iter().cloned())?;
    let refusal = |why: String| {
        Error::new(Code::InvalidState, format!("no node can take {}: {why}", names.join(" ")))
    };
    if let Some(name) = asked {
        let node = claims::node(cx, view, tenant, name)?;
        return match group.objection(cx, view, &node)? {
            Some(why) => Err(Error::new(
                Code::InvalidState,
                format!("node {name} cannot take {}: {why}", names.join(" ")),
            )),
            None => Ok(node),
        };
    }

    // A node that is away is no error here.
    let home = group.volumes.first().and_then(|volume| claims::home(cx, view, volume).ok());
    match home {
        Some(home) if group.objection(cx, view, &home)?.is_none() => Ok(home),
        _ => group.destination(cx, view)?.map_err(refusal),
    }
}

pub(crate) fn prepare(cx: &Context, tx: &mut Tx, request: Request<'_>) -> Result<Prepared> {
    let Request { tenant, names, node, switches, mut origin } = request;
    let view = tx.view().clone();
    // A tenant that is over its quota can still recover what it has.
    require_volume_quota(&view, tenant, if origin.is_some() { &names } else { &[] })?;
    let node = site(cx, &view, (tenant, &names), node)?;
    let known_ms = match &mut origin {
        Some(origin) => origin.resolve(&view, tenant, &node, switches)?,
        None => 0,
    };

    let (template, role) =
        if origin.is_some() { ("restore", Role::Restored) } else { (IMPORT, Role::Imported) };
    let mut copies = Vec::new();
    for name in &names {
        let mut copy = claims::new_copy(cx, &view, (tenant, name), role, &node);
        if node.supports(Capability::Failover) {
            copy.upkeep.failover = Group::of(&view, tenant, [name.clone()])?.failover();
        }
        copies.push(copy);
    }
    let (mut steps, mut old) = (vec![StepSpec::new(template, FILL)], Vec::new());
    if switches {
        let later;
        (later, old) = switch::steps(cx, tx, &copies)?;
        steps.extend(later);
    }

    let subject = format!("{} on {}", names.join(" "), node.name);
    let data = Data {
        copies: copies.iter().map(|copy| copy.id.clone()).collect(),
        node: node.id,
        switches,
        origin,
        known_ms,
    };
    Prepared::new((template, &subject), steps, &data, [copies, old].concat())
}

fn fill(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let data: Data = claims::data(step)?;
    let job = step.reference.job.clone();
    let mut copies = claims::claimed(tx, &job, &data.copies)?;
    let mut errand: Errand = step.memo()?.unwrap_or_default();

    let outcome = advance(step, tx, (&data, &mut errand), &mut copies)?;
    step.remember(&errand)?;
    if outcome == Outcome::Done {
        finish(step, tx, &data, &mut copies)?;
    }
    claims::save(tx, &copies)?;
    Ok(outcome)
}

fn advance(
    step: &mut Step<'_>,
    tx: &mut Tx,
    (data, errand): (&Data, &mut Errand),
    copies: &mut [VolumeRow],
) -> Result<Outcome> {
    while let Some((filled, [copy, ..])) = copies.split_at_mut_checked(errand.round as usize) {
        let name = data.origin.as_ref().and_then(|origin| origin.names.get(errand.round as usize));
        let known = name.map(|name| history::of(tx.view(), (step.tenant, name))).transpose()?;
        let known = known.flatten().unwrap_or_default();
        let group =
            filled.first().and_then(|first| first.upkeep.snapshot.as_ref()?.group_selector());
        let (work, retries, doing) = match data.origin.as_ref().zip(name) {
            Some((origin, name)) => {
                let (store, name) = (origin.store.clone().unwrap_or_default(), name.clone());
                let named = origin.backup.clone().filter(|_| filled.is_empty());
                let backup = named.or_else(|| group.clone()).or_else(|| known.substitute(&store));
                let volume = copy.id.clone();
                (Work::Restore { store, name, backup, volume }, PATIENT, "restoring")
            }
            None => (Work::Receive, AWAITED, "receiving"),
        };

        errand.pool = copy.pool();
        let mut report = match errand.poll(step, tx, (&data.node, retries), work)? {
            Continue(report) => report,
            Break(outcome) => {
                if let (Outcome::Failed(_), Some(name)) = (&outcome, name) {
                    history::set_suspect(tx, (step.tenant, name), true)?;
                }
                claims::tell(step, std::slice::from_mut(copy), doing, errand.bytes);
                return Ok(outcome);
            }
        };

        let backup = report.backups.pop();
        // A backup's size includes holes, so a restored volume is measured.
        copy.used = true;
        copy.upkeep.bytes = backup.is_none().then_some(report.bytes);
        if let Some((origin, (name, backup))) = data.origin.as_ref().zip(name.zip(backup)) {
            match origin.objection(
                (name, &known, data.known_ms),
                group.as_deref(),
                (&backup, &report.backups),
            ) {
                Some(why) if data.switches => return Ok(Outcome::Failed(why)),
                Some(why) => step.output(&format!("warning about {name}"), why),
                None => {}
            }

            let store = origin.store.as_deref().unwrap_or_default();
            history::add_restored(tx, (step.tenant, name), store, &backup)?;
            report.backups.retain(|other| !known.failed.contains(&other.id));
            step.output(&format!("backup of {name}"), describe(&backup));
            if origin.backup.is_none() && !report.backups.is_empty() {
                let others = Vec::from_iter(report.backups.iter().map(describe)).join(", ");
                step.output(&format!("other backups of {name}, for --backup"), others);
            }
            copy.upkeep.lineage.clone_from(&backup.lineage);
            report.backups.extend(known.usable(store));
            older::spare_newer_backups(step.cx, copy, backup.at_ms, &report.backups);
            copy.upkeep.moment = backup.group_selector();
            copy.upkeep.snapshot = Some(backup);
        }
    }

    let needs_group = data.origin.as_ref().is_some_and(|origin| origin.needs_group);
    match incomplete_group(copies).filter(|_| needs_group) {
        Some(why) if data.switches => return Ok(Outcome::Failed(why)),
        Some(why) => step.output("warning", why),
        None => {}
    }
    Ok(Outcome::Done)
}

pub(crate) fn describe(backup: &Backup) -> String {
    let created = rfc3339(backup.at_ms / 1000 * 1000).replace(".000", "");
    let (id, size) = (&backup.id, palisade_units::size::rounded(backup.bytes));
    let empty = if backup.is_empty { ", no files" } else { "" };
    let doubt = if backup.is_doubtful { ", doubtful" } else { "" };
    format!("{id} ({created}, {size}{empty}{doubt}, consistency: {})", backup.consistency)
}

/// Explains that a volume was restored without others that were backed up with it, if one was. That happens if the
/// cluster does not know their backups.
fn incomplete_group(copies: &[VolumeRow]) -> Option<String> {
    let group_of = |copy: &VolumeRow| copy.upkeep.snapshot.as_ref()?.group.clone();
    copies.iter().find_map(|copy| {
        let (_, size) = group_of(copy)?;
        let restored = copies.iter().filter(|other| group_of(other) == group_of(copy)).count();
        (restored < size).then(|| {
            format!(
                "{} is one of {size} volumes that were backed up together, but this restore has only {restored} from \
                 that moment; name all of them, or restore each and switch to all at once, or add --only",
                copy.plain_name()
            )
        })
    })
}

/// Refuses copies without those of the same moment that their instances need too, as a database needs its log.
pub(crate) fn require_whole(view: &View, named: &[VolumeRow]) -> Result<()> {
    let has_moment = |copy: &&VolumeRow| {
        copy.is_aside() && !copy.upkeep.is_contested && copy.upkeep.moment.is_some()
    };
    let Some(first) = named.iter().find(has_moment) else { return Ok(()) };
    let group = Group::of(view, &first.tenant, [first.plain_name().to_owned()])?;

    let mut whole = named.to_vec();
    for other in VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value) {
        if other.is_aside()
            && other.deletion.is_none()
            && (&other.tenant, &other.upkeep.moment) == (&first.tenant, &first.upkeep.moment)
            && group.volumes.iter().any(|volume| volume.name == other.plain_name())
            && whole.iter().all(|copy| copy.plain_name() != other.plain_name())
        {
            whole.push(other);
        }
    }
    if whole.len() == named.len() {
        return Ok(());
    }

    let (all, flag) = (claims::names(&whole), claims::tenant_flag(&first.tenant));
    let detail = format!(
        "{} has other copies from the same moment, which its instances need too",
        first.name
    );
    Err(Error::new(Code::InvalidState, detail)
        .hint(format!("run `palisade volume switch {all}{flag}`, or add --only")))
}

/// Unless a switch follows, a copy gets its plain name if no volume has that.
fn finish(step: &mut Step<'_>, tx: &mut Tx, data: &Data, copies: &mut [VolumeRow]) -> Result<()> {
    for copy in &mut *copies {
        copy.upkeep.is_incomplete = false;
        if !data.switches && volumes::find_in(tx, step.tenant, copy.plain_name())?.is_none() {
            copy.name = copy.plain_name().to_owned();
        }
    }

    let aside = claims::names(copies.iter().filter(|copy| copy.is_aside()));
    let flag = claims::tenant_flag(step.tenant);
    step.say(match aside.is_empty() || data.switches {
        true => format!("filled {}", claims::names(&*copies)),
        false => format!("nothing uses the new volume yet; switch to it with `palisade volume switch {aside}{flag}`"),
    });
    Ok(())
}
