//! Paths on the user's machine. Once a project is loaded, each relative path starts at the project's directory.

use serde_json::{Value, json};

use crate::merge::{pairs_as_mapping, untagged};

/// A path without empty parts, and with `..` only at its start. A relative one starts with a dot.
pub(crate) fn clean(path: &str) -> String {
    let (root, rest) = match path.split_once('/').unwrap_or((path, "")) {
        ("", rest) if !path.is_empty() => ("", rest),
        ("~", rest) => ("~", rest),
        _ => (".", path),
    };
    let mut parts = Vec::new();
    for part in rest.split('/').filter(|part| !matches!(*part, "" | ".")) {
        match parts.last() {
            Some(last) if part == ".." && *last != ".." => _ = parts.pop(),
            _ => parts.push(part),
        }
    }
    match (root, parts.first()) {
        ("", None) => "/".to_owned(),
        (_, None) => root.to_owned(),
        (".", Some(&"..")) => parts.join("/"),
        _ => format!("{root}/{}", parts.join("/")),
    }
}

/// A path that is written in a file of `directory`.
pub(crate) fn join(directory: &str, path: &str) -> String {
    clean(&if path.starts_with(['/', '~']) {
        path.to_owned()
    } else {
        format!("{directory}/{path}")
    })
}

pub(crate) fn parent(path: &str) -> String {
    clean(&format!("{path}/.."))
}

/// The rest of a clean path that is `directory` or is in it.
pub(crate) fn below<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(directory)?;
    if rest.is_empty() {
        Some(rest)
    } else {
        rest.strip_prefix('/').filter(|rest| !is_outside(rest))
    }
}

fn is_outside(path: &str) -> bool {
    path.split('/').next() == Some("..")
}

/// Whether a build context is a Git repository or an archive to download.
pub(crate) fn is_remote(path: &str) -> bool {
    path.contains("://") || path.starts_with("git@") || path.starts_with("github.com/")
}

/// Makes the relative paths of a document in `directory` start at the project's directory.
pub(crate) fn rebase(document: &mut Value, directory: &str) {
    if directory == "." {
        return;
    }
    let rebase = |value: Option<&mut Value>| {
        if let Some(Value::String(path)) = value.map(untagged).filter(|value| !is_url(value)) {
            *path = join(directory, path);
        }
    };
    for kind in ["configs", "secrets"] {
        children(document, kind).for_each(|one| rebase(field(one, "file")));
    }
    for service in children(document, "services") {
        rebase(field(service, "extends").and_then(|extends| field(extends, "file")));
        let inherits = service.get("extends").is_some();
        if let Some(build) = field(service, "build") {
            if let Some(settings) = build.as_object_mut().filter(|_| !inherits) {
                settings.entry("context").or_insert(json!("."));
            }
            rebase(if build.is_object() { field(build, "context") } else { Some(build) });
        }
        if let Some(contexts) =
            field(service, "build").and_then(|build| field(build, "additional_contexts"))
        {
            pairs_as_mapping(contexts);
            for (_, context) in contexts.as_object_mut().into_iter().flatten() {
                if context.as_str().is_some_and(|path| !path.starts_with("service:")) {
                    rebase(Some(context));
                }
            }
        }
        if let Some(develop) = field(service, "develop") {
            children(develop, "watch").for_each(|rule| rebase(field(rule, "path")));
        }
        for key in ["env_file", "label_file"] {
            rebase(field(service, key));
            for file in children(service, key) {
                rebase(if file.is_object() { field(file, "path") } else { Some(file) });
            }
        }
        for volume in children(service, "volumes") {
            match volume.as_str().and_then(|text| text.split_once(':')) {
                Some((source, rest)) if source.starts_with('.') => {
                    *volume = json!(format!("{}:{rest}", join(directory, source)));
                }
                _ if volume["type"] == "bind" => rebase(field(volume, "source")),
                _ => {}
            }
        }
    }
}

fn is_url(value: &Value) -> bool {
    value.as_str().is_some_and(is_remote)
}

fn field<'a>(value: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    value.get_mut(key).map(untagged)
}

/// The items or the values of a field.
pub(crate) fn children<'a>(
    value: &'a mut Value,
    key: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let all: Vec<&mut Value> = match field(value, key) {
        Some(Value::Array(items)) => items.iter_mut().collect(),
        Some(Value::Object(map)) => map.values_mut().collect(),
        _ => Vec::new(),
    };
    all.into_iter().map(untagged)
}
