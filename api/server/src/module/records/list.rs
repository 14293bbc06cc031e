//! Pages of numbered records. Records that the state has trimmed are read from this replica's history.
//!
//! # Invariants
//! - `TEN-2` A page has every matching record in its range, or reports which ones this replica lacks. Nothing is
//!   omitted silently.

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Error, MethodContext, Problem, Result,
    past::{History, Reach},
};
use palisade_state::{
    View,
    cursor::{Cursor, CursorError},
};

use super::{ListRecords, NumberedPage, RECORDS_DEFAULT};

/// Records that are read from history at once.
pub(super) const PAGE: usize = 1000;

/// Numbered records that were read.
pub(super) type Kept<R> = BoxFuture<'static, Result<Vec<(u64, R)>>>;

/// A kind of numbered record.
pub(super) trait Numbered: Sized + Send + 'static {
    /// The record's type in the state.
    type Record: Clone + Send + 'static;

    /// The first sequence number in a view, and the last one assigned.
    fn ends(view: &View) -> (Option<u64>, u64);

    /// A view's records from a sequence number onward.
    fn in_memory(
        view: &View,
        from: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, &Self::Record)> + Send;

    /// The first and last sequence numbers in history.
    fn reach(reach: Reach) -> Option<(u64, u64)>;

    /// Up to [`PAGE`] records from history, from a sequence number onward.
    fn kept(history: &dyn History, from: u64) -> Kept<Self::Record>;

    /// A record's tenant.
    fn tenant(record: &Self::Record) -> &str;

    /// Converts a record into its response type.
    fn shown(seq: u64, record: Self::Record) -> Self;
}

/// Where a page starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begin {
    /// At the newest records that fit the limit.
    Newest,
    /// At the oldest retained record.
    Oldest,
    /// At this sequence number.
    At(u64),
}

/// The records found, and where the page must stop early.
pub(super) struct Found<R> {
    pub(super) records: Vec<(u64, R)>,
    /// The records after this number are not available on this replica.
    stopped: Option<u64>,
}

fn invalid(pointer: &str, message: String) -> Error {
    Error::invalid(vec![Problem { pointer: pointer.to_owned(), message }])
}

pub(super) async fn list<N: Numbered>(
    cx: MethodContext,
    view: View,
    request: ListRecords,
) -> Result<NumberedPage<N>> {
    let (first, last) = N::ends(&view);
    let oldest = first.unwrap_or(last.saturating_add(1));
    let limit = usize::try_from(request.limit.unwrap_or(RECORDS_DEFAULT)).unwrap_or(usize::MAX);
    let asked = Asked(request);
    if let Some(before) = asked.0.before {
        let mut found = asked.newest_before::<N>(&cx, &view, before, limit + 1).await?;
        let older = found.len() > limit;
        found.truncate(limit);
        found.reverse();
        return Ok(records(&view, Found { records: found, stopped: None }, limit, older));
    }

    let begin = asked.begin(&view, last)?;
    let mut found = Found { records: vec![], stopped: None };
    let from = match begin {
        Begin::Newest => asked.newest::<N>(&view, last, limit),
        Begin::Oldest => 0,
        Begin::At(from) => from,
    };
    if begin != Begin::Newest && from < oldest && oldest > 1 {
        found = asked.past::<N>(&cx, begin, oldest, limit).await?;
    }
    if found.stopped.is_none() {
        let is_wanted = |(_, record): &(u64, &N::Record)| asked.is_wanted::<N>(record);
        let missing = (limit + 1).saturating_sub(found.records.len());
        let more = N::in_memory(&view, from).filter(is_wanted).take(missing);
        found.records.extend(more.map(|(seq, record)| (seq, record.clone())));
    }
    let older = begin == Begin::Newest && from > 1;
    Ok(records(&view, found, limit, older))
}

