//! The parts that pages are made of.

use std::collections::BTreeMap;

use maud::{Markup, Render, html};
use palisade_contract::{endpoint::Page, harms::HarmKind};
use serde::Serialize;
use serde_json::Value;
use similar::{ChangeTag, TextDiff};

use crate::{
    cache::Scanned,
    consent,
    format::{self, Fields as _},
    visit::{Fetched, Problem, Visit, url},
};

/// The CSS class of a state. Each has a colour and a symbol.
pub(crate) fn tone(state: &str) -> &'static str {
    match state {
        "healthy" | "ready" | "running" | "complete" | "ok" | "succeeded" | "done" | "released"
        | "active" | "attached" | "responding" => "ok",
        "pending" | "starting" | "progressing" | "joining" | "stopping" | "removing"
        | "draining" | "inProgress" | "deploying" | "deleting" => "busy",
        "degraded" | "warning" | "blocked" | "paused" | "awaitingPromotion" | "held"
        | "cordoned" | "suspended" | "overdue" | "missing" | "found" | "disk-low"
        | "engine-down" | "incomplete" | "partlyStopped" => "warn",
        "unhealthy" | "failed" | "crashLoop" | "lost" | "halted" | "error" | "rejected"
        | "unreachable" | "unavailable" | "broken" | "timed_out" => "bad",
        _ => "idle",
    }
}

pub(crate) fn status(state: &str) -> Markup {
    badge(tone(state), &format::words(state))
}

/// The same for a state that is an enum.
pub(crate) fn status_of(state: &impl Serialize) -> Markup {
    status(&format::word(state))
}

pub(crate) fn badge(tone: &str, label: &str) -> Markup {
    html! { span.badge.(tone) { (label) } }
}

/// A titled section. Live updates match sections by their ids.
pub(crate) fn card(title: &str, body: Markup) -> Markup {
    card_with(title, html! {}, body)
}

pub(crate) fn card_with(title: &str, aside: Markup, body: Markup) -> Markup {
    html! {
        section.card id=(title.to_lowercase().replace(' ', "-")) {
            header { h2 { (title) } (aside) }
            (body)
        }
    }
}

