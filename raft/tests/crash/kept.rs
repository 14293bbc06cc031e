//! Checks a child's durable history. The child reports it and must find it after a crash, because the state evicts what
//! history has persisted.
//!
//! The check uses record versions, which exist nowhere else once a snapshot covers the log.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use palisade_raft::{
    Replica,
    history::{HistoryStatus, Part},
};

/// How far a child's history reached, as it last reported. If this is set, the child writes its history immediately.
pub const KEPT: &str = "PALISADE_CRASH_KEPT";
const PAUSE: Duration = Duration::from_millis(3);
/// How many pauses to wait for history to open.
const PAUSES: u32 = 10_000;

/// How far it reaches, and how many log entries below that it lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    pub through: u64,
    pub missing: u64,
}

impl Kept {
    pub fn parse(text: &str) -> Option<Self> {
        let (through, missing) = text.split_once(',')?;
        Some(Self { through: through.parse().ok()?, missing: missing.parse().ok()? })
    }

    pub fn text(&self) -> String {
        format!("{},{}", self.through, self.missing)
    }

    /// The value that the parent passed, if it checks history.
    pub fn wanted() -> Option<Self> {
        std::env::var(KEPT).ok().and_then(|text| Self::parse(&text))
    }

    /// What a status says of the entries up to `through`.
    fn up_to(status: &HistoryStatus, through: u64) -> Option<Self> {
        let (from, reaches) = status.versions?;
        let through = through.min(reaches);
        let gaps = status.gaps.iter().filter(|gap| gap.part() == Part::Versions);
        let lacks = |from: u64, to: u64| (to.min(through) + 1).saturating_sub(from);
        let missing =
            lacks(1, from.saturating_sub(1)) + gaps.map(|gap| lacks(gap.from, gap.to)).sum::<u64>();
        Some(Self { through, missing })
    }

    /// Checks that a restarted replica still has it.
    pub async fn find(&self, replica: &Replica) -> Result<(), String> {
        for _ in 0..PAUSES {
            let status = replica.history().status();
            if let Some(found) = Self::up_to(&status, self.through) {
                let is_there = found.through == self.through && found.missing <= self.missing;
                return if is_there {
                    Ok(())
                } else {
                    Err(format!("history has {found:?}, durable was {self:?}: {status:?}"))
                };
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(format!("history does not open: {:?}", replica.history().status()))
    }
}

/// Reports whenever the history passes one of the `written` revisions. Entries after that one may have changed nothing,
/// and history passes those in memory alone.
pub async fn tell(replica: &Replica, written: &Mutex<BTreeSet<u64>>) {
    let mut told = Kept::default();
    loop {
        let status = replica.history().status();
        let reaches = status.versions.map_or(0, |(_, through)| through);
        let last = written.lock().unwrap().range(..=reaches).next_back().copied();
        if let Some(now) = last.and_then(|last| Kept::up_to(&status, last))
            && now != told
        {
            told = now;
            println!("kept {}", now.text());
        }
        tokio::time::sleep(PAUSE).await;
    }
}
