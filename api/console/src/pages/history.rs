//! The sections that come from the nodes: usage, events and logs.
//!
//! A page holds only their frames, which scripts fill and refresh. So rendering a page asks no node, and a node that is away
//! delays nothing but its own section.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use palisade_apps::api::AppRecord;
use palisade_history::api::{
    Entry, GET_TIMELINE, GET_USAGE_HISTORY, Level, Timeline, UsageHistory, UsagePoint,
};
use serde_json::{Value, json};

use crate::{
    chart::{self, Line, Period, Unit},
    format, people, typed,
    visit::{Visit, url},
    widgets::{self, card, card_with, fetched, nothing, notice, prose},
};

pub(crate) const LOGS: &str = "logs.search";

/// The periods of the charts, each with the seconds between two refreshes.
const PERIODS: [(&str, u32); 5] = [("15m", 10), ("1h", 10), ("6h", 60), ("24h", 60), ("7d", 300)];
const DEFAULT_PERIOD: (&str, u32) = PERIODS[1];
const EVENTS_EVERY_SECONDS: u32 = 10;
/// Events that are shown before the reader asks for more.
const EVENTS_SHOWN: usize = 12;
/// Missing nodes that are named.
const MISSING_MAX: usize = 5;

const CORES: Unit = Unit { show: format::cores, least: 0.1, is_binary: false };
const NUMBER: Unit = Unit { show: format::decimal, least: 1.0, is_binary: false };
const BYTES: Unit = Unit { show: format::bytes, least: 1024.0, is_binary: true };

/// What the sections are about.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    /// `workload`, `instance`, `app` or `node`.
    kind: &'static str,
    name: &'a str,
    /// Its ID, which no other tenant shares. An app has only its name.
    key: &'a str,
    tenant: &'a str,
}

impl<'a> Subject<'a> {
    /// It shows only what `tenant` may see, or everything if that is empty.
    pub(super) fn of(kind: &'static str, name: &'a str, id: &'a str, tenant: &'a str) -> Self {
        Self { kind, name, key: id, tenant }
    }

    pub(super) fn of_app(app: &'a AppRecord) -> Self {
        Self::of("app", &app.name, &app.name, palisade_contract::scope::label(&app.tenant))
    }

    fn allows(self, visit: &Visit, method: &str) -> bool {
        visit.may(method, &json!({ self.kind: self.name, "tenant": self.tenant }))
    }

    fn url(self, path: &[&str], since: &str) -> String {
        url(path, &[(self.kind, self.key), ("tenant", self.tenant), ("since", since)])
    }

    /// A frame's ID has the key, so that it starts again when another record takes the page's name.
    fn frame(self, part: &str, source: &str, every_seconds: u32) -> Markup {
        html! {
            div.stack id={ (part) "-" (self.key) } data-keep data-fragment=(source) data-every=(every_seconds) {
                div.stack { (nothing("Loading…")) }
                p.footnote role="status" {}
            }
        }
    }

    /// Charts over the period that the page's URL selects.
    pub(super) fn usage(self, visit: &Visit) -> Markup {
        let chosen = PERIODS.into_iter().find(|(period, _)| *period == visit.at.param("period"));
        let (chosen, every) = chosen.unwrap_or(DEFAULT_PERIOD);
        let periods = html! {
            nav.periods aria-label="Period" {
                @for (period, _) in PERIODS {
                    a href={ (visit.at.with(&[("period", period)])) "#usage" }
                        aria-current=[(period == chosen).then_some("true")] { (period) }
                }
            }
        };
        let charts = self.frame("charts", &self.url(&["fragment", "usage"], chosen), every);
        html! { @if self.allows(visit, GET_USAGE_HISTORY.id) { (card_with("Usage", periods, charts)) } }
    }

    /// The rate, errors and latency of its routes.
    pub(super) fn traffic(self, visit: &Visit) -> Markup {
        let source = self.url(&["fragment", "traffic"], "");
        let routes = self.frame("traffic", &source, DEFAULT_PERIOD.1);
        let is_allowed = self.allows(visit, palisade_history::api::GET_TRAFFIC.id);
        html! { @if is_allowed { (card("Requests in the last five minutes", routes)) } }
    }

