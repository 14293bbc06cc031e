//! Line diffs of the files in a workload's spec.

use std::collections::BTreeSet;

use palisade_contract::changes::Difference;
use serde_json::Value;
use similar::TextDiff;

use crate::output::text;

/// Where a difference lies within `task.files`: `Some("")` for all files, `Some("/name")` for one.
fn within_files(difference: &Difference) -> Option<&str> {
    let pointer = difference.pointer.as_str();
    let rest = pointer.strip_prefix("/spec").unwrap_or(pointer).strip_prefix("/task/files")?;
    // Of a file with settings, only the content gets a line diff.
    match rest.rsplit_once('/') {
        Some((file, "content")) if !file.is_empty() => Some(file),
        Some((file, _)) if !file.is_empty() => None,
        _ => Some(rest),
    }
}

/// Whether a difference between two specs or workload records is about files.
pub(super) fn is_about_files(difference: &Difference) -> bool {
    within_files(difference).is_some()
}

/// A unified diff of each file that a difference is about, indented. Empty for any other difference.
pub(super) fn render(difference: &Difference) -> String {
    let (before, after) = (Some(&difference.before), Some(&difference.after));
    match within_files(difference).map(|rest| rest.strip_prefix('/')) {
        None => String::new(),
        Some(Some(segment)) => one(&segment.replace("~1", "/").replace("~0", "~"), before, after),
        Some(None) => {
            let sides = [before, after].into_iter().flatten().filter_map(Value::as_object);
            let names: BTreeSet<&String> = sides.flat_map(|files| files.keys()).collect();
            let diff = |name: &String| {
                one(name, before.and_then(|all| all.get(name)), after.and_then(|all| all.get(name)))
            };
            names.into_iter().map(diff).collect()
        }
    }
}

/// A file's text, after a line for each of its settings.
fn listing(file: &Value) -> Option<String> {
    let Value::Object(fields) = file else { return file.as_str().map(str::to_owned) };
    let settings = fields.iter().filter(|(name, _)| *name != "content");
    let lines: String = settings.map(|(name, value)| format!("({name}: {value})\n")).collect();
    Some(lines + text(file, "/content").unwrap_or_default())
}

pub(super) fn one(name: &str, before: Option<&Value>, after: Option<&Value>) -> String {
    let (before, after) = (before.and_then(listing), after.and_then(listing));
    let (before, after) = (before.as_deref(), after.as_deref());
    let what = match (before, after) {
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    };
    let diff = TextDiff::from_lines(before.unwrap_or_default(), after.unwrap_or_default());
    let mut page = format!("  file {name} {what}\n");
    // Not `lines()`, which would hide a change of line endings.
    for line in diff.unified_diff().to_string().split_terminator('\n') {
        page.push_str(&format!("    {line}\n"));
    }
    page
}

/// The file diffs of one change, under a heading such as `version 2`. Empty if no file has changed.
pub(super) fn of_change(heading: &str, differences: &[Difference]) -> String {
    let diffs: String = differences.iter().map(render).collect();
    if diffs.is_empty() {
        return diffs;
    }
    crate::output::visible(&format!("\n{heading}:\n{diffs}")).into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_deep_in_a_file_is_shown_with_its_context() {
        let before: String = (1..=40).map(|n| format!("line {n}\n")).collect();
        let after = before.replace("line 30\n", "line thirty\n");
        let changed =
            json!({"pointer": "/spec/task/files/etc~1app.conf", "before": before, "after": after});
        let first = json!({"pointer": "/task/files", "before": null, "after": {"a": "x\r\n"}});
        let count = json!({"pointer": "/spec/count", "before": 1, "after": 2});
        let [count, changed, first]: [Difference; 3] =
            [count, changed, first].map(crate::samples::sample);
        assert_eq!(of_change("version 1", &[count]), "");
        insta::assert_snapshot!(of_change("version 2", &[changed, first]).trim_start(), @r"
        version 2:
          file etc/app.conf changed
            @@ -27,7 +27,7 @@
             line 27
             line 28
             line 29
            -line 30
            +line thirty
             line 31
             line 32
             line 33
          file a added
            @@ -0,0 +1 @@
            +x\u{d}
        ");
    }
}