/// A table with one row for each record, or the `empty` message.
pub(crate) fn table<'a, T: 'a>(
    columns: &[&str],
    records: impl IntoIterator<Item = &'a T>,
    empty: &str,
    cells: impl Fn(&'a T) -> Markup,
) -> Markup {
    let mut records = records.into_iter().peekable();
    html! {
        @if records.peek().is_none() { (nothing(empty)) } @else {
            div.scroll tabindex="0" {
                table {
                    thead { tr { @for column in columns { th scope="col" { (column) } } } }
                    tbody { @for record in records { tr { (cells(record)) } } }
                }
            }
        }
    }
}

/// One page of a list as a table, or why there is none.
pub(crate) fn paged<T>(
    visit: &Visit,
    page: &Fetched<Page<T>>,
    columns: &[&str],
    empty: &str,
    cells: impl Fn(&T) -> Markup,
) -> Markup {
    fetched(page, |page| html! { (table(columns, &page.items, empty, cells)) (pager(visit, page)) })
}

/// An empty state. Text between backticks is code.
pub(crate) fn nothing(message: &str) -> Markup {
    html! { p.empty { (prose(message)) } }
}

/// Text in which backticks mark code, as in the API's hints.
pub(crate) fn prose(text: &str) -> Markup {
    html! {
        @for (position, part) in text.split('`').enumerate() {
            @if position % 2 == 1 { code { (part) } } @else { (consent::without_flag(part)) }
        }
    }
}

/// Names and values. A name without a value is left out.
pub(crate) fn facts(facts: &[(&str, Markup)]) -> Markup {
    html! {
        dl.facts {
            @for (name, value) in facts.iter().filter(|(_, value)| !value.0.is_empty()) {
                div { dt { (name) } dd { (value) } }
            }
        }
    }
}

pub(crate) fn tags(pairs: &BTreeMap<String, impl Render>) -> Markup {
    html! { @for (name, value) in pairs { span.tag { (name) "=" (value) } " " } }
}

/// A name and its value, within a line of text.
pub(crate) fn pair(name: &str, value: &str) -> Markup {
    html! { span.pair { span.muted { (name) } " " (format::abridged(value, 120)) } " " }
}

pub(crate) fn notice(tone: &str, body: Markup) -> Markup {
    html! { div.notice.(tone) { div { (body) } } }
}

pub(crate) fn problem(problem: &Problem) -> Markup {
    let harms = consent::refused(problem);
    let Problem(document) = problem;
    let hint = harms.first().map_or(document.text("/hint"), |harm| &harm.hint);
    let errors = document.items("/errors");
    notice(
        "bad",
        html! {
            strong { (document.text("/title")) }
            @if errors.is_empty() { p { (document.text("/detail")) } }
            @for error in errors {
                p { code { (error.text("/pointer")) } " " (error.text("/message")) }
            }
            @if !hint.is_empty() { p.muted { (prose(&format::capitalized(hint))) } }
        },
    )
}

/// What `show` makes of a response, or why there is none.
pub(crate) fn fetched<T>(result: &Fetched<T>, show: impl FnOnce(&T) -> Markup) -> Markup {
    result.as_ref().map_or_else(problem, show)
}

/// The same for a scan, with its age if it is old.
pub(crate) fn scanned<T>(
    visit: &Visit,
    scan: Option<&Scanned<T>>,
    show: impl FnOnce(&T) -> Markup,
) -> Markup {
    let Some(scan) = scan else { return nothing("Loading…") };
    let age = scan.age(visit).as_secs();
    html! {
        (fetched(&*scan.result, show))
        @if age >= 10 { p.footnote { "As of " (format::span(age)) " ago" } }
    }
}

/// An RFC 3339 time, relative to now.
pub(crate) fn time(visit: &Visit, time: &str) -> Markup {
    let Ok(at) = time.parse::<jiff::Timestamp>() else { return html! { (time) } };
    let ahead = at.as_second() - (visit.context().rt.wall_ms() / 1000).cast_signed();
    let span = format::span(ahead.unsigned_abs());
    html! { time datetime=(time) title=(time) { @if ahead > 0 { "in " (span) } @else { (span) " ago" } } }
}

/// A link to the page of a workload, an instance or a node.
pub(crate) fn link(section: &str, name: &str, tenant: &str) -> Markup {
    html! { @if !name.is_empty() { a href=(url(&[section, name], &[("tenant", tenant)])) { (name) } } }
}

/// A bar of shares of `total`, each with its tone. The text beside it says the same.
pub(crate) fn bar(parts: &[(&str, f64)], total: f64) -> Markup {
    let mut x = 0.0;
    let parts = parts.iter().filter(|(_, size)| *size > 0.0 && total > 0.0).map(|(tone, size)| {
        let width = (size / total * 100.0).max(0.5);
        x += width;
        (tone, x - width, width)
    });
    html! {
        svg.bar aria-hidden="true" {
            @for (tone, x, width) in parts {
                rect.(tone) x=(format!("{x:.1}%")) width=(format!("{width:.1}%")) height="100%" {}
            }
        }
    }
}

/// How much of a resource is taken.
pub(crate) fn meter(name: &str, used: f64, total: f64, unit: fn(f64) -> String) -> Markup {
    let tone = if used > total * 0.9 { "warn" } else { "busy" };
    html! {
        div.meter {
            span { (name) } span.muted { (unit(used)) " of " (unit(total)) }
            (bar(&[(tone, used)], total))
        }
    }
}

/// The search box of a list. It keeps the URL's other parameters.
pub(crate) fn search(visit: &Visit, example: &str) -> Markup {
    html! {
        form.search role="search" action=(url(&visit.at.segments(), &[])) {
            @for (name, value) in visit.at.params().filter(|(name, _)| !["q", "cursor"].contains(name)) {
                input type="hidden" name=(name) value=(value);
            }
            input type="search" name="q" value=(visit.at.param("q")) aria-label="Search" placeholder=(example);
        }
    }
}

/// The message of an empty list: `message`, unless a search or a page left nothing.
pub(crate) fn or_no_match<'a>(visit: &Visit, message: &'a str) -> &'a str {
    let is_narrowed = ["q", "cursor", "phase"].iter().any(|name| !visit.at.param(name).is_empty());
    if is_narrowed { "Nothing matches." } else { message }
}

/// A page of a list.
pub(crate) trait Paged {
    /// Empty on the last page.
    fn next_cursor(&self) -> &str;
}

impl Paged for Value {
    fn next_cursor(&self) -> &str {
        self.text("/nextCursor")
    }
}

