//! Reads the output of one copy, which is a range of its runner's log.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use palisade_contract::{Code, Context, Error, Result, method::ByteStream};
use palisade_history_wire::logs::{Cursor, Item, Position, Source};
use palisade_runner::split_log_position;
use palisade_state::View;

use super::{
    copies::Copies,
    results::{Attempt, LogRange, Origin, PAGE_COPIES, Page},
};
use crate::{StepRef, logs};

/// How often the node of a copy that runs is asked for more.
const POLL: Duration = Duration::from_millis(200);

/// One attempt of one copy.
#[derive(Clone)]
pub(crate) struct CopyLog {
    pub cx: Context,
    pub step: StepRef,
    pub index: u32,
    pub attempt: u32,
    pub follow: bool,
}

/// Where the output of an attempt is.
#[derive(PartialEq)]
enum Place {
    Ended(Origin, LogRange),
    /// It is the only task of its runner, so the rest of that log is its own.
    Alone(Origin, LogRange),
    /// It has not started, or the next task may have.
    Unknown,
    Nowhere,
}

fn position(at: u64) -> Position {
    let (file, offset) = split_log_position(at);
    Position::new(file, offset)
}

/// Adds a gap if the node has found less than the log should have. The node marks only a gap that a line follows.
fn with_missing_end(items: logs::Items, until: Option<Position>) -> logs::Items {
    let mark = move |item| match item {
        Item::End(cursors) if cursors.first().map(|cursor| cursor.position) < until => {
            Item::Gap { source: 0, at_ms: 0 }
        }
        other => other,
    };
    items.map_ok(mark).boxed()
}

/// How many attempts of a copy have started or ended; `None` if the sweep has no such copy.
pub(crate) fn attempts(view: &View, step: &StepRef, index: u32) -> Result<Option<u32>> {
    let page = Page::read(view, step, index / PAGE_COPIES)?;
    if let Some(last) = page.of(index).last().filter(|last| last.has_succeeded()) {
        return Ok(Some(last.number));
    }
    let copies = Copies::read(view, step.clone())?;
    let ended = page.of(index).last().map_or(0, |last| last.number);
    let latest = copies.under_way(index).map_or(ended, |(_, task)| task.attempt);
    Ok((index < copies.total).then_some(latest))
}

impl CopyLog {
    fn place(&self, view: &View) -> Result<Place> {
        let page = Page::read(view, &self.step, self.index / PAGE_COPIES)?;
        let ended = page.of(self.index);
        match ended.iter().find(|attempt| attempt.number == self.attempt) {
            Some(Attempt { log: LogRange::UNKNOWN, .. }) => {
                let detail = "its runner was lost before it said where this copy's output is";
                return Err(Error::new(Code::NotFound, detail));
            }
            Some(Attempt { origin: Some(origin), log, .. }) if !log.is_empty() => {
                return Ok(Place::Ended(origin.clone(), *log));
            }
            Some(_) => return Ok(Place::Nowhere),
            None if ended.last().is_some_and(|last| last.number > self.attempt) => {
                let detail = "only the logs of a copy's last 10 attempts are kept";
                return Err(Error::new(Code::NotFound, detail));
            }
            None => {}
        }

        let copies = Copies::read(view, self.step.clone())?;
        let Some((process, _)) = copies.under_way(self.index) else { return Ok(Place::Nowhere) };
        let alone = process.runner.as_ref().filter(|runner| runner.grant.tasks.0.len() == 1);
        Ok(match alone.zip(Origin::of(process)).filter(|_| process.has_log) {
            Some((runner, origin)) => {
                Place::Alone(origin, LogRange { start: runner.log_position, length: None })
            }
            None => Place::Unknown,
        })
    }

    /// Asks for the output after `cursor`. Also returns whether more can follow.
    async fn read(&self, cursor: Option<Cursor>) -> Result<(logs::Items, bool)> {
        loop {
            let place = self.place(&self.cx.store.view())?;
            let (origin, LogRange { start, length }) = match &place {
                Place::Ended(origin, log) | Place::Alone(origin, log) => (origin, *log),
                Place::Unknown => return Ok((stream::empty().boxed(), self.follow)),
                Place::Nowhere => return Ok((stream::empty().boxed(), false)),
            };
            let until = length.map(|length| position(start + length));
            let source = Source {
                id: origin.runner.key(),
                after: cursor.or(Some(Cursor { position: position(start), marker: 0 })),
                until,
                ..Source::default()
            };
            let items = logs::history(&self.cx, (&origin.node, &origin.node_name), source).await?;
            if matches!(place, Place::Ended(..)) {
                return Ok((with_missing_end(items, until), false));
            }
            // The node has fixed the end of its response by now. A later task would have been stored before that.
            if self.place(&self.cx.store.linearizable().await?)? == place {
                return Ok((items, self.follow));
            }
        }
    }

    /// A log that cannot be read is reported before the response begins.
    pub async fn open(self) -> Result<ByteStream> {
        let (items, has_more) = self.read(None).await?;
        let all = stream::try_unfold((self, items, has_more, None), |state| async move {
            let (log, mut items, mut has_more, mut cursor) = state;
            loop {
                match items.try_next().await? {
                    Some(Item::End(cursors)) => cursor = cursors.first().copied(),
                    Some(item) => return Ok(Some((item, (log, items, has_more, cursor)))),
                    None if !has_more => return Ok(None),
                    None => {
                        log.cx.rt.sleep(POLL).await;
                        (items, has_more) = log.read(cursor).await?;
                    }
                }
            }
        });
        Ok(logs::text(all.boxed()))
    }
}
