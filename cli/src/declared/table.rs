//! Renders the columns that a module declares.

use palisade_contract::{
    cli::{CliCommand, CliGroup},
    scope::is_per_tenant,
};
use serde_json::Value;

use crate::output::{Layout, name_or_id, tabulate, text};

/// How the responses of a command are shown.
pub(super) fn layout(group: &CliGroup, command: &CliCommand) -> Layout {
    let columns = if command.columns.is_empty() { &group.columns } else { &command.columns };
    let (columns, name_at) = (columns.clone(), group.name_at);
    let (kind, has_left_its_name) = (command.kind.unwrap_or(group.name), group.has_left_its_name);
    let mut layout = Layout::new(
        kind,
        move |records, wide| tabulate(records, wide, &columns),
        move |record| name(record, name_at),
    )
    .with_reference(move |record| match text(record, "/id") {
        Some(id) if has_left_its_name(record) || needs_cluster_id(kind, id) => id,
        _ => name(record, name_at),
    });
    // The rows of such a command, for example `pool pending`, are not of the group's kind.
    if !command.columns.is_empty() && command.name != "ls" {
        layout.empty = Some("nothing to show");
    }
    layout.empty = command.empty.or(layout.empty);
    layout
}

/// A plugin's commands do not read `NAME@_`. Where a bare name would mean a tenant's record, they get the id `/NAME`.
fn needs_cluster_id(kind: &str, id: &str) -> bool {
    !is_per_tenant(kind) && id.starts_with('/') && crate::tenant::is_needed_in_name("", false)
}

/// A tenant's record is named by its id, because its name alone would mean the cluster's record.
fn name<'a>(record: &'a Value, name_at: Option<&str>) -> &'a str {
    let pointer = name_at.or_else(|| text(record, "/tenant").map(|_| "/id"));
    pointer.and_then(|at| text(record, at)).unwrap_or_else(|| name_or_id(record))
}
