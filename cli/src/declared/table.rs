//! Renders the columns that a module declares.

use jiff::Timestamp;
use palisade_contract::cli::{Cell, CliColumn, CliCommand, CliGroup, Width};
use serde_json::Value;

use crate::output::{Layout, Table, cell, human, name_or_id, on_one_line, text};

/// How the responses of a command are shown.
pub(super) fn layout(group: &CliGroup, command: &CliCommand) -> Layout {
    let columns = if command.columns.is_empty() { &group.columns } else { &command.columns };
    let (columns, name_at) = (columns.clone(), group.name_at);
    let mut layout = Layout::new(
        group.name,
        move |records, wide| table(&columns, records, wide, Timestamp::now()),
        move |record| name(record, name_at),
    );
    // The rows of such a command, for example `pool pending`, are not of the group's kind.
    if !command.columns.is_empty() && command.name != "ls" {
        layout.empty = Some("nothing to show");
    }
    layout
}

/// A tenant's record is named by its id, because its name alone would mean the cluster's record.
fn name<'a>(record: &'a Value, name_at: Option<&str>) -> &'a str {
    let pointer = name_at.or_else(|| text(record, "/tenant").map(|_| "/id"));
    pointer.and_then(|at| text(record, at)).unwrap_or_else(|| name_or_id(record))
}

pub(super) fn table(columns: &[CliColumn], records: &[Value], wide: bool, now: Timestamp) -> Table {
    let names = [CliColumn::new("NAME", Cell::Computed(|record| name_or_id(record).to_owned()))];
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
