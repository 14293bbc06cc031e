//! What the subcommands have in common.

/// The exit code for a usage error.
pub const USAGE: u8 = 2;

/// The error message for an unknown name. It suggests the closest name and lists all known ones.
pub fn unknown(kind: &str, name: &str, known: impl Iterator<Item = &'static str>) -> String {
    let known: Vec<&str> = known.collect();
    let near = known
        .iter()
        .map(|known| (strsim::damerau_levenshtein(known, name), known))
        .min()
        .filter(|(distance, near)| distance * 2 < near.len())
        .map_or(".".to_owned(), |(_, near)| format!("; did you mean {near}?"));
    format!("there is no {kind} {name:?}{near} The {kind}s are: {}", known.join(", "))
}
