//! Stores the reports of agents.

use palisade_contract::{
    Code, Context, Error, NodeId, Result, SessionId, id::is_name, node::Node, node_spec,
    volumes::VolumeReports,
};
use palisade_instances::{
    disks::{BY_ID, DISKS, Disk, DiskRow, UNREPORTED},
    volumes::VOLUMES,
};
use palisade_node_config::disks::{FIRST_USERS_MAX, GENERATIONS_MAX, PAGE_MAX, Report};
use palisade_state::Tx;
use serde_json::json;

use super::{compare, empty, labels, older, restored};

/// The most directories that are recorded for one node.
const DISKS_MAX: usize = 20_000;
const REPORT_BYTES_MAX: usize = 256 * 1024;

pub(crate) struct Reports;

/// Who has sent a report.
struct Sender<'a> {
    node: &'a Node,
    /// It is a part of the node's first list since the cluster was restored.
    is_first: bool,
    incarnation: &'a str,
}

fn is_word(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte))
}

/// A tenant is root on its own nodes, so nothing in a description is trusted to be well formed, or to name the owner.
fn sanitize(disk: &mut Disk, node: &Node) {
    let label = &mut disk.label;
    let is_sound = is_word(&label.name, 300)
        && !label.name.starts_with(['.', '-', '~'])
        && is_word(&label.lineage, 16)
        && label.tenant.as_ref().is_none_or(|name| name.is_empty() || is_name(name));
    let is_foreign = !node.tenant.is_empty()
        && (label.is_orphan || label.tenant.as_ref().is_some_and(|name| *name != node.tenant));
    if !is_sound || is_foreign {
        *label = Default::default();
    }
    if !is_word(&disk.app, 64) {
        disk.app.clear();
    }
    disk.generations.retain(|generation| is_word(generation, 40));
    disk.generations.truncate(GENERATIONS_MAX);
    disk.first_users.retain(|task| is_word(task, 128));
    disk.first_users.truncate(FIRST_USERS_MAX);
}

impl VolumeReports for Reports {
    fn report(
        &self,
        cx: &Context,
        tx: &mut Tx,
        (id, session): (&NodeId, &SessionId),
        json: &[u8],
    ) -> Result<()> {
        let (view, nodes) = (tx.view().clone(), cx.ports.nodes.get()?);
        let report =
            (json.len() <= REPORT_BYTES_MAX).then(|| serde_json::from_slice::<Report>(json));
        let report = report
            .and_then(Result::ok)
            .filter(|report| report.disks.len().max(report.gone.len()) <= PAGE_MAX);
        let report = report.ok_or_else(|| {
            Error::new(Code::InvalidInput, "the report is malformed or too large")
        })?;

        let is_current = nodes.holds_session(tx, id, session)?;
        let node = nodes.find(&view, id.as_str())?.filter(|_| is_current);
        let node =
            node.ok_or_else(|| Error::new(Code::Unavailable, "the node has another session"))?;
        let is_first = tx.get(&UNREPORTED, &id.key())?.is_some();

        let (prefix, mut count) = (format!("{id}/"), report.disks.len());
        for (key, _) in view.rows(DISKS.name(), prefix.as_bytes(), None) {
            let Some(own) = key.as_slice().strip_prefix(prefix.as_bytes()) else { break };
            let own = String::from_utf8_lossy(own).into_owned();
            if report.lacks(&own) || report.gone.contains_key(&own) {
                forget(cx, tx, &node, (&format!("{prefix}{own}"), report.gone.get(&own)))?;
            } else if !report.disks.contains_key(&own) {
                count += 1;
            }
        }
        if count > DISKS_MAX {
            return Err(Error::new(
                Code::TooLarge,
                format!("a node can have at most {DISKS_MAX} volumes"),
            ));
        }

        let incarnation =
            if is_word(&report.incarnation, 40) { report.incarnation.as_str() } else { "" };
        let sender = Sender { node: &node, is_first, incarnation };
        for (id, mut disk) in report.disks {
            if id.starts_with("vol_") && is_word(&id, 40) && !id.contains('~') {
                sanitize(&mut disk, &node);
                store(cx, tx, &sender, id, disk)?;
            }
        }
        if is_first && report.is_last { restored::has_reported(tx, id) } else { Ok(()) }
    }
}

