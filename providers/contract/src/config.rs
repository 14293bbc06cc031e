//! The settings of an account: their schema, and values that passed it.

use palisade_contract::{Problems, id::is_name, input::pointer_segment};
use serde_json::{Map, Value};

use crate::{Class, ProviderContext, Result};

const VALUE_BYTES_MAX: usize = 16 * 1024;

/// The type of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FieldKind {
    /// A string.
    Text,
    /// A whole number that is not negative.
    Number,
    /// `true` or `false`.
    Flag,
    /// An `https://` URL, or an `http://` URL of a loopback address.
    Url,
    /// A reference to a secret: `{secret: NAME}`.
    Secret,
    /// A list, whose items the adapter checks.
    List,
}

/// One setting.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Field {
    /// Its name.
    pub name: &'static str,
    /// Its type.
    pub kind: FieldKind,
    /// One line of help.
    pub help: &'static str,
    /// Its default; `None` makes it required.
    pub default: Option<Value>,
}

impl Field {
    /// A required setting.
    #[must_use]
    pub fn new(name: &'static str, kind: FieldKind, help: &'static str) -> Self {
        Self { name, kind, help, default: None }
    }

    /// Makes it optional.
    #[must_use]
    pub fn or(self, default: impl Into<Value>) -> Self {
        Self { default: Some(default.into()), ..self }
    }

    /// What is wrong with a value. It never quotes the value, which may be a credential.
    pub(crate) fn problem(&self, value: &Value) -> Option<&'static str> {
        let is_reference = || {
            value.as_object().is_some_and(|object| object.len() == 1)
                && value["secret"].as_str().is_some_and(is_name)
        };
        match self.kind {
            _ if value.to_string().len() > VALUE_BYTES_MAX => Some("must be at most 16 KiB"),
            FieldKind::Text if !value.is_string() => Some("must be a string"),
            FieldKind::Number if !value.is_u64() => Some("must be a whole number"),
            FieldKind::Flag if !value.is_boolean() => Some("must be true or false"),
            FieldKind::List if !value.is_array() => Some("must be a list"),
            FieldKind::Url if !value.as_str().is_some_and(crate::http::is_allowed_url) => {
                Some("must be an https:// URL without a user name or query")
            }
            FieldKind::Secret if !is_reference() => Some(
                "must refer to a secret, as in {secret: NAME}; store the value with `palisade secret set`",
            ),
            _ => None,
        }
    }
}

/// Settings that passed their schema, with defaults filled in. Secrets are still references.
#[derive(Clone, Debug)]
pub struct Config {
    values: Value,
    secrets: Vec<String>,
}

impl Config {
    /// Checks settings against their schema.
    ///
    /// # Errors
    /// `INVALID_INPUT` with every problem, each below `/config`.
    pub fn read(fields: &[Field], given: &Map<String, Value>) -> palisade_contract::Result<Self> {
        let mut problems = Problems::default();
        let names: Vec<&str> = fields.iter().map(|field| field.name).collect();
        for name in given.keys().filter(|name| !names.contains(&name.as_str())) {
            let message = format!("is not a setting; the settings are {}", names.join(", "));
            problems.add(format!("/config/{}", pointer_segment(name)), message);
        }
        let (mut values, mut secrets) = (Map::new(), vec![]);
        for field in fields {
            let at = format!("/config/{}", field.name);
            let Some(value) = given.get(field.name).or(field.default.as_ref()) else {
                problems.add(at, format!("is required: {}", field.help));
                continue;
            };
            if let Some(problem) = field.problem(value) {
                problems.add(at, problem);
            }
            if field.kind == FieldKind::Secret {
                secrets.extend(value["secret"].as_str().map(str::to_owned));
            }
            values.insert(field.name.to_owned(), value.clone());
        }
        problems.into_result().map(|()| Self { values: values.into(), secrets })
    }

    /// A setting of any type.
    #[must_use]
    pub fn get(&self, name: &str) -> &Value {
        &self.values[name]
    }

    /// A text or URL setting.
    #[must_use]
    pub fn text(&self, name: &str) -> &str {
        self.get(name).as_str().unwrap_or_default()
    }

    /// The URL in the setting `endpoint`, followed by `path`.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.text("endpoint").trim_end_matches('/'))
    }

    /// The current value of a secret setting, without surrounding white space.
    ///
    /// # Errors
    /// The secret cannot be read.
    pub fn secret(&self, name: &str, cx: &ProviderContext) -> Result<String> {
        let unknown = || Class::InvalidConfig.error(format!("{name} is not a secret setting"));
        let secret = self.get(name)["secret"].as_str().ok_or_else(unknown)?;
        Ok(cx.secrets.resolve(secret)?.trim().to_owned())
    }

    /// The names of all secrets that it refers to.
    #[must_use]
    pub fn secrets(&self) -> &[String] {
        &self.secrets
    }
}
