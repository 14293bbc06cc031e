//! Reads apps that earlier releases deployed.

use palisade_contract::Result;
use palisade_state::Tx;
use palisade_workloads::spec::WorkloadSpec;

use crate::{
    project::record::{RECORDS, Record},
    records::AppRow,
    snapshots::Snapshot,
};

/// Keeps the presence of `update.waveSize` from counting as a change. Specs stored before 0.5.0 lack it, and the same files
/// must not run their steps again for that. It comes or goes with the next change, and has no effect before one.
pub(crate) fn ignore_new_wave_size(now: &WorkloadSpec, wanted: &mut WorkloadSpec) {
    if now.update.wave_size.is_some() != wanted.update.wave_size.is_some() {
        wanted.update.wave_size = now.update.wave_size;
    }
}

/// Drops the variables that 0.6.0 copied into a clone's record. It did not mark them, but they have the author and the
/// time of the source's variable.
pub(crate) fn drop_unmarked_copies(tx: &mut Tx, clone: &AppRow, record: &mut Record) -> Result<()> {
    let source = AppRow::read_or_new(tx, &clone.tenant, clone.original_name())?;
    let rows = tx.scan(&RECORDS, format!("{}/", source.key()).as_bytes())?;
    let of_snapshots = Snapshot::all(tx, &source)?.into_iter().map(|snapshot| snapshot.record);
    for theirs in rows.into_iter().map(|(_, row)| row.record).chain(of_snapshots) {
        record.variables.retain(|name, own| {
            let theirs = theirs.variables.get(name);
            theirs.is_none_or(|one| (&one.set_by, one.set_at_ms) != (&own.set_by, own.set_at_ms))
        });
    }
    Ok(())
}
