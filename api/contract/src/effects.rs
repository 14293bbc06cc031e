//! What an operation does, as approvers read it. A list of effects is a plan (`QUO-7`).

use std::collections::BTreeSet;

use palisade_state::{Tx, json::from_value};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Code, Error, Method, MethodKind, Result, input::pointer_segment};

/// The policy kind of whatever deletes volumes or their backups.
pub const REMOVES_VOLUMES: &str = "volumes.remove";
/// The policy kind of whatever removes workloads.
pub const REMOVES_WORKLOADS: &str = "workloads.remove";
/// The policy kind of whatever creates or changes workloads and schedules.
pub const DEPLOYS: &str = "workloads.deploy";
/// The policy kind of whatever deletes logs sooner.
pub const REMOVES_LOGS: &str = "logs.remove";

/// With more fields than this, an effect lists the whole values, which takes less space.
const FIELDS_MAX: usize = 500;

/// What an operation does to one resource.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ApprovalEffect")]
#[non_exhaustive]
pub struct Effect {
    /// What happens, such as `create`, `update`, `run` or `remove`.
    pub action: String,
    /// The resource, such as `volume/db-1.data`.
    pub subject: String,
    /// What tells the resource from another of the same name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The values that it sets or changes. A secret appears by its name only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<Field>,
    /// If it destroys or deploys something, the kind by which a policy covers it, such as `volumes.remove`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub counts_as: String,
    /// More information, as of the request. A change of it does not make the plan stale.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
}

/// A value that an operation sets or changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ApprovalField")]
#[non_exhaustive]
pub struct Field {
    /// The field's JSON Pointer.
    pub path: String,
    /// Its value now, as JSON text. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// Its new value, in the same form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

impl Field {
    fn new(path: &str, before: &Value, after: &Value) -> Self {
        // Text survives storage exactly, which a floating-point number may not.
        let text = |value: &Value| (!value.is_null()).then(|| value.to_string());
        Self { path: path.to_owned(), before: text(before), after: text(after) }
    }
}

impl Effect {
    /// An effect without details.
    #[must_use]
    pub fn new(action: &str, subject: String) -> Self {
        Self { action: action.to_owned(), subject, ..Self::default() }
    }

    /// Sets [`Effect::id`].
    #[must_use]
    pub fn with_id(self, id: &str) -> Self {
        Self { id: id.to_owned(), ..self }
    }

    /// Sets [`Effect::counts_as`].
    #[must_use]
    pub fn counting_as(self, kind: &str) -> Self {
        Self { counts_as: kind.to_owned(), ..self }
    }

    /// Sets [`Effect::note`].
    #[must_use]
    pub fn noting(self, note: String) -> Self {
        Self { note, ..self }
    }

    /// Adds every field in which two values differ. Neither may hold a secret's value.
    #[must_use]
    pub fn changing(mut self, before: &Value, after: &Value) -> Self {
        let mut fields = Vec::new();
        compare("", before, after, &mut fields);
        if fields.len() > FIELDS_MAX {
            fields = vec![Field::new("", before, after)];
        }
        self.fields.append(&mut fields);
        self
    }

    /// Adds every field of a new value.
    #[must_use]
    pub fn setting(self, value: &Value) -> Self {
        self.changing(&Value::Null, value)
    }

    /// Adds it to the plan of the call that builds this transaction.
    pub fn record(&self, tx: &mut Tx) {
        tx.note(json!(self));
    }
}

fn compare(path: &str, before: &Value, after: &Value, found: &mut Vec<Field>) {
    if before == after {
        return;
    }
    let count = found.len();
    let present = || [before, after].into_iter().filter(|value| !value.is_null());
    let is_list =
        |value: &Value| value.as_array().is_some_and(|all| all.iter().all(Value::is_object));
    if present().all(Value::is_object) {
        let keys = present().filter_map(Value::as_object).flat_map(|all| all.keys());
        for key in keys.collect::<BTreeSet<_>>() {
            compare(&format!("{path}/{}", pointer_segment(key)), &before[key], &after[key], found);
        }
    } else if present().all(is_list) {
        for at in 0..present().filter_map(Value::as_array).map(Vec::len).max().unwrap_or(0) {
            compare(&format!("{path}/{at}"), &before[at], &after[at], found);
        }
    }
    if found.len() == count {
        found.push(Field::new(path, before, after));
    }
}

/// The effects that were recorded in a transaction.
///
/// # Errors
/// A note is not an effect.
pub fn recorded(tx: &Tx) -> Result<Vec<Effect>> {
    tx.notes().iter().map(|note| from_value::<Effect>(note).map_err(Error::internal)).collect()
}

/// Whether a policy may hold a call that has built this transaction: for its method, or for its effects.
#[must_use]
pub fn may_need_approval(method: &Method, tx: &Tx) -> bool {
    !tx.is_empty() && (method.kind == MethodKind::Destructive || !tx.notes().is_empty())
}

/// The error for a plan that no longer describes what would happen.
#[must_use]
pub fn stale(why: &str) -> Error {
    Error::new(Code::PreconditionFailed, format!("the plan is stale: {why}"))
        .hint("run the command again to create a new request")
}
