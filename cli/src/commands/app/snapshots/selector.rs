//! Chooses a snapshot by its id or by a time, and prints times that choose the same one again.

use std::{str::FromStr, time::Duration};

use jiff::{
    Timestamp, Zoned,
    civil::{DateTime, Time},
    tz::TimeZone,
};
use palisade_apps::api::AppSnapshot;
use palisade_client::Client;

use super::record::{self, taken_at};
use crate::{
    commands::app::target::Target,
    output::{Exit, Failure, Outcome},
    qualified::is_snapshot_id,
};

/// The value of a flag that names a snapshot.
#[derive(Clone, Debug)]
pub(in crate::commands::app) enum Selector {
    Id(String),
    /// The newest snapshot at or before this time.
    Until(Timestamp),
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if is_snapshot_id(text) {
            return Ok(Self::Id(text.to_owned()));
        }
        let now = Timestamp::now().to_zoned(TimeZone::system());
        parse_time(text, &now).map(Self::Until).ok_or_else(|| {
            "expected an id from `palisade app snapshots`, an age such as '5m', or a time such as '23:02' or '2027-01-04 14:00'"
                .to_owned()
        })
    }
}

impl Selector {
    /// The id of the snapshot that it means.
    pub async fn id(self, client: &Client, target: &Target) -> Outcome<String> {
        let time = match self {
            Self::Id(id) => return Ok(id),
            Self::Until(time) => time,
        };
        let all = record::read(client, target).await?.value.snapshots;
        if let Some(snapshot) = newest_until(&all, time) {
            return Ok(snapshot.id.clone());
        }

        let time = format_time(time, &TimeZone::system(), 0);
        Err(Failure::new(
            Exit::NotFound,
            format!("app {} has no snapshot at or before {time}", target.name),
        )
        .hint(format!("`palisade app snapshots {}` lists those that it has", target.argument())))
    }
}

/// A time without a fraction includes its whole second, because printed times are rounded down.
fn parse_time(text: &str, now: &Zoned) -> Option<Timestamp> {
    if let Ok(age_ms) = palisade_values::duration::parse(text) {
        return now.timestamp().checked_sub(Duration::from_millis(age_ms)).ok();
    }
    let time = match text.parse::<Timestamp>() {
        Ok(time) => time,
        // A civil time would ignore a zone's name in brackets.
        Err(_) if text.contains('[') => text.parse::<Zoned>().ok()?.timestamp(),
        Err(_) => match text.parse::<DateTime>() {
            Ok(local) => local.to_zoned(now.time_zone().clone()).ok()?.timestamp(),
            Err(_) => last_time_of_day(text, now)?,
        },
    };
    if text.contains(['.', ',']) {
        return Some(time);
    }
    Timestamp::from_millisecond(time.as_millisecond() + 999).ok()
}

/// When the clock last showed a time such as `23:02`. Just after midnight, that was yesterday.
fn last_time_of_day(text: &str, now: &Zoned) -> Option<Timestamp> {
    // The parser would also take a bare number for an hour, and would ignore an offset.
    let is_plain =
        text.contains(':') && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b':');
    let padded = if text.find(':') == Some(1) { format!("0{text}") } else { text.to_owned() };
    let time = padded.parse::<Time>().ok().filter(|_| is_plain)?;

    let day = if time <= now.time() { now.date() } else { now.date().yesterday().ok()? };
    Some(day.to_datetime(time).to_zoned(now.time_zone().clone()).ok()?.timestamp())
}

fn newest_until(all: &[AppSnapshot], time: Timestamp) -> Option<&AppSnapshot> {
    all.iter()
        .filter(|snapshot| taken_at(snapshot) <= time && !snapshot.partial)
        .max_by_key(|snapshot| taken_at(snapshot))
}

/// It has an offset, because an hour occurs twice when the clocks go back.
fn format_time(time: Timestamp, zone: &TimeZone, decimals: usize) -> String {
    match zone.to_offset(time) {
        offset if offset.is_zero() => format!("{time:.decimals$}"),
        offset => format!("{:.decimals$}", time.display_with_offset(offset)),
    }
}

/// A snapshot's time, with milliseconds only if another of `all` is from the same second.
pub(in crate::commands::app) fn time_of(
    snapshot: &AppSnapshot,
    all: &[AppSnapshot],
    zone: &TimeZone,
) -> String {
    let second = taken_at(snapshot).as_second();
    let is_shared =
        all.iter().any(|other| other.id != snapshot.id && taken_at(other).as_second() == second);
    format_time(taken_at(snapshot), zone, if is_shared { 3 } else { 0 })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    /// The clocks go back at 01:00 UTC on that day.
    fn snapshots() -> Vec<AppSnapshot> {
        let records = ["13:00:00.900", "13:00:00.000", "01:30:00.700", "00:30:00.700"]
            .map(|time| json!({"id": time, "createdAt": format!("2027-10-31T{time}Z")}));
        crate::samples::sample(json!(records))
    }

    fn chosen(text: &str) -> Option<String> {
        let now = "2027-10-31T13:04:00Z".parse::<Timestamp>().unwrap().to_zoned(berlin());
        newest_until(&snapshots(), parse_time(text, &now).unwrap())
            .map(|snapshot| snapshot.id.clone())
    }

    #[test]
    fn no_time_selects_a_partial_snapshot() {
        let mut all = snapshots();
        all[0].partial = true;
        assert_eq!(newest_until(&all, taken_at(&all[0])).unwrap().id, all[1].id);
    }

    #[test]
    fn a_printed_time_selects_its_row() {
        let all = snapshots();
        for snapshot in &all {
            assert_eq!(chosen(&time_of(snapshot, &all, &berlin())).unwrap(), snapshot.id);
        }
    }

    #[test]
    fn a_time_is_local_unless_it_has_an_offset() {
        assert_eq!(chosen("2027-10-31 13:59").unwrap(), "01:30:00.700");
        assert_eq!(chosen("2027-10-31 14:00").unwrap(), "13:00:00.900");
        assert_eq!(chosen("2027-10-31 13:59Z").unwrap(), "13:00:00.900");
        assert_eq!(chosen("2027-10-31 05:00+05:00"), None);
    }

    #[test]
    fn an_age_and_a_time_of_day_count_back_from_now() {
        assert_eq!(chosen("3m").unwrap(), "13:00:00.900");
        assert_eq!(chosen("5m").unwrap(), "01:30:00.700");
        assert_eq!(chosen("14:00").unwrap(), "13:00:00.900");
        assert_eq!(chosen("9:00").unwrap(), "01:30:00.700");
        assert_eq!(chosen("23:02"), None, "that was yesterday");
    }

    #[test]
    fn other_text_is_refused() {
        for text in ["", "3", "yesterday", "14", "25:00", "14:00+02:00", "2027-13-01 10:00"] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }
}
