//! `durable`: a copy that is recorded as done has its files and its own log on a disk that has synced them.

use palisade_state::Store;
use serde_json::Value;

use super::super::{
    Fleet,
    rows::{self, number, text},
    runner::Written,
};

/// The copies that a page of results has.
const PAGE_COPIES: u64 = 128;

impl Fleet {
    /// Checks the copies of a job that runners have run. Returns nothing if no replica has the newest state.
    pub(crate) fn check_durable(&self, job: &str) -> Option<()> {
        let pages = rows::all(&self.newest_replica()?.1.view(), "job_results");
        for (key, page) in pages.iter().filter(|(key, _)| key.starts_with(job)) {
            let first = key.rsplit('/').next()?.parse::<u64>().ok()? * PAGE_COPIES;
            for attempt in page["attempts"].as_array().into_iter().flatten() {
                self.check_attempt(first, page, attempt);
            }
        }
        Some(())
    }

    /// An attempt is stored as a list: its copy, number, ending, origin, two times, and the start and length of its log.
    fn check_attempt(&self, first_index: u64, page: &Value, attempt: &Value) {
        if text(page, &format!("/endings/{}/verdict", attempt[2])) != "done" {
            return;
        }
        let runner = text(page, &format!("/origins/{}/0", attempt[3]));
        let disks =
            self.machines().filter_map(|machine| machine.state().runners.get(runner).cloned());
        let Some(disk) = disks.last() else { return };

        let own =
            Written { index: first_index + number(attempt, "/0"), attempt: number(attempt, "/1") };
        let [start, length] = ["/6", "/7"].map(|field| number(attempt, field) as usize);
        let log = disk.synced().get(start..start + length).unwrap_or_default();
        self.eyes.verify("durable", !log.is_empty() && log.iter().all(|line| *line == own), || {
            format!("{own:?} is done, but the disk of runner {runner} has {log:?} for it")
        });
    }
}
