//! App variables that refer to others.

use std::collections::BTreeSet;

use super::*;

/// What an import stores: the texts, and which of them are templates.
fn imported(text: &str) -> (BTreeMap<String, String>, BTreeSet<String>) {
    let (mut texts, templates) = (parse_variables(text).unwrap(), References::of(text).templates);
    texts.extend(templates.clone());
    (texts, templates.into_keys().collect())
}

#[test]
fn templates_have_the_values_of_their_file() {
    for (text, wanted) in [
        ("Z=1\nB=$Z\nA=\"${B}\\$Z $$Z\"\nC='$Z'", "A B"),
        ("PORT=${PORT:-80}\nURL=${URL:-web:${PORT}}", "URL"),
        ("A=${B:-early}\nB=$A", "B"),
        ("Z=1\nA=$Z\nA=${A}2", ""),
    ] {
        let (texts, templates) = imported(text);
        assert_eq!(Vec::from_iter(templates.clone()).join(" "), wanted, "{text}");
        assert_eq!(expand_variables(&texts, &templates), parse_variables(text), "{text}");
    }
}

#[test]
fn a_reference_gets_what_overrides_its_variable_and_counts_as_a_use() {
    let mut options = Options::default();
    (options.app_variables, options.app_templates) = imported("PASSWORD=own\nURL=db:$PASSWORD");
    let file = "services: {web: {image: web, environment: [URL]}}";
    let compose = [("compose.yaml".to_owned(), file.to_owned())];

    for (shell, url) in [(&[][..], "db:own"), (&[("$PASSWORD", "shell")], "db:shell")] {
        let conversion = Bundle::gather(&compose, &Fake(shell), &options);
        assert_eq!(conversion.app.document["workloads"][0]["task"]["env"]["URL"], url);
        assert!(conversion.names_used.contains("PASSWORD"));
    }
}

#[test]
fn an_export_gives_an_import_and_compose_the_same_values() {
    let (mut texts, templates) = imported("Z='a\"$'\nA=\"$Z \\\"$$Z\\\\\"");
    let parts = ["", "$Z", "'", "\"", "\\", "\n", "\r", " #", "n"];
    let pairs = parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}")));
    texts.extend(pairs.enumerate().map(|(number, value)| (format!("V{number}"), value)));

    let file = write_variables(&texts, &templates);
    assert_eq!(imported(&file), (texts.clone(), templates.clone()));

    let project = [("compose.yaml", "services: {a: {image: a, env_file: .env}}"), (".env", &file)];
    if let Some(services) = reference::services(&project) {
        assert_eq!(
            services["a"]["environment"],
            json!(expand_variables(&texts, &templates).unwrap())
        );
    }
}
