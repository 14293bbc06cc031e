//! The choices behind `--allow`. A refusal lists its harms, `assets/actions.js` asks about them, and it then sends the
//! form again with the user's consent. Every call of that request carries it, so no form needs code of its own.

use http::HeaderValue;
use maud::{Markup, html};
use palisade_contract::{
    Error,
    harms::{HarmKind, RESPONSE_FIELD, ReportedHarm},
};
use palisade_state::json::from_value;
use serde_json::Value;

use crate::visit::{Fetched, Problem, Visit};

/// The kinds of harm that the user has allowed.
pub(crate) const HEADER: &str = "palisade-allow";
const DRY_RUN: &str = "dryRun=true";

/// The harms for which a call was refused.
pub(crate) fn refused(problem: &Problem) -> Vec<ReportedHarm> {
    reported(&problem.0)
}

/// The harms in a response. Most have no such list.
pub(crate) fn reported(body: &Value) -> Vec<ReportedHarm> {
    from_value(&body[RESPONSE_FIELD]).unwrap_or_default()
}

/// A message of the API, which calls consent by the CLI's flag, in the console's terms.
pub(crate) fn without_flag(text: &str) -> String {
    text.replace("--allow ", "the choice ")
}

/// Checkboxes for consent that no refusal asks for, because the call succeeds without it and does less.
pub(crate) fn choices(kinds: &[HarmKind]) -> Markup {
    let effect = |kind: &HarmKind| match kind {
        HarmKind::OpenRoute => "take back the newer protections of routes too",
        HarmKind::JoinNetwork => "connect it with the other apps of its networks",
        HarmKind::NoUndo => "run one-off steps even if no snapshot can be taken first",
        _ => "allow this kind of harm",
    };
    html! {
        @if !kinds.is_empty() {
            details.choices {
                summary { "Choices" }
                @for kind in kinds {
                    label { input type="checkbox" data-allow=(kind.name()); " " code { (kind.name()) } ": " (effect(kind)) }
                }
            }
        }
    }
}

/// The dry run of a deploy. If that needs consent, which its button will ask for, the refusals come with it.
pub(crate) async fn plan(
    visit: &Visit,
    method: &str,
    input: &Value,
) -> Fetched<(Value, Option<String>)> {
    let mut visit = visit.clone();
    let mut harms: Vec<ReportedHarm> = Vec::new();
    loop {
        let problem = match visit.call(method, input.clone(), DRY_RUN).await {
            Ok(planned) => {
                let messages = Vec::from_iter(harms.into_iter().map(|harm| harm.message));
                return Ok((planned, (!messages.is_empty()).then(|| messages.join("; "))));
            }
            Err(problem) => problem,
        };

        // A call is checked in stages, so consent to one harm can reveal another.
        let mut further = refused(&problem);
        further.retain(|harm| harms.iter().all(|known| known.kind != harm.kind));
        if further.is_empty() {
            return Err(problem);
        }
        harms.extend(further);
        let kinds = Vec::from_iter(harms.iter().map(|harm| harm.kind.name()));
        visit.consent = Some(HeaderValue::try_from(kinds.join(",")).map_err(Error::internal)?);
    }
}
