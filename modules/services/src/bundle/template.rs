//! References in a bundle's texts, such as `${setting.hostname}`. A value that is put in is not expanded again.

use palisade_values::template::{self, Part};
use serde_json::Value;

/// Bytes of one expanded text.
const BYTES_MAX: usize = 128 * 1024;

/// Finds the value of a reference, or says why it has none.
pub(crate) type Lookup<'a> = dyn Fn(&str) -> Result<String, String> + 'a;

/// Words joined by dots. No shell variable looks like that, so scripts need no escaping.
fn is_reference(name: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty()
            && word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    name.contains('.') && name.split('.').all(is_word)
}

pub(crate) fn expand(text: &str, lookup: &Lookup) -> Result<String, String> {
    expand_with(text, lookup, |_| {
        Err("a secret can only be in an instance's env, because files and commands are not private; write $${ for a literal ${".into())
    })
}

/// Expands all references but those to secrets, into a template for the agent.
pub(crate) fn expand_for_agent(text: &str, lookup: &Lookup) -> Result<String, String> {
    let mut template = String::new();
    // Escaped as a whole, because a `$` and a `{` may come from different values.
    let rest = expand_with(text, lookup, |(before, name)| {
        if before.ends_with('$') {
            return Err(format!(
                "a value that ends in $ cannot come right before ${{secret:{name}}}"
            ));
        }
        template.extend([&*template::escape(&std::mem::take(before)), "${secret:", name, "}"]);
        (template.len() <= BYTES_MAX).then_some(()).ok_or_else(too_long)
    })?;
    Ok(template + &template::escape(&rest))
}

fn too_long() -> String {
    format!("a text has more than {BYTES_MAX} bytes after expansion")
}

/// `secret` gets the result so far, and the name of a secret.
fn expand_with(
    text: &str,
    lookup: &Lookup,
    mut secret: impl FnMut((&mut String, &str)) -> Result<(), String>,
) -> Result<String, String> {
    let mut expanded = String::with_capacity(text.len());
    for part in template::parse(text)? {
        match part {
            Part::Text(text) => expanded.push_str(text),
            Part::Variable(name) if is_reference(name) => expanded.push_str(&lookup(name)?),
            Part::Variable(name) => expanded.extend(["${", name, "}"]),
            Part::Secret(name) => secret((&mut expanded, name))?,
        }
        if expanded.len() > BYTES_MAX {
            return Err(too_long());
        }
    }
    Ok(expanded)
}

/// Expands the strings in a value. They stay strings, whatever they hold.
pub(crate) fn expand_value(value: &Value, lookup: &Lookup) -> Result<Value, String> {
    Ok(match value {
        Value::String(text) => expand(text, lookup)?.into(),
        Value::Array(items) => {
            items.iter().map(|item| expand_value(item, lookup)).collect::<Result<_, _>>()?
        }
        Value::Object(fields) => {
            let field = |(key, item): (&String, _)| Ok((key.clone(), expand_value(item, lookup)?));
            Value::Object(fields.iter().map(field).collect::<Result<_, String>>()?)
        }
        other => other.clone(),
    })
}
