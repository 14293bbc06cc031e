//! The gate for a whole app: whether it may start while its data is in none of its volumes yet.
//!
//! [`palisade_instances::gate`] has the rule, the list of choices, and the answer for a volume that exists.

use palisade_contract::{Code, Error, MethodContext, Result};
use palisade_state::View;

use crate::{methods::Request, records::AppRow, take_over::Stage};

/// Why nothing of an app may start.
enum Reason {
    /// Its data is still with this Compose project, whose take-over has not succeeded.
    NotTakenOver(String),
    /// It is a clone whose first deploy has not filled its volumes.
    NotCloned,
}

fn check(view: &View, app: &AppRow) -> Result<Option<Reason>> {
    if app.version == 0 {
        return Ok(None);
    }

    let latest = app.latest(view)?;
    if app.cloned.is_some() && app.version == 1 && !latest.has_restored() {
        return Ok(Some(Reason::NotCloned));
    }
    Ok(latest
        .take_over
        .filter(|take_over| matches!(take_over.stage, Stage::Copying | Stage::Withdrawn))
        .map(|take_over| Reason::NotTakenOver(take_over.choice.project)))
}

impl Reason {
    fn refusal(&self, app: &AppRow) -> Error {
        let name = &app.name;
        let (detail, hint) = match self {
            Self::NotTakenOver(project) => (
                format!(
                    "app {name} does not have the data of the Compose project {project}, whose take-over has not \
                     succeeded"
                ),
                "run `palisade up --take-over` again, or `palisade up --start-empty`".to_owned(),
            ),
            Self::NotCloned => (
                format!("clone {name} has not got its data"),
                format!(
                    "if its job has ended, run `palisade down --volumes --app {}`, and clone again",
                    app.argument()
                ),
            ),
        };
        Error::new(Code::InvalidState, detail).hint(hint)
    }
}

/// Refuses a deploy that would start an app without its data, unless the request chooses which data it gets.
pub fn admit_deploy(
    cx: &MethodContext,
    view: &View,
    app: &AppRow,
    request: &Request,
) -> Result<()> {
    let has_chosen =
        request.take_over.is_some() || request.restore.is_some() || request.starts_empty;
    match check(view, app)? {
        // A dry run starts nothing, and shows what the deploy would change once the user has chosen.
        Some(Reason::NotTakenOver(_)) if has_chosen || cx.dry_run => Ok(()),
        Some(reason) => Err(reason.refusal(app)),
        None => Ok(()),
    }
}

/// Refuses a command in an app whose take-over has not succeeded.
pub fn admit_command(view: &View, app: &AppRow) -> Result<()> {
    match check(view, app)? {
        Some(reason @ Reason::NotTakenOver(_)) => Err(reason.refusal(app)),
        Some(Reason::NotCloned) | None => Ok(()),
    }
}
