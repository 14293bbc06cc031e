//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Page, Verb};

pub use crate::{
    schedule::methods::{ListSchedules, OneSchedule, ScheduleRecord},
    schedule::runs::RunRecord,
    schedule::{Missed, Overlap, ScheduleSpec},
};

/// Lists schedules.
pub static LIST_SCHEDULES: Endpoint<ListSchedules, Page<ScheduleRecord>> =
    Endpoint::new("schedules.list", Verb::Get, "/schedules");

/// Gets a schedule and its recent runs.
pub static GET_SCHEDULE: Endpoint<OneSchedule, ScheduleRecord> =
    Endpoint::new("schedules.get", Verb::Get, "/schedules/{name}");