/// Whether a directory without a record has data that no user is known to have given up. Only a restored cluster can
/// have forgotten a deletion.
fn is_unaccounted(tx: &Tx, sender: &Sender<'_>, disk: &Disk) -> bool {
    let was_restored =
        sender.is_first || tx.view().formation().is_some_and(|formation| formation.epoch > 0);
    !disk.generations.is_empty()
        && !disk.label.is_orphan
        && (disk.trash_ms.is_none() || was_restored)
}

fn store(cx: &Context, tx: &mut Tx, sender: &Sender<'_>, id: String, disk: Disk) -> Result<()> {
    let node = sender.node;
    let recorded = tx.get(&VOLUMES, &id)?;
    let mut known =
        Vec::from_iter(tx.by_index(&DISKS, BY_ID, &id)?.into_iter().map(|(_, row)| row));
    let before = known.iter().find(|row| row.node == node.id.as_str()).cloned();
    // The machine may have been another node before.
    let last = before.as_ref().or(known.first()).cloned();
    let home_key = recorded.as_ref().map(|volume| volume.disk_key());
    let at_home = known.iter().find(|row| Some(row.key()) == home_key);
    let newest = at_home.or(last.as_ref()).map(|row| row.disk.clone());

    known.retain(|row| row.is_orphan && node.tenant.is_empty());
    let mut row = before.clone().or(known.pop()).unwrap_or_else(|| {
        let (mut new, label) = (DiskRow::default(), disk.label.clone());
        new.name = if label.name.is_empty() { "unknown.data".to_owned() } else { label.name };
        new.tenant = label.tenant.unwrap_or(node.tenant.clone());
        new.is_orphan = label.is_orphan;
        new.created_at_ms = tx.view().clock().wall_ms;
        new
    });
    row.node = node.id.key();
    row.id = id;
    row.disk = disk;
    sender.incarnation.clone_into(&mut row.incarnation);

    let deletion = recorded.as_ref().and_then(|volume| volume.deletion.as_ref());
    row.is_unclaimed = match &last {
        Some(last) => last.is_unclaimed && deletion.is_none_or(|how| how.is_automatic),
        None => recorded.is_none() && is_unaccounted(tx, sender, &row.disk),
    };

    let volume = recorded.filter(|volume| volume.disk_key() == row.key());
    if let Some(volume) = volume.as_ref()
        && !row.is_orphan
    {
        row.tenant = volume.tenant.clone();
        row.name = volume.name.clone();
        if row.is_deleted() {
            row.bytes = volume.upkeep.bytes;
            row.created_at_ms = volume.created_at_ms;
        }
    }

    if before.as_ref() != Some(&row) {
        tx.put(&DISKS, &row.key(), &row)?;
        let is_due = |row: &DiskRow| labels::due(row, volume.as_ref()).is_some();
        let is_awaited = before.as_ref().is_none_or(|old| old.incarnation != row.incarnation);
        if is_awaited || is_due(&row) || before.as_ref().is_some_and(is_due) {
            node_spec::invalidate(tx, &node.id)?;
        }
    }

    compare::relocate(cx, tx, node, &row)?;
    if row.is_deleted() {
        compare::absent(cx, tx, &row)?;
    } else {
        let last = last.map(|last| last.disk);
        compare::present(cx, tx, (node, sender.is_first), last.as_ref(), &row)?;
        older::check(cx, tx, &row, newest.as_ref())?;
    }
    empty::reported(cx, tx, &row)
}

fn forget(
    cx: &Context,
    tx: &mut Tx,
    node: &Node,
    (key, reason): (&String, Option<&String>),
) -> Result<()> {
    let Some(row) = tx.get(&DISKS, key)? else { return Ok(()) };
    tx.delete(&DISKS, key)?;
    node_spec::invalidate(tx, &node.id)?;

    let reason = ["requested", "expired", "space"]
        .into_iter()
        .find(|known| reason.is_some_and(|own| own == known));
    if (row.is_deleted() || reason.is_some()) && !row.disk.generations.is_empty() {
        let reason = reason.unwrap_or("unknown");
        let data = json!({ "volume": row.id, "name": row.name, "node": node.id, "reason": reason });
        tx.publish("volume.purged", &row.tenant, format!("volume/{}", row.id), &data);
    }
    compare::absent(cx, tx, &row)
}
