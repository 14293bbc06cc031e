//! Writes YAML that means the same in versions 1.1 and 1.2. Kubernetes and Ansible read 1.1, in which a bare `yes`,
//! `22:22` or `2024-01-01` is not a string.

use granit_parser::{Event, ScalarStyle};
use serde_json::Value;

/// A value as YAML. One that is nested too deeply for that is written as JSON, which is YAML too.
#[must_use]
pub fn to_yaml(value: &Value) -> String {
    let text = serde_yaml_ng::to_string(value).ok();
    text.and_then(|text| with_quotes(&text)).unwrap_or_else(|| format!("{value:#}\n"))
}

/// The library adds only the quotes that YAML 1.2 needs, and cannot be asked for others.
fn with_quotes(text: &str) -> Option<String> {
    let (mut quoted, mut copied) = (String::new(), 0);
    for next in crate::yaml::parser(text) {
        let (event, span) = next.ok()?;
        if let Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } = event
            && is_ambiguous(&value)
        {
            let start = span.start.byte_offset()?;
            quoted.extend([text.get(copied..start)?, "'", &*value, "'"]);
            copied = start + value.len();
        }
    }
    Some(quoted + text.get(copied..)?)
}

/// Whether a bare scalar is a string to which YAML 1.1 may give another type.
fn is_ambiguous(text: &str) -> bool {
    const WORDS: [&str; 8] = ["y", "n", "yes", "no", "on", "off", "<<", "="];
    WORDS.iter().any(|word| text.eq_ignore_ascii_case(word))
        || is_timestamp(text)
        || (is_number(text) && text.parse::<serde_json::Number>().is_err())
}

fn has_only_digits_and(text: &str, others: &str) -> bool {
    text.chars().all(|letter| letter.is_ascii_digit() || others.contains(letter))
}

/// Numbers can have underscores, and be in base 60.
fn is_number(text: &str) -> bool {
    let bare = text.trim_start_matches(['+', '-']).replace(['_', ':'], "").to_ascii_lowercase();
    match ["0x", "0o", "0b"].iter().find_map(|prefix| bare.strip_prefix(prefix)) {
        Some(digits) => has_only_digits_and(digits, "abcdef"),
        None => has_only_digits_and(&bare, ".e+-") && bare.parse::<f64>().is_ok(),
    }
}

fn is_timestamp(text: &str) -> bool {
    let Some((year, rest)) = text.split_once('-') else { return false };
    year.len() == 4
        && has_only_digits_and(year, "")
        && rest.contains('-')
        && has_only_digits_and(rest, "-+:.TtZ ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn strings_that_yaml_1_1_would_retype_are_quoted_and_nothing_else_changes() {
        let retyped =
            "yes No ON n = << 22:22 1:30.5 1_000 0x_f 0755 2024-01-01 2024-01-01T10:00:00.5Z";
        for text in retyped.split(' ') {
            let written = to_yaml(&json!(["é", {text: text}]));
            assert_eq!(written, format!("- é\n- '{text}': '{text}'\n"));
        }

        let others = json!([1, -2.5, true, null, "1", "yes sir", "10.0.0.1:80", "a: yes\nno\n"]);
        assert_eq!(to_yaml(&others), serde_yaml_ng::to_string(&others).unwrap());
    }
}
