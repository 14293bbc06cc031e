//! Waits for something that a real process does.

use std::time::{Duration, Instant};

/// How long a test waits for anything. Only a test that fails waits this long, so it allows for a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(400);

/// Polls until `check` returns a value, and fails after [`DEADLINE`]. The failure names `what` was expected.
#[track_caller]
pub fn until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(begin.elapsed() < DEADLINE, "not within {} s: {what}", DEADLINE.as_secs());
        // Most checks start a program, so a long wait polls less often.
        std::thread::sleep((begin.elapsed() / 4).clamp(POLL_MIN, POLL_MAX));
    }
}
