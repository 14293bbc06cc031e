//! Strict and lenient reading, compared with `serde_json`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::json;

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Whole {
    #[serde(rename = "aName", alias = "old")]
    name: String,
    #[serde(default)]
    inner: Option<Inner>,
    many: Vec<Inner>,
    by_number: BTreeMap<u64, Inner>,
    by_kind: BTreeMap<Kind, (i8, f64)>,
    shape: Shape,
    wrapped: Wrapped,
    anything: Value,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Inner {
    flag: bool,
    #[serde(default)]
    letter: Option<char>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Kind {
    One,
    Other,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Shape {
    Plain,
    Holds(Inner),
    Pair(u8, Inner),
    Fields { inner: Inner },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Wrapped(Inner);

fn inner() -> Inner {
    Inner { flag: true, letter: Some('é') }
}

fn whole(shape: Shape) -> Value {
    let whole = Whole {
        name: "n".to_owned(),
        inner: Some(inner()),
        many: vec![inner(), Inner { flag: false, letter: None }],
        by_number: [(7, inner()), (u64::MAX, inner())].into(),
        by_kind: [(Kind::One, (-3, 0.5)), (Kind::Other, (1, 2.0))].into(),
        shape,
        wrapped: Wrapped(inner()),
        anything: json!({"a": [1, null, {"b": "c"}]}),
    };
    serde_json::to_value(whole).unwrap()
}

fn shapes() -> Vec<Shape> {
    let fields = Shape::Fields { inner: inner() };
    vec![Shape::Plain, Shape::Holds(inner()), Shape::Pair(2, inner()), fields]
}

#[test]
fn what_is_as_it_should_be_is_read_as_by_anybody() {
    for shape in shapes() {
        let value = whole(shape);
        let strict: Whole = serde_json::from_str(&value.to_string()).unwrap();
        assert_eq!(from_newer_value::<Whole>(&value).unwrap(), strict, "{value}");
    }
    let by_old_name = whole(Shape::Plain).to_string().replace("aName", "old");
    let value: Value = serde_json::from_str(&by_old_name).unwrap();
    assert_eq!(from_newer_value::<Whole>(&value).unwrap().name, "n");
}

#[test]
fn what_is_not_known_is_passed_over_in_every_struct() {
    let places = [
        "",
        "/inner",
        "/many/0",
        "/many/1",
        "/by_number/7",
        "/wrapped",
        "/shape/Holds",
        "/shape/Pair/1",
        "/shape/Fields",
        "/shape/Fields/inner",
    ];
    for whole in shapes().into_iter().map(whole) {
        let before = from_newer_value::<Whole>(&whole).unwrap();
        for place in places {
            let mut grown = whole.clone();
            let Some(at) = grown.pointer_mut(place) else { continue };
            at["later"] = json!({"x": [1]});
            assert!(from_value::<Whole>(&grown).is_err(), "{place}");
            assert_eq!(from_newer_value::<Whole>(&grown).unwrap(), before, "{place}");
        }
    }
}

#[test]
fn strict_reading_gives_the_results_and_messages_of_serde_json() {
    let places = [
        "/aName",
        "/inner",
        "/inner/letter",
        "/many",
        "/by_kind",
        "/by_kind/One",
        "/shape",
        "/anything",
    ];
    let values =
        json!([null, true, 1, -1, 0.5, "x", "Holds", "Plain", {}, {"Plain": 1}, {"a": 1, "b": 2}]);
    for place in places {
        for value in values.as_array().unwrap() {
            let mut changed = whole(Shape::Plain);
            *changed.pointer_mut(place).unwrap() = value.clone();
            let ours = from_value::<Whole>(&changed).map_err(|error| error.to_string());
            let theirs = Whole::deserialize(&changed).map_err(|error| error.to_string());
            assert_eq!(ours, theirs, "{value} at {place}");
        }
    }
}

#[test]
fn what_is_wrong_is_an_error_all_the_same() {
    let of = |at: &str, value: Value| {
        let mut whole = whole(Shape::Plain);
        *whole.pointer_mut(at).unwrap() = value;
        from_newer_value::<Whole>(&whole).unwrap_err().to_string()
    };
    assert!(of("/aName", json!(1)).contains("expected a string"));
    assert!(of("/many/0/flag", json!("x")).contains("expected a boolean"));
    assert!(of("/many/0", json!({})).contains("missing field `flag`"));
    assert!(of("/shape", json!("Later")).contains("unknown variant"));
    assert!(of("/by_number", json!({"x": {"flag": true}})).contains("invalid type"));
    assert!(of("/by_kind", json!({"One": [300, 1]})).contains("300"));
    assert!(of("/by_kind", json!({"One": [3, 1, 2]})).contains("invalid length 3"));
    assert!(of("/shape", json!({"Pair": [1, inner(), 2]})).contains("invalid length 3"));
}
