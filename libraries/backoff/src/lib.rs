//! Pauses that double between retries.
//!
//! Nothing here reads a clock or draws a random number, so the state machine and the simulator can use it. A caller
//! adds its own jitter.

use std::time::Duration;

/// Exponential backoff: `first`, doubled this many times, and at most `max`.
#[must_use]
pub fn backoff(first: Duration, doublings: u32, max: Duration) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(doublings)).min(max)
}

/// [`backoff`] in milliseconds.
#[must_use]
pub fn backoff_ms(first: u64, doublings: u32, max: u64) -> u64 {
    first.saturating_mul(2_u64.saturating_pow(doublings)).min(max)
}

/// The pause after this one, for a caller that keeps its last pause and not a count.
#[must_use]
pub fn doubled(pause: Duration, max: Duration) -> Duration {
    backoff(pause, 1, max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_millis(200);
    const MAX: Duration = Duration::from_secs(1);

    #[test]
    fn each_form_doubles_up_to_the_maximum() {
        let mut pause = FIRST;
        for (doublings, ms) in (0..).zip([200, 400, 800, 1000, 1000]) {
            assert_eq!(backoff_ms(200, doublings, 1000), ms);
            assert_eq!(backoff(FIRST, doublings, MAX), Duration::from_millis(ms));
            assert_eq!(pause, Duration::from_millis(ms));
            pause = doubled(pause, MAX);
        }
    }

    #[test]
    fn no_count_of_failures_overflows() {
        for doublings in [31, 32, 63, 64, u32::MAX] {
            assert_eq!(backoff(FIRST, doublings, MAX), MAX);
            assert_eq!(backoff_ms(200, doublings, 1000), 1000);
        }
        assert_eq!(doubled(Duration::MAX, Duration::MAX), Duration::MAX);
    }

    #[test]
    fn the_maximum_also_limits_the_first_pause() {
        assert_eq!(backoff(MAX, 0, FIRST), FIRST);
        assert_eq!(backoff_ms(1000, 0, 200), 200);
    }
}
