//! Gives a mounted copy of a file of variables the values that `palisade env` has set.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    bundle::{key_of, with_plain_lines},
    dotenv,
    variables::Variables,
    write_variables,
};

/// Programs differ in how they read quotes, so a value that needs none gets none.
fn line(name: &str, value: &str) -> String {
    if value.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.,:/@+=".contains(letter)) {
        return format!("{name}={value}\n");
    }
    write_variables(&BTreeMap::from([(name.to_owned(), value.to_owned())]), &BTreeSet::new())
}

/// The text to mount in place of a file's bytes, if that differs from them.
pub(crate) fn rewritten(variables: &Variables, path: &str, bytes: &[u8]) -> Option<String> {
    let (options, path) = (variables.options, key_of(path));
    let is_explicit = options.env_files.iter().any(|file| key_of(file) == path);
    let is_project = path == ".env";
    if options.app_variables.is_empty()
        || !(is_project || is_explicit || variables.uses.borrow().files.contains_key(&path))
    {
        return None;
    }
    let lines = dotenv::statements(&with_plain_lines(str::from_utf8(bytes).ok()?), false)?;

    let mut changes = BTreeMap::new();
    for (name, value) in &options.app_variables {
        let old = lines.iter().rfind(|line| line.name == *name);
        if (old.is_none() && !is_project) || (is_explicit && !options.changed_later.contains(name))
        {
            continue;
        }
        variables.uses.borrow_mut().of_app.insert(name.clone());
        if old.is_none_or(|old| old.text.is_template || old.text.text != *value) {
            changes.insert(name, line(name, value));
        }
    }
    if changes.is_empty() {
        return None;
    }

    let mut text = String::new();
    for old in &lines {
        text += &changes.get(&old.name).cloned().unwrap_or_else(|| format!("{}\n", old.source));
    }
    changes.retain(|name, _| lines.iter().all(|line| line.name != **name));
    text.extend(changes.into_values());
    Some(text)
}
