//! Tests a backup by running a clone from the store alone.
//!
//! `job` creates the clone, records the result and removes the clone. `weekly` starts that unasked, if `room` allows it.
//!
//! # Invariants
//! - `CLONE-4` However a test ends, its clone is removed with its data.

pub mod job;
mod room;
pub mod weekly;

use palisade_contract::{Finding, Result, Severity};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    records::{APPS, AppRow},
    snapshots::Snapshot,
};

/// The result of a test of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "AppBackupTest")]
pub struct Test {
    /// The snapshot's id.
    pub snapshot: String,
    /// The job that tested it.
    pub job: String,
    /// When the test ended.
    pub finished_at: String,
    /// How long it took to restore the data, start the services and run the checks.
    pub duration_ms: u64,
    /// Why it failed. Null if it passed.
    pub failure: Option<String>,
}

/// What is known about whether an app's backups work. It outlasts their snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "AppBackupTests")]
pub struct Tests {
    /// The test of the newest backup that was tested.
    pub last: Option<Test>,
    /// Why the weekly test has not run since.
    pub skipped: Option<String>,
}

/// [`Tests`] as an app stores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Verification {
    pub tests: Tests,
    /// The moment of the backup in `tests.last`, in wall-clock milliseconds.
    pub backup_at_ms: u64,
}

impl Verification {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// An older backup that works says nothing about a newer one that has failed.
    fn record(&mut self, backup_at_ms: u64, test: Test) {
        if backup_at_ms >= self.backup_at_ms {
            *self = Self { tests: Tests { last: Some(test), skipped: None }, backup_at_ms };
        }
    }
}

/// An app's snapshots that stores have whole, the newest first. A restore of one reads nothing from a node.
pub(crate) fn backups(view: &View, app: &AppRow) -> Result<Vec<Snapshot>> {
    let mut all = Vec::new();
    for mut snapshot in Snapshot::usable(view, app)? {
        snapshot.parts.iter_mut().for_each(palisade_volumes::snapshots::Part::forget_node);
        if snapshot.is_whole(view, &app.tenant)? {
            all.push(snapshot);
        }
    }
    Ok(all)
}

/// Says for each app with backups how their last test went.
pub(crate) fn findings(view: &View) -> Result<Vec<Finding>> {
    let mut found = Vec::new();
    for (_, app) in APPS.all(view)? {
        let app = app.value;
        if !app.verification.is_default() || !backups(view, &app)?.is_empty() {
            found.push(finding(&app));
        }
    }
    Ok(found)
}

fn finding(app: &AppRow) -> Finding {
    let Tests { last, skipped } = &app.verification.tests;
    let (key, command) = (app.key(), format!("`palisade app verify {}`", app.argument()));
    let name = key.trim_start_matches('/');
    let mut finding = Finding {
        check: "backup.tested".to_owned(),
        severity: Severity::Info,
        message: format!("no backup of app {name} has been tested"),
        fix: format!("{command} tests the newest"),
        count: None,
    };

    match last {
        None => {}
        Some(Test { snapshot, finished_at, duration_ms, failure: None, .. }) => {
            let seconds = duration_ms.div_ceil(1000);
            finding.message = format!(
                "backup {snapshot} of app {name} was proven at {finished_at}; its restore took {seconds}s"
            );
        }
        Some(Test { snapshot, finished_at, failure: Some(why), .. }) => {
            "backup.test-failed".clone_into(&mut finding.check);
            finding.severity = Severity::Warning;
            finding.message =
                format!("backup {snapshot} of app {name} failed its test at {finished_at}: {why}");
            finding.fix = format!(
                "fix the cause, and run `palisade app snapshot {} --backup` and {command}",
                app.argument()
            );
        }
    }
    if let Some(why) = skipped {
        finding.message.push_str(&format!("; the weekly test was skipped, because {why}"));
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backup_that_is_as_new_ends_the_warning_of_a_failed_one() {
        let mut app = AppRow::default();
        app.verification
            .record(2, Test { failure: Some("db crashed".to_owned()), ..Test::default() });
        for (at_ms, severity) in [(1, Severity::Warning), (2, Severity::Info)] {
            app.verification.record(at_ms, Test::default());
            assert_eq!(finding(&app).severity, severity);
        }
    }
}
