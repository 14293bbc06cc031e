//! `SVC-1`: `reader` requires `data`, which `store` provides. A second provider never takes it over, whatever fails.

use palisade_state::View;
use serde_json::{Value, json};

use super::{
    super::observer::Observer,
    rows::{all, text},
    users::spec,
};

pub(super) const BINDINGS: &str = "service_bindings";
const FIRST: &str = "store";
/// Sorts before the first, so that a choice by name would move the consumer.
const SECOND: &str = "spare";

fn related(name: &str, relation: &str) -> Value {
    let mut spec = spec(name, 1, 0, 1 << 20, 0);
    spec[relation] = json!(["data"]);
    spec
}

/// The specs that a run begins with.
pub(super) fn first_specs() -> [Value; 2] {
    [related(FIRST, "provides"), related("reader", "requires")]
}

/// The second provider, once the consumer has found the first.
pub(super) fn second_provider(view: &View) -> Option<Value> {
    let is_bound = |(_, row): &(String, Value)| text(row, "/provider/name") == FIRST;
    all(view, BINDINGS).iter().any(is_bound).then(|| related(SECOND, "provides"))
}

pub(super) fn check(eyes: &Observer, view: &View) {
    for (key, row) in all(view, BINDINGS) {
        let has_stayed = text(&row, "/provider/name") != SECOND;
        eyes.verify("SVC-1", has_stayed, || format!("{key} moved to the second provider"));
    }
}
