//! Keeps variables that come from a file from changing what other files give their services.
//!
//! An app has one value for each name, but each `env_file` of a project can have its own.

use palisade_compose::{Conversion, Finding};

use super::record::Record;

/// The refusals of an import, for those of its new variables that would replace the value of another file.
pub(crate) fn refusals(conversion: &Conversion, is_new: impl Fn(&str) -> bool) -> Vec<Finding> {
    disputes(conversion, is_new, |_| "leave it out of the import".to_owned())
}

/// The same for the first deploy of an app, whose imports had no files to be compared with.
pub(crate) fn refusals_of_first_deploy(conversion: &Conversion, record: &Record) -> Vec<Finding> {
    let is_imported = |name: &str| record.variables.get(name).is_some_and(|own| own.is_imported);
    disputes(conversion, is_imported, |name| format!("run `palisade env unset {name}`"))
}

fn disputes(
    conversion: &Conversion,
    counts: impl Fn(&str) -> bool,
    remedy: impl Fn(&str) -> String,
) -> Vec<Finding> {
    let mut found = Vec::new();
    for (name, file) in conversion.names_disputed.iter().filter(|(name, _)| counts(name)) {
        let message = format!(
            "has another value in {file}, which the imported one would replace; {}, or give all services one value \
             with `palisade env set`",
            remedy(name)
        );
        found.push(Finding { path: name.clone(), message });
    }
    found
}
