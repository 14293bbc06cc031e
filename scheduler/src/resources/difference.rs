//! The request of `calculate-realloc`, which is the difference between two requests.

use serde_json::{Map, Value};

/// What must be added to the request `old` to get `new`. `None` if that cannot be said, as for a changed list.
#[must_use]
pub fn difference(old: &Value, new: &Value) -> Option<Value> {
    let empty = Map::new();
    let fields = |value: &'_ Value| value.is_null() || value.is_object();
    if !fields(old) || !fields(new) {
        return of_amounts(old, new);
    }
    let (old, new) = (old.as_object().unwrap_or(&empty), new.as_object().unwrap_or(&empty));
    let mut changed = Map::new();
    for key in old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)) {
        let [old, new] = [old, new].map(|one| one.get(key).unwrap_or(&Value::Null));
        changed.insert(key.clone(), difference(old, new)?);
    }
    Some(changed.into())
}

/// A size that is written as text stays text, because some plugins read no other.
fn of_amounts(old: &Value, new: &Value) -> Option<Value> {
    let whole = |value: &Value| match value {
        Value::Null => Some(0),
        Value::String(text) => i64::try_from(palisade_values::size::parse(text).ok()?).ok(),
        _ => value.as_i64(),
    };
    let fraction = |value: &Value| if value.is_null() { Some(0.0) } else { value.as_f64() };
    match whole(new).zip(whole(old)).and_then(|(new, old)| new.checked_sub(old)) {
        Some(bytes) if old.is_string() || new.is_string() => Some(bytes.to_string().into()),
        Some(count) => Some(count.into()),
        None => Some((fraction(new)? - fraction(old)?).into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn counts_and_sizes_are_subtracted_and_nothing_else() {
        let old =
            json!({"gpus": {"a100": 2, "t4": 1}, "storage": "2G", "share": 0.5, "tags": ["x"]});
        let new = json!({"gpus": {"a100": 3, "l4": 1}, "storage": "1G", "share": 1, "tags": ["x"]});
        let expected =
            json!({"gpus": {"a100": 1, "t4": -1, "l4": 1}, "storage": "-1073741824", "share": 0.5});
        assert_eq!(difference(&old, &new), Some(expected));
        assert_eq!(difference(&Value::Null, &json!({"n": 2})), Some(json!({"n": 2})));
        for new in [json!({"tags": ["y"]}), json!({"tags": "fast"}), json!({"tags": true})] {
            assert_eq!(difference(&json!({"tags": ["x"]}), &new), None);
        }
    }
}
