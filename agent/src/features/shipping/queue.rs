//! Chooses the next lines to send, and keeps each log's place. All methods can block on files.

use std::{collections::BTreeMap, io, mem, path::PathBuf, sync::Arc, time::Duration};

use palisade_backoff::doubled;
use palisade_history_wire::logs::Position;
use serde::{Deserialize, Serialize};

use super::source::{Source, cost};
use crate::{
    features::logs::{archive::Kept, lines::Line},
    system::durable,
};

/// The least that a log may add to a batch when it has its turn.
const SHARE_BYTES_MIN: usize = 16 * 1024;
const LIST_EVERY: Duration = Duration::from_secs(1);
/// A log without new lines is read less and less often, between these pauses.
const IDLE_MIN: Duration = Duration::from_secs(1);
const IDLE_MAX: Duration = Duration::from_secs(4);
/// For the log of a removed instance. It can still grow, since all logs look like that when the agent starts.
const IDLE_REMOVED_MAX: Duration = Duration::from_secs(3600);

/// How far a log has been shipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Place {
    /// `None` for an unread log that is older than shipping. What it lost before then is not a gap.
    position: Option<Position>,
    /// Its instance is gone, and this is its end.
    is_finished: bool,
    /// The time and the ordinal of the line before it.
    last: (u64, u32),
}

/// The lines of several logs.
#[derive(Default)]
pub(super) struct Batch {
    pub parts: Vec<(Arc<Kept>, Vec<Line>)>,
    /// More lines are waiting.
    pub has_more: bool,
}

impl Batch {
    pub fn lines(&self) -> u64 {
        self.parts.iter().map(|(_, lines)| lines.len() as u64).sum()
    }

    pub fn bytes(&self) -> usize {
        self.parts.iter().flat_map(|(_, lines)| lines).map(cost).sum()
    }
}

/// Lines that [`Queue::take`] has returned come again after [`Queue::rewind`] or a restart, until [`Queue::confirm`].
pub(super) struct Queue {
    source: Arc<dyn Source>,
    path: PathBuf,
    /// Sorted by id.
    logs: Vec<Arc<Kept>>,
    list_at: Duration,
    /// Nothing was ever shipped from this node.
    is_new: bool,
    confirmed: BTreeMap<String, Place>,
    is_saved: bool,
    taken: BTreeMap<String, Place>,
    taken_gaps: u64,
    /// Logs that were deleted before their end was shipped.
    lost: u64,
    /// When to read a log again, and the pause before then.
    idle: BTreeMap<String, (Duration, Duration)>,
    unreadable: BTreeMap<String, String>,
    /// The log that had the last turn.
    last: String,
}

