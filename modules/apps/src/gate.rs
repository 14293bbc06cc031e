//! The gate for a whole app: whether it may start while its data is in none of its volumes yet.
//!
//! [`palisade_instances::gate`] has the rule, the list of choices, and the answer for a volume that exists.

use palisade_contract::{Code, Context, Error, MethodContext, Result};
use palisade_instances::volumes;
use palisade_state::View;

use crate::{
    clones::refresh,
    data,
    methods::Request,
    records::{AppRow, Cause, DeployRow},
    take_over::{Choice, Stage},
};

/// Why nothing of an app may start.
enum Reason {
    /// Its data is still with this Compose project, whose take-over has not succeeded.
    NotTakenOver(String),
    /// Its last deploy has found data for a new volume in this Compose project.
    WithCompose { project: String, node: String },
    /// It is a clone whose deploys have not filled its volumes.
    NotCloned,
}

fn check(cx: &Context, view: &View, app: &AppRow) -> Result<Option<Reason>> {
    if app.version == 0 {
        return Ok(None);
    }

    let has_failed_to_fill =
        |deploy: &DeployRow| deploy.restore.is_some() && !deploy.has_restored();
    if app.cloned.is_some() && app.deploys(view)?.iter().all(has_failed_to_fill) {
        return Ok(Some(Reason::NotCloned));
    }

    let latest = app.latest(view)?;
    // An app that has run keeps its earlier deploy, which does not have the new volume.
    if let Some((project, node)) = latest.lookout.and_then(|lookout| lookout.found)
        && app.last_good(cx, view)?.is_none()
    {
        return Ok(Some(Reason::WithCompose { project, node }));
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
            Self::WithCompose { project, node } => {
                return refuse_for_compose(app, project, node, true);
            }
            Self::NotCloned => (
                format!("clone {name} has not got its data"),
                format!("if its job has ended, run `{}`", refresh::command(app)),
            ),
        };
        Error::new(Code::InvalidState, detail).hint(hint)
    }
}

/// The refusal of an app whose new volumes have their data in a Compose project.
pub(crate) fn refuse_for_compose(
    app: &AppRow,
    project: &str,
    node: &str,
    may_take_over: bool,
) -> Error {
    let detail = format!(
        "app {} would start without the data of the Compose project {project} on node {node}",
        app.name
    );
    Error::new(Code::InvalidState, detail).hint(if may_take_over {
        "`palisade up --take-over` copies the data, and stops the project; `palisade up --start-empty` leaves the \
         project alone"
    } else {
        "ask a cluster admin to run `palisade up --take-over`, or pass --start-empty"
    })
}

/// Whether a request says which data the app is to have.
pub(crate) fn chooses_data(request: &Request) -> bool {
    request.take_over.is_some() || request.restore.is_some() || request.starts_empty
}

/// Refuses a deploy that would start an app without its data, unless the request chooses which data it gets.
pub(crate) fn admit_deploy(
    cx: &MethodContext,
    view: &View,
    app: &AppRow,
    request: &Request,
) -> Result<()> {
    // A dry run starts nothing, and shows what the deploy would change once the user has chosen.
    let has_chosen = chooses_data(request) || cx.dry_run;
    match check(&cx.context, view, app)? {
        Some(Reason::NotTakenOver(_)) if has_chosen => Ok(()),
        Some(Reason::NotCloned) if refresh::is_refresh(app, app.version + 1) => Ok(()),
        // Its job looks again, because the user may have removed the project since.
        Some(Reason::WithCompose { .. }) if has_chosen || request.cause == Cause::Up => Ok(()),
        Some(reason) => Err(reason.refusal(app)),
        None => Ok(()),
    }
}

/// Refuses a command in an app that does not have its data.
pub(crate) fn admit_command(cx: &Context, view: &View, app: &AppRow) -> Result<()> {
    match check(cx, view, app)? {
        Some(reason) => Err(reason.refusal(app)),
        None => Ok(()),
    }
}

/// `ADOPT-3`: refuses a take-over that would fill a volume with data, unless the user has chosen the project's.
pub(crate) fn admit_take_over(view: &View, app: &AppRow, choice: &Choice) -> Result<()> {
    let mut with_data = Vec::new();
    for name in choice.volumes.keys() {
        if volumes::find(view, &app.tenant, name)?.is_none_or(|volume| !volume.used) {
            continue;
        }
        if let Some(why) = data::other_user(view, app, name)? {
            let detail = format!("a take-over cannot replace volume {name}, because {why}");
            return Err(Error::new(Code::InvalidState, detail).hint("leave it out"));
        }
        with_data.push(name.as_str());
    }
    if with_data.is_empty() || choice.replace {
        return Ok(());
    }

    let detail = format!(
        "app {} and the Compose project {} both have data for {}",
        app.name,
        choice.project,
        with_data.join(", ")
    );
    Err(Error::new(Code::InvalidState, detail).hint(
        "`palisade up --take-over --use-data compose` copies the project's data, and keeps the app's as a snapshot; \
         `palisade up --take-over --use-data app` stops the project, and continues with the app's",
    ))
}
