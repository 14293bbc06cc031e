//! Admits tests with real processes by the CPU time that they need, so that together they do not overload the machine.
//!
//! The machine has a few shares for each core. A share is a lock on a file, so all test binaries draw on the same ones,
//! and a binary that is killed returns its own.

use std::{
    cell::OnceCell,
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Replaces the number of shares.
const SHARES_VARIABLE: &str = "PALISADE_TEST_SHARES";
const SHARES_PER_CORE: usize = 8;
const WAIT_LIMIT: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_millis(20);

/// What a test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weight {
    /// An agent or a driver with a few processes.
    Agent = 1,
    /// One replica with its agents, or containers in a shared engine.
    Machine = 2,
    /// Three replicas, or an engine of its own.
    Cluster = 3,
    /// A stream of requests that fails if any process is kept waiting for seconds.
    Traffic = 7,
}

impl Weight {
    fn shares(self) -> usize {
        match self {
            Self::Agent => 1,
            Self::Machine => 2,
            Self::Cluster => 3,
            Self::Traffic => 13,
        }
    }
}

/// Waits until the machine can take this test. The calling thread keeps its shares until it ends.
///
/// Only a thread's first call counts, since waiting with shares in hand could deadlock. Fixtures call this, so a test
/// that is heavier than its first fixture calls it before them. Call it from only one of a test's threads.
pub fn admit(weight: Weight) {
    // A runtime's threads work for a test that has its shares already, and whose deadlines are running.
    if std::thread::current().name().is_some_and(|name| name.starts_with("tokio-")) {
        return;
    }

    thread_local! {
        static HELD: OnceCell<Vec<File>> = const { OnceCell::new() };
    }
    HELD.with(|held| {
        held.get_or_init(|| Shares::of_machine().wait_for(weight.shares()));
    });
}

struct Shares {
    dir: PathBuf,
    count: usize,
}

impl Shares {
    fn of_machine() -> Self {
        let user = rustix::process::geteuid().as_raw();
        let dir = std::env::temp_dir().join(format!("palisade-test-shares-{user}"));
        fs::create_dir_all(&dir).unwrap();

        let count = match std::env::var(SHARES_VARIABLE) {
            Ok(text) => match text.parse() {
                Ok(count) if count > 0 => count,
                _ => panic!("{SHARES_VARIABLE} must be a positive number, not {text:?}"),
            },
            Err(_) => SHARES_PER_CORE * std::thread::available_parallelism().unwrap().get(),
        };
        Self { dir, count }
    }

    fn wait_for(&self, wanted: usize) -> Vec<File> {
        // One test takes shares at a time, so that light tests cannot keep a heavy one out.
        let turn = File::create(self.dir.join("turn")).unwrap();
        turn.lock().unwrap();

        let begin = Instant::now();
        loop {
            if let Some(taken) = self.try_take(wanted) {
                return taken;
            }
            assert!(
                begin.elapsed() < WAIT_LIMIT,
                "other tests keep the locks in {}",
                self.dir.display()
            );
            std::thread::sleep(POLL);
        }
    }

    /// A test that is heavier than the machine gets all of it.
    fn try_take(&self, wanted: usize) -> Option<Vec<File>> {
        let wanted = wanted.min(self.count);
        let free = (0..self.count).filter_map(|share| try_lock(&self.dir.join(share.to_string())));
        let taken: Vec<File> = free.take(wanted).collect();
        (taken.len() == wanted).then_some(taken)
    }
}

fn try_lock(path: &Path) -> Option<File> {
    let file = File::create(path).unwrap();
    match file.try_lock() {
        Ok(()) => Some(file),
        Err(TryLockError::WouldBlock) => None,
        Err(TryLockError::Error(error)) => panic!("cannot lock {}: {error}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_admitted_only_while_their_weights_fit() {
        let dir = tempfile::tempdir().unwrap();
        let shares = Shares { dir: dir.path().to_owned(), count: 5 };

        let first = shares.wait_for(3);
        assert!(shares.try_take(3).is_none());
        let second = shares.try_take(2).unwrap();
        assert!(shares.try_take(1).is_none());

        drop((first, second));
        assert_eq!(shares.wait_for(7).len(), 5);
    }
}
