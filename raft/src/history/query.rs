//! History queries: the state at a point in time, the lifetimes of records, and the times of revisions.
//!
//! # Invariants
//! - `HIST-8` A point-in-time query succeeds only if every version replaced since then is stored here. Otherwise the
//!   error gives the earliest readable revision, or the missing log entries.

use std::sync::Arc;

use palisade_state::View;

use super::{
    History, HistoryError, OldRow, Past,
    archive::Moment,
    rows::{Gap, Part},
};

/// The data needed to reconstruct a past state.
#[derive(Clone, Debug)]
pub struct Then {
    /// The moment.
    pub moment: Moment,
    /// A view at or after that moment. It supplies the rows that have not changed since.
    pub view: View,
    /// For each table, in order, the rows of that moment that have since been changed or deleted.
    pub ended: Vec<Vec<OldRow>>,
}

/// Replaced or deleted versions of a table's rows.
#[derive(Clone, Debug)]
pub struct Lives {
    /// Sorted by key, then by age.
    pub lives: Vec<(Vec<u8>, Past)>,
    /// A view that is not older than any of them.
    pub view: View,
    /// Every version replaced from this revision onward is included, except in the gaps.
    pub from_revision: u64,
    /// What is known to be missing.
    pub gaps: Vec<Gap>,
}

/// A filter on a version's key and bytes.
pub type Wanted = Arc<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

impl History {
    /// Reads the state at a revision.
    ///
    /// # Errors
    /// See [`HistoryError`]. Results are never partial.
    pub async fn then(
        &self,
        revision: u64,
        tables: Vec<&'static str>,
    ) -> Result<Then, HistoryError> {
        let view = self.known_at(revision).await?;
        let read = self.read(move |reader| {
            let ended: Result<Vec<_>, _> =
                tables.iter().map(|table| reader.ended(table, revision)).collect();
            Ok((ended?, reader.moment_of(revision)?))
        });
        let (ended, moment) = read.await?;
        // Versions may have expired during the read.
        self.known_at(revision).await?;
        let clock = moment.map_or(view.clock(), |moment| moment.clock);
        Ok(Then { moment: Moment { revision, clock }, view, ended })
    }

    /// The last moment at or before `at_ms`, in Unix milliseconds by the cluster's clock.
    ///
    /// # Errors
    /// See [`HistoryError`]. A time that has not passed by the cluster's clock is an error.
    pub async fn moment_at(&self, at_ms: u64) -> Result<Moment, HistoryError> {
        let view = self.published.view();
        let now_ms = view.clock().wall_ms;
        // A future entry could still have the same millisecond.
        if at_ms >= now_ms {
            return Err(HistoryError::NotYet { now_ms });
        }
        self.known_at(view.revision()).await?;
        let read = self.read(move |reader| Ok((reader.moment_at(at_ms)?, reader.first_ms()?)));
        let (moment, from_ms) = read.await?;
        let Moment { revision, clock } = moment.ok_or(HistoryError::TooEarly { from_ms })?;
        // Entries after the view's revision changed only the clock.
        Ok(Moment { revision: revision.min(view.revision()), clock })
    }

    /// The replaced or deleted versions of a table's rows that match `is_wanted`.
    ///
    /// # Errors
    /// See [`HistoryError`].
    pub async fn lives(
        &self,
        table: &'static str,
        is_wanted: Wanted,
    ) -> Result<Lives, HistoryError> {
        let view = self.known_at(self.published.view().revision()).await?;
        let read = self.read(move |reader| {
            let from = reader.progress.versions_from;
            let gaps = reader.gaps(Part::Versions, from, u64::MAX);
            Ok((reader.lives(table, &*is_wanted)?, from, gaps))
        });
        let (lives, from_revision, gaps) = read.await?;
        Ok(Lives { lives, view, from_revision, gaps })
    }

    /// The time of each revision in Unix milliseconds, where known.
    ///
    /// # Errors
    /// See [`HistoryError`].
    pub async fn times(&self, revisions: Vec<u64>) -> Result<Vec<Option<u64>>, HistoryError> {
        self.read(move |reader| {
            let time = |revision: &u64| {
                Ok(reader.moment_of(*revision)?.map(|moment| moment.clock.wall_ms))
            };
            revisions.iter().map(time).collect()
        })
        .await
    }
}
