//! Prints the fields that a deploy would change. The text often ends up in the log of a CI job.

use palisade_contract::changes::{CONFIDENTIAL_FIELDS, Difference, hide_values};
use serde_json::Value;

use super::{file_diff, history};

/// The flag of a command that prints differences.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Disclosure {
    /// In the differences, show variables, commands and other fields that can hold passwords
    #[arg(long)]
    pub show_values: bool,
}

impl Disclosure {
    /// The lines for the field at a pointer.
    pub fn render(self, pointer: &str, before: &Value, after: &Value) -> String {
        let mut difference = Difference {
            pointer: pointer.to_owned(),
            before: before.clone(),
            after: after.clone(),
        };
        if file_diff::is_about_files(&difference) {
            return file_diff::render(&difference);
        }

        let is_confidential = pointer.split('/').any(|part| CONFIDENTIAL_FIELDS.contains(&part))
            || has_confidential_field(before)
            || has_confidential_field(after);
        if is_confidential && !self.show_values {
            hide_values(&mut difference.before, &mut difference.after);
        }
        format!("  {}\n", history::difference(&difference, usize::MAX))
    }
}

/// A list whose length changes is one difference. The cluster sends a long one as the start of its JSON.
fn has_confidential_field(value: &Value) -> bool {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    CONFIDENTIAL_FIELDS.iter().any(|field| text.contains(&format!("\"{field}\":")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_with_passwords_are_shown_only_on_request() {
        for (pointer, value, is_hidden) in [
            ("/task/env/PASSWORD", json!("canary"), true),
            ("/task/args", json!(["--password", "canary"]), true),
            ("/task/container", json!({"postStart": [{"command": ["canary"]}]}), true),
            ("/steps", json!(r#"[{"task":{"env":{"A":"canary…"#), true),
            ("/task/image", json!("canary"), false),
        ] {
            let line = |show_values| Disclosure { show_values }.render(pointer, &value, &value);
            assert_eq!(!line(false).contains("canary"), is_hidden, "{}", line(false));
            assert!(line(false).contains(pointer) && line(true).contains("canary"));
        }
    }
}