fn records<N: Numbered>(
    view: &View,
    found: Found<N::Record>,
    limit: usize,
    older: bool,
) -> NumberedPage<N> {
    let Found { mut records, stopped } = found;
    let is_more = records.len() > limit;
    records.truncate(limit);
    let behind = match (records.last(), stopped) {
        (Some((last, _)), _) if is_more => Some(*last),
        (_, stopped) => stopped,
    };
    NumberedPage {
        items: records.into_iter().map(|(seq, record)| N::shown(seq, record)).collect(),
        next_cursor: behind.map(|seq| Cursor::at(view, seq).to_string()),
        older,
    }
}

/// A request, with the steps that find its page.
pub(super) struct Asked(pub ListRecords);

impl Asked {
    fn is_wanted<N: Numbered>(&self, record: &N::Record) -> bool {
        self.0.tenant.as_ref().is_none_or(|tenant| tenant == N::tenant(record))
    }

    /// Where the page starts. `last` is the last sequence number assigned.
    pub(super) fn begin(&self, view: &View, last: u64) -> Result<Begin> {
        match (&self.0.cursor, self.0.from) {
            (Some(text), _) => text
                .parse::<Cursor>()
                .and_then(|cursor| cursor.next_among(view, Some(1), last))
                .map(Begin::At)
                .map_err(|error| self.refused(&error)),
            (None, Some(0)) => Ok(Begin::Oldest),
            (None, Some(from)) => Ok(Begin::At(from)),
            (None, None) => Ok(Begin::Newest),
        }
    }

    /// The sequence number of the oldest of the newest `limit` records. A tenant's records are searched for in all of
    /// memory, however many others came after them.
    fn newest<N: Numbered>(&self, view: &View, last: u64, limit: usize) -> u64 {
        if self.0.tenant.is_none() {
            let limit = u64::try_from(limit).unwrap_or(u64::MAX);
            return last.saturating_add(1).saturating_sub(limit).max(1);
        }
        let is_wanted = |(_, record): &(u64, &N::Record)| self.is_wanted::<N>(record);
        let newest = N::in_memory(view, 0).rev().filter(is_wanted).take(limit).last();
        newest.map_or(last.saturating_add(1), |(seq, _)| seq)
    }

    /// Up to `count` matching records below `before`, newest first.
    async fn newest_before<N: Numbered>(
        &self,
        cx: &MethodContext,
        view: &View,
        before: u64,
        count: usize,
    ) -> Result<Vec<(u64, N::Record)>> {
        let mut found: Vec<_> = N::in_memory(view, 0)
            .rev()
            .filter(|(seq, record)| *seq < before && self.is_wanted::<N>(record))
            .take(count)
            .map(|(seq, record)| (seq, record.clone()))
            .collect();

        let reach = cx.context.ports.history.filled().and_then(|history| N::reach(history.reach()));
        let Some((first_kept, _)) = reach.filter(|(_, last)| *last > 0) else { return Ok(found) };
        let (first_in_memory, last) = N::ends(view);
        let mut until = first_in_memory.unwrap_or(last.saturating_add(1)).min(before);
        // History reads only forward, so it is read in windows. A tenant's records can be far apart.
        while found.len() < count && until > first_kept {
            let width = if self.0.tenant.is_some() { PAGE } else { count - found.len() };
            let from = until.saturating_sub(width as u64).max(first_kept);
            let window = self.past::<N>(cx, Begin::At(from), until, width).await?;
            if let Some(stopped) = window.stopped {
                return Err(self.unknown(stopped + 1, stopped + 1, until));
            }
            found.extend(window.records.into_iter().rev());
            until = from;
        }
        found.truncate(count);
        Ok(found)
    }

