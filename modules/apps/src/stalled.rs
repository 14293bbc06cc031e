//! Reports a one-off step that may hang. It has no time limit by default, and blocks every other deploy of its app.

use palisade_contract::{Context, Finding, Result, Severity};
use palisade_state::View;

use crate::records::{APPS, State};

const PATIENCE_MINUTES: u64 = 15;

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let mut found = Vec::new();
    for (_, app) in APPS.all(view)? {
        let deploy = app.value.latest(view)?;
        let age_ms = view.clock().wall_ms.saturating_sub(deploy.created_at_ms);
        let Some((step, _)) = deploy.steps.iter().find(|(_, state)| **state == State::Running)
        else {
            continue;
        };
        if age_ms < PATIENCE_MINUTES * 60_000 || deploy.progress(cx, view)?.state != State::Running
        {
            continue;
        }

        let (name, version, job) = (&app.value.name, deploy.version, &deploy.job);
        found.push(Finding {
            check: "apps.slow-step".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "deploy {version} of app {name} began over {PATIENCE_MINUTES} minutes ago, and its step {step} still runs"
            ),
            fix: format!("read `palisade job logs {job} {step}`; if it hangs, run `palisade job cancel {job}`"),
            count: None,
        });
    }
    Ok(found)
}
