//! Keeps a request from reaching a protected path through another route of its host.
//!
//! Routing already decodes a path once. Some servers go further: they ignore case, decode again, drop dots and spaces at
//! the end of a segment, or remove `;` parameters before they decode.

use std::{collections::BTreeMap, sync::Arc};

use http::HeaderMap;

use super::{Refusal, Route, path, remove_aliases};

const DECODINGS: usize = 4;

const LOOKALIKE: Refusal =
    Refusal::bad_request("an instance could read the path as that of a protected route");

/// A host's protected routes by their path.
pub(in crate::ingress) type Guarded = BTreeMap<String, Arc<Route>>;

/// Checks a request that matched `route`, and removes the headers that some frameworks read in place of the path.
pub(in crate::ingress) fn check(
    guarded: &Guarded,
    route: &Route,
    written: &str,
    headers: &mut HeaderMap,
) -> Result<(), Refusal> {
    remove_aliases(headers, |name| matches!(name, "x-original-url" | "x-rewrite-url"));
    let own = &route.spec.path;
    if guarded.keys().all(|path| path == own) {
        return Ok(());
    }
    // With `stripPath`, the instance gets `/open/admin` as `/admin`.
    let rest = path::after_prefix(written, own).filter(|_| route.spec.strip_path);
    let (whole, rest) = (readings(written)?, rest.map_or(Ok(vec![]), readings)?);
    for (path, other) in guarded.iter().filter(|(path, _)| *path != own && *path != "/") {
        let is_same = Arc::ptr_eq(&other.workload, &route.workload);
        let matches = |reading: &Vec<String>| is_below(reading, path, is_same);
        if path.len() > own.len() && whole.iter().any(matches)
            || is_same && !other.spec.strip_path && rest.iter().any(matches)
        {
            return Err(LOOKALIKE);
        }
    }
    Ok(())
}

/// With `any_format`, `/admin.json` counts as `/admin`, as it does in Rails.
fn is_below(reading: &[String], prefix: &str, any_format: bool) -> bool {
    let mut own = reading.iter();
    prefix.split('/').skip(1).map(|segment| segment.trim_end_matches('.')).all(|segment| {
        own.next().and_then(|own| own.split_at_checked(segment.len())).is_some_and(
            |(name, rest)| {
                name.eq_ignore_ascii_case(segment)
                    && (rest.is_empty() || any_format && rest.starts_with('.'))
            },
        )
    })
}

fn readings(written: &str) -> Result<Vec<Vec<String>>, Refusal> {
    let mut readings = vec![lenient(written)?];
    if written.contains(';') {
        let segments = written.split('/').filter_map(|segment| segment.split(';').next());
        readings.push(lenient(&Vec::from_iter(segments).join("/"))?);
    }
    // A URL parser takes the first segment of `//a/admin` for a host.
    if written.starts_with("//") || written.starts_with("/\\") {
        let rest = written.trim_start_matches(['/', '\\']).split_once(['/', '\\']);
        readings.push(lenient(rest.unwrap_or_default().1)?);
    }
    Ok(readings)
}

/// The segments of a path, as the most lenient server would read them.
fn lenient(written: &str) -> Result<Vec<String>, Refusal> {
    let mut text = written.to_owned();
    for round in 0.. {
        let decoded = String::from_utf8_lossy(&path::normalise(&text)).into_owned();
        match decoded == text {
            true => break,
            false if round == DECODINGS => return Err(LOOKALIKE),
            false => text = decoded,
        }
    }
    let mut segments = vec![];
    for segment in text.split('/') {
        let name = segment.split(['?', '#', '\0']).next().unwrap_or_default();
        let is_blank = |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '\u{fffd}');
        let name = name.replace(char::is_control, "");
        if name.trim_matches(is_blank) == ".." {
            return Err(LOOKALIKE);
        }
        let name =
            name.trim_start_matches(is_blank).trim_end_matches(|it| it == '.' || is_blank(it));
        // Both ways, for the few other letters whose case is an ASCII letter.
        segments.extend((!name.is_empty()).then(|| name.to_lowercase().to_uppercase()));
    }
    Ok(segments)
}
