//! The command line's output: data on stdout, messages on stderr.
//!
//! # Invariants
//! - `OUT-1` No control or text-direction character from a record or an error reaches a terminal: tables, pages and
//!   messages escape them. `-o json` and `-o yaml` use their own escapes; logs keep only their colours.

mod cause;
mod client_errors;
mod columns;
pub(crate) mod details;
pub mod exit;
pub mod failure;
pub mod human;
pub mod progress;
pub(crate) mod style;
pub mod table;
mod tenants;
mod untrusted;
mod warning;

use std::{
    borrow::Cow,
    collections::BTreeSet,
    io::{self, IsTerminal, Write},
    rc::Rc,
    sync::Once,
};

use palisade_client::edge;
use rustix::event::{PollFd, PollFlags, poll};
use serde_json::Value;

pub use cause::ExitRule;
pub(crate) use columns::{Cell, Column, computed, from_record, tabulate, tabulate_at};
pub use exit::Exit;
pub use failure::{Failure, Outcome};
pub use palisade_contract::Warning::{self, Harmless, NotHonoured};
pub use progress::Progress;
pub use table::Table;
pub(crate) use tenants::{TenantColumn, scope_suffix, tenant_note};
pub(crate) use untrusted::Untrusted;
pub use warning::{require_done, warn};

/// How data is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// A table.
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// API records: an array for a list, an object for a single resource.
    Json,
    /// The same records as YAML.
    Yaml,
    /// One `kind/name` per line.
    Name,
}

/// How one kind of record is shown.
pub trait View {
    /// The kind, as `-o name` says it.
    const KIND: &'static str;

    /// The table of some records. Default: their names.
    fn table(records: &[Value], wide: bool) -> Table {
        tabulate(records, wide, &[])
    }

    /// What identifies a record to a person.
    fn name(record: &Value) -> &str {
        name_or_id(record)
    }

    /// Whether the record's name may have been reused. If so, `-o name` prints its id.
    fn has_left_its_name(_record: &Value) -> bool {
        false
    }
}

/// The name or id that identifies exactly this record as a command's argument.
fn reference<V: View>(record: &Value) -> &str {
    text(record, "/id").filter(|_| V::has_left_its_name(record)).unwrap_or_else(|| V::name(record))
}

pub(crate) fn name_or_id(record: &Value) -> &str {
    text(record, "/name").unwrap_or_else(|| text(record, "/id").unwrap_or("-"))
}

type Tabled = dyn Fn(&[Value], bool) -> Table;
type Named = dyn Fn(&Value) -> &str;

/// A [`View`] as a value: for kinds of records that are not known before the program runs.
pub(crate) struct Layout {
    pub(crate) kind: &'static str,
    pub(crate) table: Box<Tabled>,
    /// What `-o name` prints after the kind.
    reference: Rc<Named>,
    /// What messages call a record; `-` if it has no name.
    pub(crate) label: Rc<Named>,
    /// What is printed in place of an empty table. Default: `no <kind>s`.
    pub(crate) empty: Option<&'static str>,
}

impl Layout {
    pub(crate) fn of<V: View>() -> Self {
        let table: fn(&[Value], bool) -> Table = V::table;
        let [reference, label]: [fn(&Value) -> &str; 2] = [reference::<V>, V::name];
        Self {
            kind: V::KIND,
            table: Box::new(table),
            reference: Rc::new(reference),
            label: Rc::new(label),
            empty: None,
        }
    }

    pub(crate) fn new(
        kind: &'static str,
        table: impl Fn(&[Value], bool) -> Table + 'static,
        name: impl Fn(&Value) -> &str + 'static,
    ) -> Self {
        let name: Rc<Named> = Rc::new(name);
        Self { kind, table: Box::new(table), reference: name.clone(), label: name, empty: None }
    }

    /// For records whose table is built from their types.
    pub(crate) fn of_table(kind: &'static str, table: Table) -> Self {
        Self::new(kind, move |_, _| table.clone(), name_or_id)
    }

    /// Makes `-o name` print something other than the label.
    pub(crate) fn with_reference(self, reference: impl Fn(&Value) -> &str + 'static) -> Self {
        Self { reference: Rc::new(reference), ..self }
    }

    /// `kind/name`, or `kind/name@tenant`.
    pub(crate) fn name(&self, record: &Value) -> String {
        self.name_among(record, &BTreeSet::new())
    }

    /// `taken` has the names that would be ambiguous without a scope.
    fn name_among(&self, record: &Value, taken: &BTreeSet<&str>) -> String {
        let name = (self.reference)(record);
        let scope = scope_suffix(self.kind, record, name, taken.contains(name));
        on_one_line(format!("{}/{name}{scope}", self.kind))
    }

