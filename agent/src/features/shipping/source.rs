//! Reads the node's kept logs in pieces.

use std::io;

use palisade_history_wire::logs::Position;

use super::masks::Masks;
use crate::{
    features::logs::{
        archive::{Archive, Kept},
        lines::{Line, Lines, end_of},
    },
    port::Rt,
};

/// About what a protocol adds to a line. It bounds a batch of empty lines.
const LINE_OVERHEAD_BYTES: usize = 128;
/// How long a line without a line end waits for the rest.
const HOLD_MS: u64 = 5000;

/// What a line adds to a batch.
pub(super) fn cost(line: &Line) -> usize {
    line.text.len() + LINE_OVERHEAD_BYTES
}

pub(super) fn stream(line: &Line) -> &'static str {
    if line.stderr { "stderr" } else { "stdout" }
}

/// Consecutive lines of a log.
pub(super) struct Chunk {
    pub lines: Vec<Line>,
    pub end: Position,
    pub has_more: bool,
}

/// Where lines come from. Its methods block.
pub(super) trait Source: Send + Sync {
    fn list(&self) -> Vec<Kept>;

    /// Where a log ends now.
    fn end(&self, log: &Kept) -> io::Result<Position>;

    /// Reads until the lines [`cost`] `bytes`, which the last one can exceed. `NotFound` if the log was deleted.
    fn read(&self, log: &Kept, from: Position, bytes: usize) -> io::Result<Chunk>;
}

pub(super) struct Disk {
    pub rt: Rt,
    pub archive: Archive,
    pub masks: Masks,
}

impl Source for Disk {
    fn list(&self) -> Vec<Kept> {
        let mut logs = self.archive.list();
        // A new log gets its owner a moment later.
        logs.retain(|log| !(log.is_live && log.owner.name.is_empty()));
        // `RUN-3`
        logs.retain(|log| !log.owner.is_attached);
        logs
    }

    fn end(&self, log: &Kept) -> io::Result<Position> {
        end_of(&log.dir)
    }

    fn read(&self, log: &Kept, from: Position, bytes: usize) -> io::Result<Chunk> {
        let mut reader = Lines::open(&log.dir, from);
        if log.is_live {
            reader = reader.holding_from(self.rt.wall_ms().saturating_sub(HOLD_MS));
        }
        let (mut lines, mut total) = (Vec::new(), 0);
        while total < bytes
            && let Some(line) = reader.next()?
        {
            total += cost(&line);
            lines.push(line);
        }
        if !log.is_live && lines.is_empty() {
            // A deleted log would look like one that was read to its end.
            log.dir.metadata()?;
        }
        self.masks.apply(log, &mut lines);
        Ok(Chunk { lines, end: reader.position(), has_more: total >= bytes })
    }
}
