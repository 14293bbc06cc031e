//! Reads an app from a text that a user has pasted into the console.

use serde_json::{Value, json};

use super::{project::served, responses::AppRecord, specs::Specs};
use crate::{
    commands::{compose, variables::Settings},
    output::{Failure, Outcome},
};

/// Parses a Compose file or specs into an app's document, and notes for the user. The text may be someone else's, so it
/// sees neither this machine's files nor its environment. `current` is the app's record, or null. The document has `app`
/// and `tenant` if the text names them.
///
/// # Errors
/// The text is invalid, or needs a build, files or secrets that only `palisade up` can provide. Or the app would lose a
/// route because a label cannot be converted.
pub fn parse_app(
    text: &str,
    name: &str,
    has_network: bool,
    current: &Value,
) -> Outcome<(Value, Vec<String>)> {
    let options = palisade_compose::Options {
        served: served(&AppRecord::new(current.clone())?).collect(),
        name: Some(name.to_owned()),
        has_network,
        ..Default::default()
    };

    let Some(app) = compose::pasted_app(text, &options)? else {
        let (mut document, specs) = (json!({}), Specs::pasted(text)?);
        for (key, name) in [("app", &specs.header.app), ("tenant", &specs.header.tenant)] {
            if let Some(name) = name {
                document[key] = json!(name);
            }
        }
        specs.add_to(&mut document, &Settings::new())?;
        return Ok((document, Vec::new()));
    };

    if !(app.builds.is_empty() && app.seeds.is_empty() && app.secrets.is_empty()) {
        return Err(Failure::usage(
            "a pasted Compose file cannot build images, upload files or set secrets; run `palisade up`",
        ));
    }
    let notes = app.notes.iter().map(|note| format!("{}: {}", note.path, note.message));
    Ok((app.document, notes.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_file_can_ask_for_an_atomic_deploy() {
        for file in [
            "atomic: VALUE\n---\nname: web\ntask: {image: a}",
            "x-palisade: {atomic: VALUE}\nservices: {web: {image: a}}",
        ] {
            let parse =
                |value: &str| parse_app(&file.replace("VALUE", value), "shop", true, &Value::Null);
            assert_eq!(parse("true").unwrap().0["atomic"], true);
            assert_eq!(parse("false").unwrap().0.get("atomic"), None);
            assert!(parse("maybe").unwrap_err().to_string().contains("must be true or false"));
        }
    }

    #[test]
    fn a_pasted_header_is_kept() {
        let text = "app: site\ntenant: shop\n---\nname: web\ntask: {image: a}";
        let (document, _) = parse_app(text, "blog", true, &Value::Null).unwrap();
        assert_eq!([&document["app"], &document["tenant"]], ["site", "shop"]);
    }

    #[test]
    fn a_pasted_label_that_cannot_be_converted_drops_no_live_route() {
        let labels = ["rule=Host(`a.test`)", "middlewares=auth@file"]
            .map(|label| format!("traefik.http.routers.r.{label}"));
        let web = json!({"image": "a", "labels": labels, "x-palisade": {"ignore": ["labels"]}});
        let text = json!({"services": {"web": web}}).to_string();
        parse_app(&text, "shop", true, &Value::Null).unwrap();
        let current =
            AppRecord::sample(json!({"urls": [{"url": "https://a.test/", "service": "web"}]})).json;
        let detail = parse_app(&text, "shop", true, &current).unwrap_err().detail;
        assert!(detail.contains("https://a.test/ would lose its route"), "{detail}");
    }

    #[test]
    fn a_pasted_text_is_a_compose_file_or_specs_and_reads_nothing_else() {
        let compose = "services: {web: {image: 'web:${PATH:-1}'}}";
        let (document, _) = parse_app(compose, "shop", true, &Value::Null).unwrap();
        assert_eq!(document["workloads"][0]["task"]["image"], "web:1");
        let specs = "name: web\nafter: [migrate]\ntask: {image: a}\n---\nname: migrate\noneOff: true\ntask: {image: a}";
        let (document, _) = parse_app(specs, "shop", false, &Value::Null).unwrap();
        assert_eq!(document["steps"][0]["spec"]["name"], "migrate");
        assert!(document["after"]["web"]["migrate"].is_string());
        for keys in ["build: .", "image: a, env_file: Cargo.toml"] {
            let failure =
                parse_app(&format!("services: {{web: {{{keys}}}}}"), "shop", true, &Value::Null)
                    .unwrap_err();
            assert!(failure.detail.contains("palisade up"), "{}", failure.detail);
        }
    }
}