    /// The timeline of the last day, or of the week if the charts show that.
    pub(super) fn events(self, visit: &Visit) -> Markup {
        let since = if visit.at.param("period") == "7d" { "7d" } else { "" };
        let query =
            [("name", self.key), ("kind", self.kind), ("tenant", self.tenant), ("since", since)];
        let events =
            self.frame("timeline", &url(&["fragment", "events"], &query), EVENTS_EVERY_SECONDS);
        html! { @if self.allows(visit, GET_TIMELINE.id) { (card("Events", events)) } }
    }

    /// The merged log of all its instances, including those that were replaced.
    pub(super) fn logs(self, visit: &Visit) -> Markup {
        let viewer = log_viewer(
            self.key,
            &self.url(&["read", LOGS], ""),
            self.name,
            Some(&self.url(&["download"], "")),
        );
        html! { @if self.allows(visit, LOGS) { (card("Logs", viewer)) } }
    }
}

/// A log viewer, which a new `id` starts again. The source is plain text, or else lines of JSON that `as_text` converts.
pub(super) fn log_viewer(id: &str, source: &str, file: &str, as_text: Option<&str>) -> Markup {
    let is_merged = as_text.is_some();
    let periods = [
        ("", "All kept lines"),
        ("15m", "Last 15 minutes"),
        ("1h", "Last hour"),
        ("24h", "Last 24 hours"),
    ];
    html! {
        div.logs id={ "log-" (id) } data-keep data-logs=(source) data-merged[is_merged] {
            div.actions {
                input type="search" aria-label="Search the log" placeholder="Search the log";
                @if is_merged {
                    select aria-label="Period of the log" { @for (since, label) in periods { option value=(since) { (label) } } }
                }
                label { input type="checkbox" checked; " Follow" }
                a.button href=(as_text.unwrap_or(source)) download={ (file) ".log" } { "Download" }
            }
            pre tabindex="0" role="log" aria-live="off" aria-label="Log" {}
            p.footnote role="status" {}
        }
    }
}

/// The content of a frame. `None` if there is no such fragment.
pub(crate) async fn fragment(visit: &Visit, name: &str, input: Value) -> Option<Markup> {
    Some(match name {
        "usage" => {
            let body = visit.get(GET_USAGE_HISTORY.id, input).await;
            fetched(&body.and_then(|body| typed::read(GET_USAGE_HISTORY, &body)), |history| {
                charts(visit, history)
            })
        }
        "events" => {
            let body = visit.get(GET_TIMELINE.id, input).await;
            let found = body.and_then(|body| typed::read(GET_TIMELINE, &body));
            fetched(&found.map(|found| with_names(visit, found)), timeline)
        }
        "traffic" => super::traffic::fragment(visit).await,
        _ => return None,
    })
}

fn missing(reasons: impl Iterator<Item = String>) -> Markup {
    let reasons: Vec<_> = reasons.collect();
    let body = html! {
        @for reason in reasons.iter().take(MISSING_MAX) { p { (prose(reason)) } }
        @if reasons.len() > MISSING_MAX { p { "And " (reasons.len() - MISSING_MAX) " more." } }
    };
    html! { @if !reasons.is_empty() { (notice("warn", body)) } }
}