impl Queue {
    pub fn open(source: Arc<dyn Source>, path: PathBuf) -> Result<Self, String> {
        let stored = durable::read(&path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let mut confirmed = stored.and_then(|bytes| {
            let warn = |error: &serde_json::Error| {
                tracing::warn!(path = %path.display(), %error, "the file is damaged; shipping all logs again");
            };
            serde_json::from_slice::<BTreeMap<String, Place>>(&bytes).inspect_err(warn).ok()
        });
        for log in source.list() {
            // A power cut can shorten a log, and an instance that returns can start a new one.
            if let Some(place) = confirmed.as_mut().and_then(|all| all.get_mut(&log.id))
                && let (Some(at), Ok(end)) = (place.position, source.end(&log))
                && at > end
            {
                place.position = (at.segment == end.segment).then_some(end);
            }
        }
        Ok(Self {
            source,
            path,
            logs: Vec::new(),
            list_at: Duration::ZERO,
            is_new: confirmed.is_none(),
            confirmed: confirmed.unwrap_or_default(),
            is_saved: true,
            taken: BTreeMap::new(),
            taken_gaps: 0,
            lost: 0,
            idle: BTreeMap::new(),
            unreadable: BTreeMap::new(),
            last: String::new(),
        })
    }

    fn list(&mut self) {
        let mut logs = self.source.list();
        logs.sort_by(|a, b| a.id.cmp(&b.id));
        let position = (!mem::take(&mut self.is_new)).then(Position::default);
        for log in &logs {
            if !self.confirmed.contains_key(&log.id) {
                self.confirmed.insert(log.id.clone(), Place { position, ..Place::default() });
                self.is_saved = false;
            }
        }
        let is_missing = |id: &&String| logs.binary_search_by(|log| log.id.cmp(id)).is_err();
        let missing: Vec<_> = self.confirmed.keys().filter(is_missing).cloned().collect();
        for id in &missing {
            let place = self.confirmed.remove(id).unwrap_or_default();
            self.lost += u64::from(!place.is_finished);
            self.taken.remove(id);
            self.idle.remove(id);
            self.unreadable.remove(id);
            self.is_saved = false;
        }
        self.logs = logs.into_iter().map(Arc::new).collect();
    }

    fn place(&self, id: &str) -> Place {
        self.taken.get(id).or_else(|| self.confirmed.get(id)).copied().unwrap_or_default()
    }

    /// The next lines, of about `limit` bytes. Logs take turns and get equal shares.
    pub fn take(&mut self, now: Duration, limit: usize) -> Batch {
        if now >= self.list_at {
            self.list();
            self.list_at = now + LIST_EVERY;
        }
        let (before, after) =
            self.logs.split_at(self.logs.partition_point(|log| log.id <= self.last));
        let is_due = |log: &&Arc<Kept>| {
            let idle = self.idle.get(&log.id);
            idle.is_none_or(|(at, pause)| *at <= now || (log.is_live && *pause > IDLE_MAX))
        };
        let due: Vec<_> = after.iter().chain(before).filter(is_due).cloned().collect();
        let share = (limit / due.len().max(1)).max(SHARE_BYTES_MIN).min(limit);
        let (mut batch, mut bytes) = (Batch::default(), 0);
        for log in due {
            if bytes >= limit {
                batch.has_more = true;
                break;
            }
            self.last.clone_from(&log.id);
            let (lines, has_more) = self.read(&log, share, now);
            batch.has_more |= has_more;
            bytes += lines.iter().map(cost).sum::<usize>();
            if !lines.is_empty() {
                batch.parts.push((log, lines));
            }
        }
        batch
    }

    /// Some lines of one log, and whether it has more. A log that cannot be read does not stop the others.
    fn read(&mut self, log: &Kept, share: usize, now: Duration) -> (Vec<Line>, bool) {
        let before = self.place(&log.id);
        let mut chunk = match self.source.read(log, before.position.unwrap_or_default(), share) {
            Ok(chunk) => chunk,
            Err(error) => {
                // A log that was deleted is left to the next listing.
                if error.kind() != io::ErrorKind::NotFound {
                    let why = format!("cannot read the log of {}: {error}", log.id);
                    self.unreadable.insert(log.id.clone(), why);
                }
                self.idle.insert(log.id.clone(), (now + IDLE_MIN, IDLE_MIN));
                return (Vec::new(), false);
            }
        };
        self.unreadable.remove(&log.id);
        let mut last = before.last;
        for line in &mut chunk.lines {
            line.ordinal = if line.at_ms == last.0 { last.1.saturating_add(1) } else { 0 };
            last = (line.at_ms, line.ordinal);
        }
        let place =
            Place { position: Some(chunk.end), last, is_finished: !log.is_live && !chunk.has_more };
        if place != before {
            self.taken.insert(log.id.clone(), place);
        }
        let checked = chunk.lines.iter().skip(before.position.is_none().into());
        self.taken_gaps += checked.filter(|line| line.is_after_gap).count() as u64;
        let max = if log.is_live { IDLE_MAX } else { IDLE_REMOVED_MAX };
        let pause = self.idle.remove(&log.id).map_or(IDLE_MIN, |(_, pause)| doubled(pause, max));
        if chunk.lines.is_empty() && !chunk.has_more {
            self.idle.insert(log.id.clone(), (now + pause, pause));
        }
        (chunk.lines, chunk.has_more)
    }

    /// `SHIP-1` The receiver has all that was taken. Returns the number of gaps that were passed.
    pub fn confirm(&mut self) -> u64 {
        self.is_saved &= self.taken.is_empty();
        self.confirmed.extend(mem::take(&mut self.taken));
        mem::take(&mut self.taken_gaps)
    }

    /// Returns to the confirmed places.
    pub fn rewind(&mut self) {
        for id in mem::take(&mut self.taken).keys() {
            self.idle.remove(id);
        }
        self.taken_gaps = 0;
    }

    /// The number of logs that were deleted before their end was shipped, since the last call.
    pub(crate) fn take_lost(&mut self) -> u64 {
        mem::take(&mut self.lost)
    }

    /// Why some log cannot be read.
    pub fn unreadable(&self) -> Option<String> {
        self.unreadable.values().next().cloned()
    }

    /// Stores the confirmed places, if they have changed.
    pub fn save(&mut self) -> Result<(), String> {
        if !self.is_saved {
            let bytes = serde_json::to_vec(&self.confirmed).map_err(io::Error::other);
            bytes.and_then(|bytes| durable::write(&self.path, &bytes, 0o600)).map_err(|error| {
                let path = self.path.display();
                format!("cannot write {path}, so a restart would send lines twice: {error}")
            })?;
            self.is_saved = true;
        }
        Ok(())
    }
}
