//! Sends the lines of a response in batches.

use std::io;

use palisade_history_wire::logs::{Batch, Item, Text};

use super::search::Sink;

/// Turns consecutive lines into [`Item::Lines`]. Any other item sends them first, and a response ends with such an item.
pub(super) struct Batches<'a, S> {
    sink: &'a mut S,
    batch: Batch,
}

impl<'a, S: Sink> Batches<'a, S> {
    pub(super) fn new(sink: &'a mut S) -> Self {
        Self { sink, batch: Batch::default() }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.batch.take().map_or(Ok(()), |spans| self.sink.send(Item::Lines(spans)))
    }
}

impl<S: Sink> Sink for Batches<'_, S> {
    fn send(&mut self, item: Item) -> io::Result<()> {
        match item {
            Item::Line { source, at_ms, stderr, partial: false, data: Text::Utf8(line) } => {
                self.batch.add_line(source, at_ms, stderr, line);
                if self.batch.is_full() { self.flush() } else { Ok(()) }
            }
            other => self.flush().and_then(|()| self.sink.send(other)),
        }
    }

    fn check(&self) -> io::Result<()> {
        self.sink.check()
    }
}
