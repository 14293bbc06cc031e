//! The buttons beside an app's name.

use maud::{Markup, html};
use palisade_apps::api::{
    AppRecord, AppState, DEPLOY_APP, MemberRecord, OverallState, REMOVE_APP, State,
};
use palisade_contract::scope;
use serde_json::json;

use super::named;
use crate::{
    format::abridged,
    power::{self, Operation},
    visit::{Visit, url},
};

pub(super) fn buttons(visit: &Visit, app: &AppRecord) -> Markup {
    let name = app.name.as_str();
    let down = |label, with_volumes: bool, question: String| {
        let input =
            json!({ "app": name, "tenant": scope::label(&app.tenant), "volumes": with_volumes });
        visit
            .action(label, REMOVE_APP.id, input)
            .confirm(question)
            .if_match(Some(app.revision))
            .then(visit.link(&["apps"], &[]))
    };
    let volumes = Vec::from_iter(app.volumes().iter().map(|volume| volume.name.as_str()));
    let cancel = json!({ "job": app.deploy.job, "tenant": app.tenant });
    // A service of a running app is stopped only if it has done its work, or is scaled to 0.
    let can_start = app.condition().state != OverallState::Running
        && power::services(app).into_iter().any(MemberRecord::is_stopped);

    html! {
        @if app.deploy.state == State::Running {
            (visit.action("Cancel", "jobs.cancel", cancel).confirm(format!("Cancel this job of {name}? A deploy is taken back; a removal stops where it is.")))
        }
        @if can_start { (Operation::Start.button(visit, app)) }
        @if !power::services(app).into_iter().all(MemberRecord::is_stopped) {
            (Operation::Restart.button(visit, app))
            (Operation::Stop.button(visit, app))
        }
        @if visit.may(DEPLOY_APP.id, &json!(named(app))) {
            a.button href=(url(&["up"], &[("app", name), ("tenant", &app.tenant)])) { "Edit" }
        }
        @if app.state == AppState::Down {
            (down("Delete with data", true, format!("Delete {name} and the data in {}?", abridged(&volumes.join(", "), 200))))
        } @else {
            (down("Take down", false, format!("Stop and remove all services of {name}? Its volumes are kept.")))
        }
    }
}
