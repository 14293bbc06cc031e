//! Columns of a declared table.

use palisade_state::json::from_newer_value;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// How a cell is printed. Each pointer is a JSON Pointer (RFC 6901) into the record; a missing value prints as `-`.
#[derive(Clone, Copy, Debug)]
pub enum Cell {
    /// The value as it is.
    Text(&'static str),
    /// The time since an RFC 3339 timestamp: `3m`.
    Age(&'static str),
    /// The time since something last happened: `3m ago`, or `never`.
    Ago(&'static str),
    /// The time until something expires: `3d`, or `expired`.
    Until(&'static str),
    /// A number of bytes: `1.5GiB`.
    Size(&'static str),
    /// A boolean: `yes` or `no`.
    YesNo(&'static str),
    /// The length of an array.
    Count(&'static str),
    /// An array of strings, joined by commas.
    List(&'static str),
    /// A state, and its reason if there is one: `failed (disk full)`.
    Status(&'static str, &'static str),
    /// The text that a function computes from the record.
    Computed(fn(&Value) -> String),
}

/// Computes a cell from a record's type. One record that a later release wrote must not fail the whole table, so the cell
/// is `?` if the record cannot be read.
pub fn from_record<T: DeserializeOwned>(record: &Value, cell: impl FnOnce(&T) -> String) -> String {
    from_newer_value(record).map_or_else(|_| "?".to_owned(), |record| cell(&record))
}

/// The table formats in which a column appears.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Width {
    /// Both.
    Any,
    /// Only the default table.
    Narrow,
    /// Only `-o wide`.
    Wide,
}

/// A column of a table.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct CliColumn {
    /// The header, in upper case.
    pub title: &'static str,
    /// What its cells show.
    pub cell: Cell,
    /// Where it appears.
    pub width: Width,
}

impl CliColumn {
    /// A column of every table format.
    #[must_use]
    pub fn new(title: &'static str, cell: Cell) -> Self {
        Self { title, cell, width: Width::Any }
    }

    /// A column of [`Cell::Text`].
    #[must_use]
    pub fn text(title: &'static str, pointer: &'static str) -> Self {
        Self::new(title, Cell::Text(pointer))
    }

    /// Shows it only with `-o wide`.
    #[must_use]
    pub fn wide(self) -> Self {
        Self { width: Width::Wide, ..self }
    }

    /// Hides it with `-o wide`.
    #[must_use]
    pub fn narrow(self) -> Self {
        Self { width: Width::Narrow, ..self }
    }

    /// The JSON Pointers that it reads.
    pub(crate) fn pointers(&self) -> Vec<&'static str> {
        match self.cell {
            Cell::Text(at)
            | Cell::Age(at)
            | Cell::Ago(at)
            | Cell::Until(at)
            | Cell::Size(at)
            | Cell::YesNo(at)
            | Cell::Count(at)
            | Cell::List(at) => vec![at],
            Cell::Status(state, reason) => vec![state, reason],
            Cell::Computed(_) => vec![],
        }
    }
}
