//! Settings for tests: posing as another release, and timers for a busy machine. Release builds do not include this.

use std::time::Duration;

use palisade_cli::output::{Failure, Outcome};
use palisade_raft::{Build, Tuning};

/// `VERSION/FORMAT`: the release, and the newest format of the log that it reads.
const VARIABLE: &str = "PALISADE_REHEARSED_BUILD";

/// Selects timers for a machine on which other tests keep a replica from running for longer than a heartbeat.
const BUSY_VARIABLE: &str = "PALISADE_TEST_BUSY_MACHINE";

/// Lengthens the default timers, if the environment asks for it.
pub(super) fn allow_for_load(tuning: &mut Tuning) {
    if std::env::var_os(BUSY_VARIABLE).is_some() && *tuning == Tuning::default() {
        let ms = Duration::from_millis;
        (tuning.heartbeat, tuning.silence) = (ms(400), Some(ms(1_600)));
        (tuning.election_min, tuning.election_max) = (ms(1_300), ms(2_000));
    }
}

fn parse(text: &str) -> Option<Build> {
    let (version, format) = text.split_once('/')?;
    Some(Build { version: version.to_owned(), format_max: format.parse().ok()?, newer: vec![] })
}

/// Lets the replica run as the release that the environment names, if it names one.
pub(super) fn rehearse(tuning: &mut Tuning) -> Outcome {
    let Ok(text) = std::env::var(VARIABLE) else { return Ok(()) };
    let usage = || Failure::usage(format!("{VARIABLE} must be VERSION/FORMAT, got {text:?}"));
    tuning.build = parse(&text).ok_or_else(usage)?;
    let (version, format) = (tuning.build.version.as_str(), tuning.build.format_max);
    tracing::warn!(version, format, "this replica is simulating another release");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rehearsed_build_has_a_version_and_a_format() {
        let build = parse("0.2.0/2").unwrap();
        assert_eq!((build.version.as_str(), build.format_max), ("0.2.0", 2));
        assert!(parse("0.2.0").is_none() && parse("0.2.0/x").is_none());
    }
}
