//! The variables tab: an app's variables, and the form that sets them. No method returns a value.

use std::collections::BTreeMap;

use maud::{Markup, html};
use palisade_apps::api::{
    AppRecord, AppSelector, AppVariable, AppVariablesChange, LIST_VARIABLES, SET_VARIABLES,
    SetAppVariables, State,
};
use palisade_contract::{Code, Error};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    format,
    pages::apps::progress,
    people::person,
    typed, unfold,
    visit::{Fetched, Visit},
    widgets::{card, fetched, notice, prose, table, time},
};

/// Where the form is posted.
pub(crate) const PATH: &str = "variables";

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Form {
    app: String,
    tenant: String,
    text: String,
    is_env_file: bool,
}

pub(super) async fn tab(visit: &Visit, app: &AppRecord) -> Markup {
    let selector = super::named(app);
    let listed = visit.query(LIST_VARIABLES, &selector).await;
    let deploy = &app.deploy;

    let body = fetched(&listed, |listed| {
        html! {
            (table(&["Name", "Set", "Action"], &listed.items, "No variables.", |variable| row(visit, app, variable)))
            // A change holds only if its deploy succeeds, so the form's user needs to see how that ends.
            @if deploy.state != State::Done {
                div #last-deploy { "Deploy " (deploy.version) " " code { (deploy.cause) } " " (progress(&deploy.state)) (unfold::message(&deploy.message)) }
            }
            @if visit.may(SET_VARIABLES.id, &json!(selector)) { div.stack #variables-form data-keep aria-live="polite" { (form(&selector)) } }
        }
    });
    card("Variables", body)
}

fn row(visit: &Visit, app: &AppRecord, variable: &AppVariable) -> Markup {
    let name = &variable.name;
    let mut input = json!(super::named(app));
    input["unset"] = json!([name]);
    let question = format!("Remove {name}, and deploy the services that use it?");
    html! {
        td.name { (name) }
        td.text {
            @if let Some(file) = &variable.file { "in " (file) }
            @else { (time(visit, &variable.set_at)) " by " (person(visit, &variable.set_by, &app.tenant)) }
        }
        td { (visit.action("Remove", SET_VARIABLES.id, input).confirm(question)) }
    }
}

fn form(selector: &AppSelector) -> Markup {
    html! {
        form.editor data-post=(PATH) data-into="variables-form" data-input=(json!(selector)) autocomplete="off" {
            label.muted for="values" {
                "One NAME=VALUE on each line. A value is stored exactly as you type it, and the services that use it are deployed again."
            }
            textarea #values name="text" rows="3" spellcheck="false" autocapitalize="off" required {}
            label { input type="checkbox" name="isEnvFile"; " Read it as a " code { ".env" } " file, with quotes and " code { "$" } " references" }
            button.primary { "Set variables" }
        }
    }
}

/// The values of lines, as `palisade env set` takes them. An error does not repeat a line, which can be a value.
fn assignments(text: &str) -> Result<BTreeMap<String, String>, Error> {
    let mut values = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim_start)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.split_once('=') else {
            return Err(Error::new(Code::InvalidInput, format!("line {number} is not NAME=VALUE"))
                .hint("a value with several lines needs quotes, and the format of a .env file"));
        };
        values.insert(name.to_owned(), value.to_owned());
    }
    Ok(values)
}

/// Sets the variables. Returns what has happened, and an empty form.
pub(crate) async fn set(visit: &Visit, input: Value) -> Fetched<Markup> {
    let Form { app, tenant, text, is_env_file } = typed::form(&input)?;
    let selector = AppSelector { app: app.clone(), tenant: tenant.clone() };
    let mut request = SetAppVariables { app, tenant, ..SetAppVariables::default() };
    if is_env_file {
        request.text = text;
    } else {
        request.set = assignments(&text)?;
    }

    let response = visit.submit(SET_VARIABLES, &request).await?;
    Ok(html! {
        (outcome(&response))
        @for warning in response.warnings.iter() { (notice("warn", prose(&format::capitalized(warning)))) }
        (form(&selector))
    })
}

/// It stays on the page, so it says only what remains true.
fn outcome(response: &AppVariablesChange) -> Markup {
    let services = Vec::from_iter(response.services.iter().map(String::as_str)).join(", ");
    match &response.deploy {
        Some(deploy) => {
            notice("idle", html! { "Submitted deploy " (deploy.version) ", for " (services) "." })
        }
        None if response.changed.is_empty() => {
            notice("warn", html! { "Nothing has changed: the variables had these values already." })
        }
        None => notice(
            "warn",
            html! { "Stored " (response.changed.join(", ")) ", but no service has changed." },
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_taken_as_it_is_typed() {
        let values = assignments("# note\n\n A=a$$b\r\nB='x' #y=${A}\nC=").unwrap();
        assert_eq!(json!(values), json!({ "A": "a$$b", "B": "'x' #y=${A}", "C": "" }));
        assert_eq!(assignments("A=1\nhunter2").unwrap_err().detail, "line 2 is not NAME=VALUE");
    }
}
