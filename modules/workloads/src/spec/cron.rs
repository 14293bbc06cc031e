//! Cron expressions, for backups and for the schedules of pipelines.

use jiff::{Timestamp, tz::TimeZone};
use palisade_contract::{Code, Error, Problems, Result};

const BYTES_MAX: usize = 256;

/// A cron expression and its time zone, as a user wrote them.
#[derive(Clone, Copy, Debug)]
pub struct Cron<'a> {
    expression: &'a str,
    zone: Option<&'a str>,
}

impl<'a> Cron<'a> {
    /// The default zone is UTC.
    #[must_use]
    pub fn new(expression: &'a str, zone: Option<&'a str>) -> Self {
        Self { expression, zone }
    }

    fn zone(self) -> Result<TimeZone, String> {
        let Some(name) = self.zone else { return Ok(TimeZone::UTC) };
        let unknown =
            || format!("there is no time zone {name:?}; use a name such as Europe/Berlin");
        TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(unknown)
    }

    fn parsed(self) -> Result<croner::Cron, String> {
        if self.expression.len() > BYTES_MAX || !self.expression.is_ascii() {
            return Err(format!("must be at most {BYTES_MAX} ASCII characters"));
        }
        let is_midnight = self.expression.trim().eq_ignore_ascii_case("@midnight");
        // "Sloppy" ranges are those without an end, such as `0/15`.
        let parser = croner::parser::CronParser::builder().sloppy_ranges(true).build();
        parser
            .parse(if is_midnight { "@daily" } else { self.expression })
            .map_err(|error| format!("is not a cron expression such as \"30 2 * * *\": {error}"))
    }

    /// Reports problems at the fields `field` and `timeZone` below `at`.
    pub fn check(self, at: &str, field: &str, problems: &mut Problems) {
        for (field, problem) in [(field, self.parsed().err()), ("timeZone", self.zone().err())] {
            if let Some(message) = problem {
                problems.add(format!("{at}/{field}"), message);
            }
        }
    }

    /// The first due time after a time, in wall-clock milliseconds; nothing if there is none.
    ///
    /// # Errors
    /// The expression or the zone is invalid.
    pub fn next_after(self, wall_ms: u64) -> Result<Option<u64>> {
        let invalid = |why| Error::new(Code::InvalidInput, why);
        let cron = self.parsed().map_err(invalid)?;
        let zone = self.zone().map_err(invalid)?;
        let from =
            i64::try_from(wall_ms / 1000).ok().and_then(|at| Timestamp::from_second(at).ok());
        let next =
            from.and_then(|from| cron.find_next_occurrence(&from.to_zoned(zone), false).ok());
        Ok(next.and_then(|next| u64::try_from(next.timestamp().as_millisecond()).ok()))
    }
}