    pub(crate) fn list(&self, format: Format, records: &[Value]) -> Outcome<String> {
        Ok(match format {
            Format::Table | Format::Wide => {
                let mut table = (self.table)(records, format == Format::Wide);
                TenantColumn::default().add(&mut table, self.kind, records);
                table.render()
            }
            Format::Name => {
                let taken = tenants::taken(self.kind, records);
                records.iter().map(|record| self.name_among(record, &taken) + "\n").collect()
            }
            Format::Json | Format::Yaml => render_value(format, &Value::Array(records.to_vec()))?,
        })
    }

    pub(crate) fn one(&self, format: Format, record: &Value) -> Outcome<String> {
        match format {
            Format::Name => Ok(self.name(record) + "\n"),
            _ => render_value(format, record),
        }
    }

    pub(crate) fn print_list(&self, format: Format, records: &[Value]) -> Outcome {
        if records.is_empty() && matches!(format, Format::Table | Format::Wide) {
            say(self.empty.map_or_else(|| format!("no {}", many(self.kind)), str::to_owned));
            return Ok(());
        }
        data(self.list(format, records)?.as_bytes())
    }
}

/// Writes data to stdout. A closed pipe (`| head`) is not an error, and the command continues.
///
/// # Errors
/// The output cannot be written.
pub fn data(bytes: &[u8]) -> Outcome {
    // `OUT-1`, also for a page that has not escaped one of its fields.
    let mut filter = Untrusted::for_stdout();
    is_read(&[filter.feed(bytes), filter.finish()].concat()).map(drop)
}

/// Writes streamed output to stdout, and exits the process when the pipe is closed.
///
/// # Errors
/// The output cannot be written.
pub fn stream(bytes: &[u8]) -> Outcome {
    static WATCHING: Once = Once::new();
    // Without the thread, the next write finds that the reader is gone.
    WATCHING.call_once(|| drop(edge::try_thread(exit_with_reader)));
    if is_read(bytes)? { Ok(()) } else { std::process::exit(0) }
}

/// Ends the process when the reader of stdout is gone, even if nothing more is written.
fn exit_with_reader() {
    let stdout = io::stdout();
    // With no events requested, `poll` returns only for an error or a hangup.
    let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
    let polled = rustix::io::retry_on_intr(|| poll(&mut watched, None));
    if polled.is_ok() && watched[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
        std::process::exit(0);
    }
}

/// Writes data to stdout, and returns whether it still has a reader.
pub(crate) fn is_read(bytes: &[u8]) -> Outcome<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::caused("cannot write to stdout", &error)),
        Ok(()) => Ok(true),
    }
}

/// Prints a line on stderr, ignoring write errors.
pub fn say(line: impl AsRef<str>) {
    let _ = writeln!(io::stderr().lock(), "{}", visible(line.as_ref()));
}

/// Prints a failure on stderr: as text, or with `-o json` as one JSON object on the last line.
pub fn complain(format: Format, failure: &Failure) {
    match format {
        Format::Json => {
            let _ =
                writeln!(io::stderr().lock(), "{}", visible_json(&failure.document().to_string()));
        }
        _ => {
            say(details::shown(&failure.to_string()));
            details::say_if_omitted();
        }
    }
}

/// `OUT-1`: escapes control and text-direction characters in untrusted text, and keeps newlines.
#[must_use]
pub fn visible(text: &str) -> Cow<'_, str> {
    escaped(text, |letter| letter.escape_unicode().to_string())
}

/// Like [`visible`], with JSON escapes. The value is unchanged, since such characters occur only in strings.
#[must_use]
pub(crate) fn visible_json(text: &str) -> Cow<'_, str> {
    escaped(text, |letter| format!("\\u{:04x}", u32::from(letter)))
}

fn escaped(text: &str, escape: fn(char) -> String) -> Cow<'_, str> {
    let is_hidden = |letter: char| {
        (letter.is_control() && letter != '\n' && letter != '\t')
            || matches!(letter, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
    };
    if !text.contains(is_hidden) {
        return Cow::Borrowed(text);
    }
    let shown = |letter: char| {
        if is_hidden(letter) { escape(letter) } else { letter.to_string() }
    };
    Cow::Owned(text.chars().map(shown).collect())
}

/// Like [`visible`], but keeps the text on one line.
#[must_use]
pub(crate) fn on_one_line(text: String) -> String {
    match visible(&text) {
        Cow::Owned(shown) => shown.replace('\n', "\\n").replace('\t', " "),
        Cow::Borrowed(_) if text.contains(['\n', '\t']) => {
            text.replace('\n', "\\n").replace('\t', " ")
        }
        Cow::Borrowed(_) => text,
    }
}

/// Whether stderr is a terminal, so that progress lines can be updated in place.
#[must_use]
pub fn is_live() -> bool {
    io::stderr().is_terminal() && !style::Style::current().is_plain
}

/// Renders a list of records.
///
/// # Errors
/// A record cannot be encoded.
pub(crate) fn render_list<V: View>(format: Format, records: &[Value]) -> Outcome<String> {
    Layout::of::<V>().list(format, records)
}

/// Text of one record; as a table it is a list of its fields.
///
/// # Errors
/// The record cannot be encoded.
pub(crate) fn render_one<V: View>(format: Format, record: &Value) -> Outcome<String> {
    Layout::of::<V>().one(format, record)
}

