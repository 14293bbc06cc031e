//! Follows the values of variables into the environments of tasks, where the cluster then hides them.
//!
//! A text that has such a value carries a NUL byte through `extends`, merges and files of variables. No input can have one.

use serde_json::Value;

const MARK: char = '\0';

pub(crate) fn marked(mut text: String) -> String {
    text.push(MARK);
    text
}

pub(crate) fn is_marked(text: &str) -> bool {
    text.contains(MARK)
}

pub(crate) fn plain(text: &str) -> String {
    text.replace(MARK, "")
}

/// Whether a text is an item of a list `environment` that only names a variable, and so has no value to mark.
pub(crate) fn is_bare_name(keys: &[&str], text: &str) -> bool {
    matches!(keys, [_, _, "environment"] | [_, _, "pre_start", "environment"])
        && !text.contains('=')
}

/// Removes the marks below a pointer, and adds the pointers of the texts that had one.
pub(crate) fn take(value: &mut Value, pointer: &str, found: &mut Vec<String>) {
    match value {
        Value::String(text) if is_marked(text) => {
            *text = plain(text);
            found.push(pointer.to_owned());
        }
        Value::Array(items) => {
            for (position, item) in items.iter_mut().enumerate() {
                take(item, &format!("{pointer}/{position}"), found);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                let segment = key.replace('~', "~0").replace('/', "~1");
                take(field, &format!("{pointer}/{segment}"), found);
            }
        }
        _ => {}
    }
}

/// What becomes of the variables at a place in a Compose file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// They go into an environment, and keep their marks.
    Environment,
    /// They decide what the client reads and builds.
    Client,
    Other,
}

impl Purpose {
    pub fn of(keys: &[&str]) -> Self {
        match keys {
            ["services", _, "environment", ..]
            | ["services", _, "pre_start", "environment", ..] => Self::Environment,
            [
                "services",
                _,
                "build" | "image" | "platform" | "pull_policy" | "profiles" | "extends" | "volumes"
                | "env_file" | "label_file" | "configs" | "secrets",
                ..,
            ] => Self::Client,
            ["configs", _, "content"] | ["volumes", _, "driver_opts", "o" | "password"] => {
                Self::Other
            }
            ["include" | "configs" | "secrets" | "volumes", ..] => Self::Client,
            _ => Self::Other,
        }
    }
}
