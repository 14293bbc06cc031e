//! The rule of a Traefik router.

use super::ROUTES_MAX;

const RULE_BYTES_MAX: usize = 4096;
const DEPTH_MAX: usize = 8;

/// A host and a path prefix. Either can be empty.
type Match<'a> = (&'a str, &'a str);

/// What a rule matches, if routes can match the same.
pub(super) fn parse(mut rest: &str) -> Option<Vec<Match<'_>>> {
    let matches = (rest.len() <= RULE_BYTES_MAX).then(|| any_of(&mut rest, 0))??;
    (rest.trim().is_empty() && matches.iter().all(|one| is_host(one.0))).then_some(matches)
}

fn is_host(text: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && crate::to_name(label).eq_ignore_ascii_case(label);
    text.split('.').all(is_label) && text.parse::<std::net::IpAddr>().is_err()
}

fn skip(rest: &mut &str, token: &str) -> bool {
    rest.trim_start().strip_prefix(token).map(|after| *rest = after).is_some()
}

/// `A || B`
fn any_of<'a>(rest: &mut &'a str, depth: usize) -> Option<Vec<Match<'a>>> {
    let mut matches = all_of(rest, depth)?;
    while skip(rest, "||") {
        matches.extend(all_of(rest, depth)?);
    }
    Some(matches)
}

/// `A && B`, of which one has the host and the other the path.
fn all_of<'a>(rest: &mut &'a str, depth: usize) -> Option<Vec<Match<'a>>> {
    let either = |a: &'a str, b: &'a str| (a.is_empty() || b.is_empty()).then_some(a.max(b));
    let mut matches = matcher(rest, depth)?;
    while skip(rest, "&&") {
        let others = matcher(rest, depth).filter(|all| all.len() * matches.len() <= ROUTES_MAX)?;
        let pairs = matches.iter().flat_map(|a| others.iter().map(move |b| (a, b)));
        matches =
            pairs.map(|(a, b)| either(a.0, b.0).zip(either(a.1, b.1))).collect::<Option<_>>()?;
    }
    Some(matches)
}

fn matcher<'a>(rest: &mut &'a str, depth: usize) -> Option<Vec<Match<'a>>> {
    if skip(rest, "(") {
        let matches = (depth < DEPTH_MAX).then(|| any_of(rest, depth + 1))??;
        return skip(rest, ")").then_some(matches);
    }
    let (name, after) = rest.split_once('(')?;
    let (arguments, after) = after.split_once(')')?;
    *rest = after;
    let argument = |text: &'a str| match (name.trim(), text.trim().trim_matches(['`', '"'])) {
        ("Host", host) if !host.is_empty() => Some((host, "")),
        ("PathPrefix", path) if path.starts_with('/') && !path.contains(['{', '*']) => {
            Some(("", path))
        }
        _ => None,
    };
    arguments.split(',').map(argument).collect()
}
