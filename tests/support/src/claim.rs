//! Numbers that only one test on the machine has at a time.

use std::fs::{self, File, TryLockError};

/// The sole use of one number of a named set, until it is dropped.
///
/// It is a lock on a file, so it holds against every test binary, and one that is killed releases its claims.
#[derive(Debug)]
pub struct Claim {
    number: u16,
    _lock: File,
}

impl Claim {
    /// Claims the first of `numbers` that is free in this set.
    pub fn first_free(set: &str, numbers: impl IntoIterator<Item = u16>) -> Option<Self> {
        let user = rustix::process::geteuid().as_raw();
        let dir = std::env::temp_dir().join(format!("palisade-test-{set}-{user}"));
        fs::create_dir_all(&dir).unwrap();

        for number in numbers {
            let path = dir.join(number.to_string());
            let file = File::create(&path).unwrap();
            match file.try_lock() {
                Ok(()) => return Some(Self { number, _lock: file }),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => {
                    panic!("cannot lock {}: {error}", path.display())
                }
            }
        }
        None
    }

    /// The number that was claimed.
    pub fn number(&self) -> u16 {
        self.number
    }
}
