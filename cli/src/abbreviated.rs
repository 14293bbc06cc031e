//! Accepts an id in the shortened form that a table shows.

use std::collections::BTreeSet;

use crate::output::{Exit, Failure, Outcome};

/// A shorter text too easily matches something else.
const LENGTH_MIN: usize = 8;

/// The only one of `all` that starts with `given`, apart from a `sha256:` before either.
pub(crate) fn expand<'a>(
    kind: &str,
    given: &str,
    all: impl IntoIterator<Item = &'a str>,
) -> Outcome<String> {
    let digits = |id: &str| id.trim_start_matches("sha256:").to_ascii_lowercase();
    let start = digits(given);
    if start.len() < LENGTH_MIN {
        let detail = format!("{given:?} is too short to name a {kind}");
        return Err(Failure::usage(detail).hint(format!("give at least {LENGTH_MIN} digits")));
    }
    let found = BTreeSet::from_iter(all.into_iter().filter(|id| digits(id).starts_with(&start)));
    match Vec::from_iter(found)[..] {
        [only] => Ok(only.to_owned()),
        [] => Err(Failure::new(Exit::NotFound, format!("no {kind} starts with {given}"))),
        ref several => Err(Failure::usage(format!("more than one {kind} starts with {given}"))
            .hint(format!("give one of {}", several.join(", ")))),
    }
}

/// Whether this is the start of a SHA-256 hash, and not all of it.
pub(crate) fn is_part_of_hash(given: &str) -> bool {
    let digits = given.trim_start_matches("sha256:");
    (1..64).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_names_exactly_one() {
        let all = ["sha256:0123456789ab", "sha256:0123456789cd", "sha256:0123456789cd"];
        let expand = |given| expand("digest", given, all).map_err(|failure| failure.exit);
        assert_eq!(expand("0123456789C").as_deref(), Ok(all[1]));
        assert_eq!(expand("sha256:0123456789a").as_deref(), Ok(all[0]));
        assert_eq!(expand("0123456789"), Err(Exit::Usage));
        assert_eq!(expand("0123"), Err(Exit::Usage));
        assert_eq!(expand("ffffffff"), Err(Exit::NotFound));
    }
}
