//! The lists that modules declare for the CLI, with the same columns.

use maud::{Markup, html};
use palisade_contract::{
    Error, Registry,
    cli::{Cell, CliColumn, Width},
    registry::binding_of,
};
use serde_json::{Value, json};

use super::{Page, menu};
use crate::{
    format::{self, Fields as _, abridged, command},
    visit::{Fetched, PAGE_SIZE, Visit},
    widgets::{self, card, card_with, fetched, or_no_match, pager, search, status, table, time},
};

/// The fields in which a search looks. A filter has a limited length.
const SEARCHED_MAX: usize = 4;

/// A declared command that lists records and has no argument in its path.
pub(crate) struct List {
    group: &'static str,
    command: &'static str,
    method: String,
    about: String,
    columns: Vec<CliColumn>,
}

impl List {
    pub(crate) fn declared(registry: &Registry) -> Vec<Self> {
        let mut lists = vec![];
        for module in registry.modules() {
            let (methods, mut groups) = (module.methods(), module.cli_groups());
            // Like the rest of such a command, its pages are written by hand.
            groups.retain(|group| !group.is_built_in);
            for (group, command) in
                groups.iter().flat_map(|group| group.commands.iter().map(move |one| (group, one)))
            {
                let found = methods
                    .iter()
                    .find(|method| method.list && method.full_name() == command.method);
                let Some(method) =
                    found.filter(|it| binding_of(&**module, it).parameters().next().is_none())
                else {
                    continue;
                };
                let columns =
                    if command.columns.is_empty() { &group.columns } else { &command.columns };
                let mut columns: Vec<_> =
                    columns.iter().filter(|it| it.width != Width::Wide).copied().collect();
                if columns.is_empty() {
                    columns.push(CliColumn::new("NAME", Cell::Computed(name_or_id)));
                }
                let plugin = module.plugin().map(|plugin| format!("{plugin}:")).unwrap_or_default();
                lists.push(Self {
                    group: group.name,
                    command: command.name,
                    method: format!("{plugin}{}", command.method),
                    about: command.about.unwrap_or(method.summary.trim_end_matches('.')).to_owned(),
                    columns,
                });
            }
        }
        lists.sort_by_key(|list| list.group);
        lists
    }

    /// `Role bindings` for `roleBindings.list`.
    fn title(&self) -> String {
        let method = self.method.rsplit(':').next().unwrap_or_default();
        let name = method.trim_end_matches(".list").replace('.', " ");
        format::capitalized(&format::words(&name))
    }

    fn link(&self, visit: &Visit) -> String {
        visit.link(&["lists", self.group, self.command], &[])
    }

    fn cli(&self, visit: &Visit) -> String {
        let input = Value::from(visit.input(&self.method, json!({})));
        // `tenant ls` has no such flag.
        let tenant = if self.group == "tenant" { "" } else { input.text("/tenant") };
        command(&[self.group, self.command], &[("--tenant", tenant)])
    }

    /// The fields in which a search looks: the name, and the first columns that show a text.
    fn name_fields(&self, visit: &Visit) -> Fetched<Vec<String>> {
        let route = visit.api.envelope().find(&self.method)?;
        let shown = self.columns.iter().filter_map(|column| match column.cell {
            Cell::Text(at) => Some(at.trim_start_matches('/').replace('/', ".")),
            _ => None,
        });
        let others = shown.filter(|field| field != "name" && field != "id");
        let fields = ["name".to_owned(), "id".to_owned()].into_iter().chain(others);
        Ok(fields.filter(|field| route.has_text(field)).take(SEARCHED_MAX).collect())
    }

    fn table(&self, visit: &Visit, records: &Value) -> Markup {
        let titles =
            self.columns.iter().map(|column| format::capitalized(&column.title.to_lowercase()));
        let titles: Vec<_> = titles.collect();
        let titles: Vec<_> = titles.iter().map(String::as_str).collect();
        table(
            &titles,
            records.items("/items"),
            or_no_match(visit, "There are none yet."),
            |record| {
                html! { @for column in &self.columns { td.text { (cell(visit, column.cell, record)) } } }
            },
        )
    }
}

fn name_or_id(record: &Value) -> String {
    record.cell(if record.has("/name") { "/name" } else { "/id" })
}

fn cell(visit: &Visit, cell: Cell, record: &Value) -> Markup {
    let text = match cell {
        Cell::Age(at) | Cell::Ago(at) | Cell::Until(at) => return time(visit, record.text(at)),
        Cell::Status(state, reason) => {
            return html! { (status(record.text(state))) " " span.muted { (record.text(reason)) } };
        }
        Cell::Size(at) | Cell::YesNo(at) | Cell::Count(at) if !record.has(at) => String::new(),
        Cell::Text(at) => record.cell(at),
        Cell::Size(at) => format::bytes(record.real(at)),
        Cell::YesNo(at) => if record.is(at) { "yes" } else { "no" }.to_owned(),
        Cell::Count(at) => record.items(at).len().to_string(),
        Cell::List(at) => record.joined(at),
        Cell::Computed(compute) => compute(record),
    };
    html! { (abridged(&text, 300)) }
}

/// The first page of a declared list, as a section of another page. Nothing if it does not exist or is not allowed.
pub(super) async fn section(visit: &Visit, method: &str) -> Markup {
    let Some(list) = visit.console.lists.iter().find(|list| list.method == method) else {
        return html! {};
    };
    let Some(records) = visit.get_if_allowed(method, json!({ "limit": PAGE_SIZE })).await else {
        return html! {};
    };
    let has_more = records.as_ref().is_ok_and(|records| records.has("/nextCursor"));
    let all = html! { @if has_more { a href=(list.link(visit)) { "Show all" } } };
    card_with(&list.title(), all, fetched(&records, |records| list.table(visit, records)))
}

pub(super) async fn index(visit: &Visit) -> Fetched<Page> {
    let lists = visit.console.lists.iter().filter(|list| visit.may_list(&list.method));
    let rows =
        table(&["List", "Description", "Command"], lists, "You may not read any list.", |list| {
            html! {
                td.name { a href=(list.link(visit)) { (list.title()) } }
                td.wrap { (widgets::prose(&list.about)) }
                td { code { (list.cli(visit)) } }
            }
        });
    let pages = html! {
        div.actions {
            @for section in menu::optional() {
                @if let Some(link) = section.link(visit) { a.button href=(link) { (section.title) } }
            }
        }
        p.footnote { "Each of these is in the main menu while it has something to show." }
    };
    let body = html! { (card("Pages", pages)) (card("Lists of modules and plugins", rows)) };
    Ok(Page::new("More", String::new(), body))
}

pub(super) async fn page(visit: &Visit, group: &str, name: &str) -> Fetched<Page> {
    let found = visit.console.lists.iter().find(|list| (list.group, list.command) == (group, name));
    let list = found.ok_or_else(|| Error::not_found("list", &format!("{group} {name}")))?;
    let names = list.name_fields(visit)?;
    // Records without a name, such as commands, stay in the order of their creation.
    let sort = if names.contains(&"name".to_owned()) { "name" } else { "" };
    let records = visit.list(&list.method, json!({ "sort": sort }), &names.join(",")).await;
    if !visit.may_list(&list.method) {
        records.as_ref().map_err(Clone::clone)?;
    }
    let content =
        fetched(&records, |records| html! { (list.table(visit, records)) (pager(visit, records)) });
    let body = card_with("Records", search(visit, "A word, or a filter"), content);
    Ok(Page::new(list.title(), list.cli(visit), body))
}