impl<T> Paged for Page<T> {
    fn next_cursor(&self) -> &str {
        self.next_cursor.as_deref().unwrap_or_default()
    }
}

pub(crate) fn pager(visit: &Visit, list: &impl Paged) -> Markup {
    let is_later = !visit.at.param("cursor").is_empty();
    let next = list.next_cursor();
    html! {
        @if is_later || !next.is_empty() {
            div.pager {
                @if is_later { a.button href=(visit.at.with(&[("cursor", "")])) { "First page" } }
                @if !next.is_empty() { a.button rel="next" href=(visit.at.with(&[("cursor", next)])) { "Next page" } }
            }
        }
    }
}

/// Links to the views of a page, as label, URL and whether it is the current one.
pub(crate) fn tabs(tabs: impl IntoIterator<Item = (String, String, bool)>) -> Markup {
    html! {
        nav.tabs aria-label="Views" {
            @for (label, href, is_current) in tabs {
                a href=(href) aria-current=[is_current.then_some("page")] { (label) }
            }
        }
    }
}

pub(crate) fn code(text: &str) -> Markup {
    html! { pre.code tabindex="0" { (text) } }
}

/// The lines in which two records differ, as YAML.
pub(crate) fn diff(before: &Value, after: &Value) -> Markup {
    text_diff(&format::yaml(before), &format::yaml(after))
}

pub(crate) fn text_diff(before: &str, after: &str) -> Markup {
    let diff = TextDiff::from_lines(before, after);
    let hunks = diff.grouped_ops(2);
    html! {
        @if hunks.is_empty() { (nothing("The spec is the same.")) } @else {
            pre.code.diff tabindex="0" {
                @for (position, hunk) in hunks.iter().enumerate() {
                    @if position > 0 { span.muted { "  …\n" } }
                    @for line in hunk.iter().flat_map(|op| diff.iter_changes(op)) {
                        @match line.tag() {
                            ChangeTag::Delete => del { "- " (line.value()) },
                            ChangeTag::Insert => ins { "+ " (line.value()) },
                            ChangeTag::Equal => span { "  " (line.value()) },
                        }
                    }
                }
            }
        }
    }
}

/// A button that calls a method. It renders as nothing if the method does not exist or the user may not call it.
pub(crate) struct Action<'a> {
    visit: &'a Visit,
    label: &'a str,
    method: &'a str,
    input: Value,
    is_primary: bool,
    confirm: Option<String>,
    fields: Markup,
    then: Option<String>,
    if_match: Option<u64>,
}

impl Visit {
    pub(crate) fn action<'a>(
        &'a self,
        label: &'a str,
        method: &'a str,
        input: Value,
    ) -> Action<'a> {
        let (confirm, fields, then, if_match) = (None, html! {}, None, None);
        Action {
            visit: self,
            label,
            method,
            input,
            is_primary: false,
            confirm,
            fields,
            then,
            if_match,
        }
    }
}

impl Action<'_> {
    pub(crate) fn primary(self) -> Self {
        Self { is_primary: true, ..self }
    }

    /// Asks this question first.
    pub(crate) fn confirm(self, question: String) -> Self {
        Self { confirm: Some(question), ..self }
    }

    /// Adds controls whose values are fields of the input.
    pub(crate) fn fields(self, fields: Markup) -> Self {
        Self { fields, ..self }
    }

    /// Offers consent that no refusal would ask for. Call it after [`Self::fields`].
    pub(crate) fn choices(self, kinds: &[HarmKind]) -> Self {
        let fields = html! { (self.fields) (consent::choices(kinds)) };
        Self { fields, ..self }
    }

    /// Goes to this page afterwards. `{id}` stands for the ID of the record that the method returns.
    pub(crate) fn then(self, url: String) -> Self {
        Self { then: Some(url), ..self }
    }

    pub(crate) fn if_match(self, revision: Option<u64>) -> Self {
        Self { if_match: revision, ..self }
    }
}

impl Render for Action<'_> {
    fn render(&self) -> Markup {
        html! {
            @if self.visit.may(self.method, &self.input) {
                form.action data-post={ "call/" (self.method) }
                    data-input=(format::exact_json(&Value::from(self.visit.input(self.method, self.input.clone()))))
                    data-confirm=[&self.confirm] data-then=[&self.then] data-if-match=[self.if_match] {
                    (self.fields)
                    button.primary[self.is_primary] { (self.label) }
                }
            }
        }
    }
}
