//! Tables that are declared as a list of columns.

use jiff::Timestamp;
use palisade_contract::cli::Width;
pub(crate) use palisade_contract::cli::{Cell, CliColumn as Column, from_record};
use serde_json::Value;

use super::{Table, cell, human, name_or_id, on_one_line, text};

/// A column whose cells a function computes.
pub(crate) fn computed(title: &'static str, compute: fn(&Value) -> String) -> Column {
    Column::new(title, Cell::Computed(compute))
}

/// One row for each record.
pub(crate) fn tabulate(records: &[Value], wide: bool, columns: &[Column]) -> Table {
    tabulate_at(records, wide, Timestamp::now(), columns)
}

/// The same, with ages counted up to `now`.
pub(crate) fn tabulate_at(
    records: &[Value],
    wide: bool,
    now: Timestamp,
    columns: &[Column],
) -> Table {
    let names = [computed("NAME", |record| name_or_id(record).to_owned())];
    let hidden = if wide { Width::Narrow } else { Width::Wide };
    let all = if columns.is_empty() { &names } else { columns };
    let shown = all.iter().filter(|column| column.width != hidden);
    let mut table = Table::new(&shown.clone().map(|column| column.title).collect::<Vec<_>>());
    for record in records {
        let cells = shown.clone().map(|column| render(column.cell, record, now));
        table.row(cells.map(|cell| cell.map_or_else(|| "-".to_owned(), on_one_line)).collect());
    }
    table
}

fn render(format: Cell, record: &Value, now: Timestamp) -> Option<String> {
    let rendered = match format {
        Cell::Text(at) => cell(record, at),
        Cell::Age(at) => human::age(text(record, at), now),
        Cell::Ago(at) => match text(record, at) {
            None => "never".to_owned(),
            time => format!("{} ago", human::age(time, now)),
        },
        Cell::Until(at) => human::until(text(record, at), now),
        Cell::Size(at) => human::bytes(record.pointer(at)?.as_u64()?).replace(' ', ""),
        Cell::YesNo(at) => if record.pointer(at)?.as_bool()? { "yes" } else { "no" }.to_owned(),
        Cell::Count(at) => record.pointer(at)?.as_array()?.len().to_string(),
        Cell::List(at) => {
            let items = record.pointer(at)?.as_array()?.iter().filter_map(Value::as_str);
            items.collect::<Vec<_>>().join(",")
        }
        Cell::Status(state, reason) => match text(record, reason) {
            Some(reason) => format!("{} ({reason})", cell(record, state)),
            None => cell(record, state),
        },
        Cell::Computed(compute) => compute(record),
    };
    Some(rendered).filter(|text| !text.is_empty())
}
