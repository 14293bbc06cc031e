//! The commands `palisade schedule`.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};
use palisade_state::json::from_newer_value;
use serde_json::Value;

use super::runs::RunRecord;

fn next_run(schedule: &Value) -> String {
    let next = schedule["nextRunAt"].as_str().unwrap_or_default();
    if schedule["paused"] == true { "paused" } else { next }.to_owned()
}

fn run_state(run: &Value) -> String {
    from_newer_value::<RunRecord>(run).map_or("unknown", |run| run.shown_state()).to_owned()
}

/// Why the latest due time got no run, or else why the last run failed.
fn message(schedule: &Value) -> String {
    let skipped = schedule["message"].as_str().filter(|text| !text.is_empty());
    skipped.or(schedule["lastResult"]["error"].as_str()).unwrap_or_default().to_owned()
}

pub(crate) fn commands() -> CliGroup {
    let tenant = || CliArg::flag("tenant", "Tenant").value_name("NAME");
    let one = || [CliArg::positional("name", "Name").value_name("SCHEDULE"), tenant()];
    let each = || [CliArg::each("name", "Names").value_name("SCHEDULE"), tenant()];
    let runs = CliCommand::new("runs", "schedules.get")
        .about("List the recent runs of a schedule, newest first")
        .args(one())
        .rows(|schedule| schedule["runs"].as_array().cloned().unwrap_or_default())
        .columns([
            CliColumn::text("JOB", "/job"),
            CliColumn::new("STATE", Cell::Computed(run_state)),
            CliColumn::new("MANUAL", Cell::YesNo("/manual")),
            CliColumn::text("SUBMITTED", "/createdAt"),
            CliColumn::text("FINISHED", "/finishedAt"),
            CliColumn::text("ERROR", "/error"),
        ]);
    CliGroup::new("schedule")
        .about("Inspect, run, pause and remove schedules; `job submit` creates them")
        .alias("schedules")
        .name_at("/name")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("CRON", "/spec/schedule/cron"),
            CliColumn::new("NEXT RUN", Cell::Computed(next_run)),
            CliColumn::text("LAST JOB", "/lastJob"),
            CliColumn::text("LAST RESULT", "/lastResult/state"),
            CliColumn::new("MESSAGE", Cell::Computed(message)),
        ])
        .command(CliCommand::new("ls", "schedules.list").alias("list").args([tenant()]))
        .command(CliCommand::new("show", "schedules.get").alias("get").args(one()))
        // The CLI has its own implementation of this command, which reads variables and follows the job.
        .command(CliCommand::new("run", "schedules.run").args(one()))
        .command(runs)
        .command(CliCommand::new("pause", "schedules.pause").args(each()).done("paused"))
        .command(CliCommand::new("resume", "schedules.resume").args(each()).done("resumed"))
        .command(
            CliCommand::new("rm", "schedules.remove").alias("remove").args(each()).done("removed"),
        )
}
