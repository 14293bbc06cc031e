//! The host names of a preview: each host of the files, with the app's name in front.
//!
//! That keeps different hosts apart, works for a bare domain, and stays within the domain that a tenant was granted.

use std::collections::BTreeSet;

use serde_json::Value;

/// The name that a route's host has without a wildcard, unless the files already make it the preview's own.
pub(crate) fn to_replace(app: &str, host: &str) -> Option<String> {
    let name = host.trim_start_matches("*.").to_ascii_lowercase();
    let is_own = name.split('.').any(|label| label == app);
    (!is_own).then_some(name)
}

/// The preview's host for that of a route.
pub(crate) fn of_route(app: &str, host: &str) -> String {
    match to_replace(app, host) {
        None => host.to_owned(),
        Some(name) if host.starts_with("*.") => format!("*.{app}.{name}"),
        Some(name) => format!("{app}.{name}"),
    }
}

/// Replaces the hosts in all texts of a setting, so that links and redirects stay within the preview.
pub(crate) fn replace_in(setting: &mut Value, app: &str, hosts: &BTreeSet<String>) {
    match setting {
        Value::String(text) => *text = replaced(text, app, hosts),
        Value::Array(items) => {
            for item in items {
                replace_in(item, app, hosts);
            }
        }
        Value::Object(fields) => {
            for field in fields.values_mut() {
                replace_in(field, app, hosts);
            }
        }
        _ => {}
    }
}

pub(crate) fn replaced(text: &str, app: &str, hosts: &BTreeSet<String>) -> String {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-._".contains(letter);

    let mut result = String::new();
    let mut is_in_url = false;
    for piece in text.split_inclusive(is_separator) {
        let (dots, rest) = piece.split_at(piece.len() - piece.trim_start_matches('.').len());
        result.push_str(dots);

        let name = rest.trim_end_matches(is_separator).trim_end_matches('.').to_ascii_lowercase();
        let is_path = result.ends_with('/') && !result.ends_with("//");
        let is_email = result.ends_with('@') && !is_in_url;
        // A name without a dot, such as `localhost`, means something else inside a container.
        if name.contains('.') && hosts.contains(&name) && !is_path && !is_email {
            result.push_str(app);
            result.push('.');
        }

        result.push_str(rest);
        is_in_url = result.ends_with("://") || (is_in_url && !rest.ends_with(char::is_whitespace));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_the_apps_name_once() {
        for (host, own) in [("Shop.test", "pr.shop.test"), ("*.shop.test", "*.pr.shop.test")] {
            assert_eq!(of_route("pr", host), own);
            assert_eq!(of_route("pr", own), own);
        }
    }

    #[test]
    fn only_whole_host_names_are_replaced_in_a_text() {
        let hosts = BTreeSet::from(["shop.test".to_owned(), "localhost".to_owned()]);
        for (text, expected) in [
            ("https://shop.test:443/ü", "https://pr.shop.test:443/ü"),
            ("shop.test,.shop.test", "pr.shop.test,.pr.shop.test"),
            ("https://ada:x@shop.test", "https://ada:x@pr.shop.test"),
        ] {
            assert_eq!(replaced(text, "pr", &hosts), expected);
        }

        let others =
            "localhost mail.shop.test pr.shop.test ada@shop.test /www/shop.test shop.test.pem";
        assert_eq!(replaced(others, "pr", &hosts), others);
    }
}