    /// Reads up to `limit` + 1 matching records from history, below `until`, where memory starts.
    pub(super) async fn past<N: Numbered>(
        &self,
        cx: &MethodContext,
        begin: Begin,
        until: u64,
        limit: usize,
    ) -> Result<Found<N::Record>> {
        let mut found = Found { records: vec![], stopped: None };
        let history = match (cx.context.ports.history.get(), begin) {
            (Ok(history), _) => history,
            // A process without the history port has never kept any.
            (Err(_), Begin::At(from)) => return Err(self.left_memory(from, until)),
            (Err(_), _) => return Ok(found),
        };
        let reach = N::reach(history.reach()).filter(|(_, last)| *last > 0);
        let (first, _) = reach.ok_or_else(|| self.no_history(until))?;
        let mut next = match begin {
            Begin::At(from) if from < first.min(until) => {
                return Err(self.unknown(from, first.min(until) - 1, until));
            }
            Begin::At(from) => from,
            _ => first,
        };
        while next < until {
            let page = N::kept(&**history, next).await?;
            let before = next;
            for (seq, record) in page {
                if seq != next || seq >= until {
                    break;
                }
                next = seq + 1;
                if self.is_wanted::<N>(&record) {
                    found.records.push((seq, record));
                }
                if found.records.len() > limit {
                    return Ok(found);
                }
            }
            if next == before {
                return self.stopped::<N>(found, (begin, next, until));
            }
        }
        Ok(found)
    }

    /// Handles a gap in this replica's history: returns the records found so far, or an error if there are none.
    fn stopped<N: Numbered>(
        &self,
        mut found: Found<N::Record>,
        (begin, next, until): (Begin, u64, u64),
    ) -> Result<Found<N::Record>> {
        found.stopped = match &self.0.tenant {
            // `TEN-1`: do not reveal how far other tenants' records go.
            Some(_) => found.records.last().map(|(seq, _)| *seq),
            None if begin == Begin::At(next) => None,
            None => Some(next - 1),
        };
        if found.stopped.is_some() { Ok(found) } else { Err(self.unknown(next, next, until)) }
    }

    fn pointer(&self) -> &'static str {
        match (&self.0.cursor, self.0.before) {
            (Some(_), _) => "/cursor",
            (_, Some(_)) => "/before",
            _ => "/from",
        }
    }

    fn left_memory(&self, from: u64, oldest: u64) -> Error {
        let message = match &self.0.tenant {
            None => format!(
                "record {from} is no longer in memory, and the oldest available is {oldest}; \
                 start there, or at 0 for the oldest"
            ),
            Some(_) => "the requested records are no longer in memory; start at 0 for the oldest"
                .to_owned(),
        };
        invalid(self.pointer(), message)
    }

    fn elsewhere(&self, message: String) -> Error {
        let problem = Problem { pointer: self.pointer().to_owned(), message: message.clone() };
        let mut error = Error::new(Code::Unavailable, message);
        error.problems = vec![problem];
        error
    }

    /// The error when history is not open or is disabled.
    fn no_history(&self, oldest: u64) -> Error {
        let here = match &self.0.tenant {
            None => format!("; memory starts at {oldest}"),
            Some(_) => String::new(),
        };
        self.elsewhere(format!(
            "the requested records are no longer in memory, and this replica's history cannot be \
             read now{here}"
        ))
        .hint("try another replica, or retry in a moment; `palisade doctor` reports problems with history")
    }

    /// The error for records that this replica lacks and another may have.
    fn unknown(&self, from: u64, to: u64, oldest: u64) -> Error {
        let message = match &self.0.tenant {
            None if from == to => {
                format!("record {from} is not in this replica's history; memory starts at {oldest}")
            }
            None => format!(
                "records {from} to {to} are not in this replica's history: they are older than it \
                 retains, or the replica missed them; memory starts at {oldest}"
            ),
            Some(_) => "some of the requested records are not in this replica's history".to_owned(),
        };
        let mut error = self.elsewhere(message).hint(
            "another replica may have them; on this one, start at 0 for the oldest retained \
             record, or after the gap",
        );
        error.retryable = false;
        error
    }

    fn refused(&self, error: &CursorError) -> Error {
        let message = match (&self.0.tenant, error) {
            (Some(_), CursorError::Ahead { seq, .. }) => {
                format!(
                    "the cursor is at {seq}, which this replica has not reached; use a replica \
                     that is further ahead"
                )
            }
            _ => error.to_string(),
        };
        match error {
            CursorError::Ahead { .. } => Error::new(Code::Unavailable, message),
            _ => invalid("/cursor", message),
        }
    }
}
