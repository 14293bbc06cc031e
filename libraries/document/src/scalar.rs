//! What a YAML scalar means: the core schema of YAML 1.2. So `yes`, `no`, `0644` and `22:22` are text.

use serde_json::Value;

use crate::error::Problem;

#[derive(Clone, Debug)]
pub(crate) enum Meaning {
    Null,
    Text,
    /// A number or a boolean. JSON has no infinity or NaN, so those are null.
    Literal(Value),
}

/// The meaning of a scalar without quotes and without a tag.
pub(crate) fn plain(text: &str) -> Meaning {
    if text.is_empty() || is_null(text) {
        return Meaning::Null;
    }
    let number = || integer(text).or_else(|| float(text).filter(|_| !has_leading_zero(text)));
    boolean(text).or_else(number).map_or(Meaning::Text, Meaning::Literal)
}

/// The meaning of a scalar with the tag `!!name`.
pub(crate) fn tagged(name: &str, text: &str) -> Result<Meaning, Problem> {
    let meaning = match name {
        "null" => is_null(text).then_some(Meaning::Null),
        "bool" => boolean(text).map(Meaning::Literal),
        "int" => integer(text).map(Meaning::Literal),
        "float" => float(text).map(Meaning::Literal),
        _ => Some(Meaning::Text),
    };
    meaning.ok_or_else(|| Problem::syntax(format!("the value does not match its tag !!{name}")))
}

/// An integer that does not fit in 64 bits is text, so that it keeps its digits.
pub(crate) fn integer_value(number: i128) -> Value {
    let signed = || i64::try_from(number).map(Value::from);
    let fitting = u64::try_from(number).map(Value::from).or_else(|_| signed());
    fitting.unwrap_or_else(|_| number.to_string().into())
}

fn is_null(text: &str) -> bool {
    matches!(text, "~" | "null" | "Null" | "NULL")
}

fn boolean(text: &str) -> Option<Value> {
    match text {
        "true" | "True" | "TRUE" => Some(true.into()),
        "false" | "False" | "FALSE" => Some(false.into()),
        _ => None,
    }
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix(['+', '-']).unwrap_or(text)
}

fn has_leading_zero(text: &str) -> bool {
    let digits = unsigned(text);
    digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit())
}

fn integer(text: &str) -> Option<Value> {
    let (radix, digits) = match unsigned(text).split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => (10, unsigned(text)),
    };
    if digits.starts_with(['+', '-']) || has_leading_zero(text) {
        return None;
    }
    let size = u128::from_str_radix(digits, radix).ok()?;
    if text.starts_with('-') {
        return 0_i128.checked_sub_unsigned(size).map(integer_value);
    }
    Some(i128::try_from(size).map_or_else(|_| size.to_string().into(), integer_value))
}

fn float(text: &str) -> Option<Value> {
    let is_infinite = matches!(unsigned(text), ".inf" | ".Inf" | ".INF");
    if is_infinite || matches!(text, ".nan" | ".NaN" | ".NAN") {
        return Some(Value::Null);
    }
    text.parse::<f64>().ok().filter(|number| number.is_finite()).map(Value::from)
}