/// Text of a value as JSON or YAML.
///
/// # Errors
/// The value cannot be encoded.
pub fn render_value(format: Format, value: &Value) -> Outcome<String> {
    if format != Format::Json {
        let text = palisade_document::to_yaml(value);
        // OUT-1: the library leaves direction characters as they are. JSON is YAML too.
        if visible(&text) == text {
            return Ok(text);
        }
    }
    Ok(visible_json(&format!("{value:#}\n")).into_owned())
}

/// Sorts records by name, which is easier to scan than the creation order of ids.
#[must_use]
pub fn by_name(mut records: Vec<Value>) -> Vec<Value> {
    records.sort_by(|one, other| {
        let key = |record| numbered(text(record, "/name").unwrap_or_default());
        key(one).cmp(&key(other))
    });
    records
}

/// A sort key that compares a trailing number numerically: `web-2` before `web-10`.
pub(crate) fn numbered(name: &str) -> (&str, u64, &str) {
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let number = name.get(stem.len()..).unwrap_or_default();
    (stem, number.parse().unwrap_or(0), name)
}

/// A kind of thing in the plural: `nodes`, `approval-policies`.
#[must_use]
pub fn many(kind: &str) -> String {
    match kind.strip_suffix('y') {
        _ if kind == "telemetry" => "telemetry rules".to_owned(),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{stem}ies"),
        _ => format!("{kind}s"),
    }
}

/// Prints a list.
///
/// # Errors
/// See [`render_list`] and [`data`].
pub(crate) fn print_list<V: View>(format: Format, records: &[Value]) -> Outcome {
    Layout::of::<V>().print_list(format, records)
}

/// Prints one record.
///
/// # Errors
/// See [`render_one`] and [`data`].
pub(crate) fn print_one<V: View>(format: Format, record: &Value) -> Outcome {
    data(render_one::<V>(format, record)?.as_bytes())
}

/// The text at a JSON pointer; none when it is empty.
#[must_use]
pub fn text<'a>(record: &'a Value, pointer: &str) -> Option<&'a str> {
    record.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty())
}

/// The text at a JSON pointer, or `-`.
#[must_use]
pub fn cell(record: &Value, pointer: &str) -> String {
    match record.pointer(pointer) {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => shown(text),
        Some(other) => on_one_line(other.to_string()),
    }
}

/// A text from a record on one line, or `-` if it is empty.
#[must_use]
pub fn shown(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { on_one_line(details::shown(text).into_owned()) }
}

/// As [`shown`], for a field that may be absent.
#[must_use]
pub fn shown_or_dash(field: Option<impl ToString>) -> String {
    shown(&field.map(|field| field.to_string()).unwrap_or_default())
}

/// What the API calls a value of an enum.
#[must_use]
pub fn word(value: &impl serde::Serialize) -> String {
    cell(&serde_json::json!(value), "")
}

/// The whole number at a JSON pointer; 0 when there is none.
#[must_use]
pub fn number(record: &Value, pointer: &str) -> u64 {
    record.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn kinds_have_a_plural() {
        let all = ["node", "approval-policy", "secret-key"].map(many);
        assert_eq!(all, ["nodes", "approval-policies", "secret-keys"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        let hostile = "x\u{1b}[2K\u{1b}[1A\ny\u{202e}z\u{9b}";
        let mut table = Table::new(&["NAME"]);
        table.row(vec![hostile.to_owned()]);
        let shown = table.render();
        assert!(!shown.contains(['\u{1b}', '\u{202e}', '\u{9b}']), "OUT-1: {shown:?}");
        assert_eq!(shown.lines().count(), 2, "OUT-1: a cell adds no line: {shown:?}");
        assert_eq!(
            cell(&json!({"a": hostile}), "/a"),
            "x\\u{1b}[2K\\u{1b}[1A\\ny\\u{202e}z\\u{9b}"
        );
        assert_eq!(visible("two\nlines, ärger 東京"), "two\nlines, ärger 東京");
    }

    #[test]
    fn json_and_yaml_escape_direction_characters_and_keep_the_value() {
        let record = json!({"a": "x\u{202e}y\u{9b}\u{1b}\\\u{200f}"});
        for format in [Format::Json, Format::Yaml] {
            let text = render_value(format, &record).unwrap();
            assert!(text.is_ascii(), "OUT-1: {text:?}");
            assert_eq!(serde_yaml_ng::from_str::<Value>(&text).unwrap(), record);
        }
    }

    #[test]
    fn names_that_end_in_numbers_are_in_their_order() {
        let named = |name: &str| json!({"name": name});
        let sorted = by_name(vec![named("web-10"), named("web-2"), named("api"), named("web-1")]);
        let names: Vec<&str> = sorted.iter().filter_map(|one| text(one, "/name")).collect();
        assert_eq!(names, ["api", "web-1", "web-2", "web-10"]);
    }
}
