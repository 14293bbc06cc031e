//! Folds the copies of volumes into the snapshots that they hold. Scripts still get every copy.

use std::io::IsTerminal;

use crate::output::{self, Format};

/// The group of commands whose records are volumes.
pub(crate) const GROUP: &str = "volume";

/// Whether a table leaves out the copies that hold snapshots.
pub(crate) fn are_folded(format: Format) -> bool {
    format == Format::Table && std::io::stdout().is_terminal()
}

/// Says where the rows are that a table has left out.
pub(crate) fn say_folded(count: usize) {
    let (what, them) = match count {
        0 => return,
        1 => ("1 copy that holds snapshots is".to_owned(), "it"),
        _ => (format!("{count} copies that hold snapshots are"), "them"),
    };
    output::say(format!(
        "{what} not shown; see `palisade app snapshots`, or list {them} with -o wide"
    ));
}