fn charts(visit: &Visit, history: &UsageHistory) -> Markup {
    let millisecond = |at: &str| {
        at.parse::<jiff::Timestamp>().unwrap_or_default().as_millisecond().unsigned_abs()
    };
    let until = millisecond(&history.until);
    let period =
        Period { since: millisecond(&history.since), until, step: history.step_seconds * 1000 };
    let points = history.node.as_ref().map_or(&history.total, |node| &node.points);
    let line = |name, value: &dyn Fn(&UsagePoint) -> Option<f64>| {
        let points = points.iter().filter_map(|point| Some((point.at_ms, value(point)?)));
        Line { name, points: points.collect() }
    };
    let bytes = |name, value: fn(&UsagePoint) -> Option<u64>| {
        line(name, &|point| Some(value(point)? as f64))
    };
    // The figure is the latest value, unless that is too old to pass for the present one.
    let draw = |title, suffix: &str, lines: &[Line], unit: Unit| {
        let last = lines[0].points.last().filter(|(at, _)| at + 3 * period.step >= until);
        let figure = last.map(|(_, value)| format!("{}{suffix}", (unit.show)(*value)));
        chart::draw(title, &figure.unwrap_or_default(), lines, unit, period)
    };

    let cpu = [line("cores", &|point| Some(point.cpu_milli? as f64 / 1000.0))];
    let memory = [
        bytes("average", |point| point.memory_bytes),
        bytes("peak", |point| point.memory_peak_bytes),
    ];
    let network = [
        bytes("received", |point| point.received_bytes_per_second),
        bytes("sent", |point| point.sent_bytes_per_second),
    ];
    let requests = [line("per second", &|point| point.requests_per_second)];
    // A machine's own series has no restarts.
    let restarts = history.total.iter().map(|point| (point.at_ms, point.restarts as f64));
    let restarts = [Line { name: "restarts", points: restarts.collect() }];
    let restarted: u64 = history.total.iter().map(|point| point.restarts).sum();
    html! {
        (missing(history.missing.iter().map(|one| format!("Node {}: {}.", one.node, one.reason))))
        @if points.is_empty() { (nothing("No samples in this period.")) } @else {
            div.charts {
                (draw("CPU", " cores", &cpu, CORES))
                (draw("Memory", "", &memory, BYTES))
                (draw("Network", "/s received", &network, BYTES))
                (draw("Requests", "/s", &requests, NUMBER))
                @if visit.at.param("instance").is_empty() { (draw("Instances", "", &[running(history)], NUMBER)) }
                @if restarted > 0 { (chart::draw("Restarts", &format!("{restarted} in this period"), &restarts, NUMBER, period)) }
            }
        }
    }
}

/// How many instances were measured in each step. One and its replacement of the same name count once.
fn running(history: &UsageHistory) -> Line {
    let mut names = BTreeMap::<u64, BTreeSet<_>>::new();
    for instance in &history.instances {
        for point in instance.points.iter().filter(|point| point.memory_bytes.is_some()) {
            names.entry(point.at_ms).or_default().insert((&instance.tenant, &instance.name));
        }
    }
    let points = names.into_iter().map(|(at, names)| (at, names.len() as f64)).collect();
    Line { name: "instances", points }
}

/// A timeline whose sentences begin with names in place of principals.
fn with_names(visit: &Visit, mut timeline: Timeline) -> Timeline {
    for entry in &mut timeline.entries {
        entry.text = people::in_sentence(visit, &entry.text, &visit.tenant);
    }
    timeline
}

fn timeline(timeline: &Timeline) -> Markup {
    let entries: Vec<_> = timeline.entries.iter().rev().collect();
    let (newest, older) = entries.split_at(entries.len().min(EVENTS_SHOWN));
    let list = |entries: &[&Entry]| html! { ol.timeline { @for one in entries { (entry(one)) } } };
    html! {
        (missing(timeline.missing.iter().map(|why| format::capitalized(why))))
        @if let Some(failure) = &timeline.last_failure { p { strong { "Last failure: " } (prose(failure)) } }
        @if newest.is_empty() { (nothing("No events in this period.")) } @else { (list(newest)) }
        @if !older.is_empty() { details #older-events { summary { (older.len()) " older" } (list(older)) } }
        p.footnote { "Since " span data-at=(timeline.since) {} }
    }
}

fn entry(entry: &Entry) -> Markup {
    let lines: Vec<_> = entry.lines.iter().map(|line| format::without_colours(line)).collect();
    html! {
        li {
            time.muted datetime=(entry.at) data-at=(entry.at) data-seconds {}
            div {
                @if entry.level != Level::Info { (widgets::status_of(&entry.level)) " " }
                (prose(&entry.text))
                @if !lines.is_empty() { (widgets::code(&lines.join("\n"))) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_newest_first_and_their_log_lines_stay_text() {
        let lines = vec!["\u{1b}[1;31m<b>panic\u{1b}[0m".to_owned()];
        let entries = [
            Entry { text: "Deployed.".into(), ..Entry::default() },
            Entry {
                level: Level::Error.into(),
                text: "web-1 exited.".into(),
                lines,
                ..Entry::default()
            },
        ];
        let body = json!({
            "kind": "workload", "name": "web", "tenant": "", "summary": "", "shortages": [], "since": "",
            "missing": ["node-2 is not connected."], "entries": entries,
        });
        let shown = timeline(&GET_TIMELINE.response(&body).unwrap()).into_string();
        assert!(shown.find("web-1 exited.").unwrap() < shown.find("Deployed.").unwrap());
        for text in [">&lt;b&gt;panic<", "is not connected."] {
            assert!(shown.contains(text), "{text}: {shown}");
        }
    }
}
