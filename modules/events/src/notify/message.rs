//! The plain text of a notification.

use std::collections::BTreeMap;

use palisade_contract::{Result, Severity, secrets::without_credentials};
use palisade_state::{View, json::from_value};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::findings::ANNOUNCED;
use crate::records::{KeptEvent, SubscriptionRow};

pub(super) const OPENED: &str = "finding.opened";
pub(super) const CHANGED: &str = "finding.changed";
pub(super) const RESOLVED: &str = "finding.resolved";
const APP_FAILED: &str = "app.failed";
const ROLLOUT_HALTED: &str = "workload.rollout.halted";
/// The event types that are sent unless the subscription is updated.
pub(crate) const TYPES: [&str; 3] = ["finding", APP_FAILED, ROLLOUT_HALTED];

/// The maximum characters of an entry's text, and of its fix.
const LINE_MAX: usize = 500;
/// The bytes that are kept free to say how many entries were left out.
const FOOTER_BYTES: usize = 80;

/// What an entry reports, in the order of the title.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    Test,
    Error,
    FailedDeploy,
    Warning,
    Resolved,
    Event,
}

impl Kind {
    fn of(severity: Severity) -> Self {
        if severity == Severity::Error { Self::Error } else { Self::Warning }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Test => "test",
            Self::Error => "error",
            Self::FailedDeploy => "failed deploy",
            Self::Warning => "warning",
            Self::Resolved => "resolved",
            Self::Event => "event",
        }
    }
}

/// One event in a message. It is stored as the data of a queued event.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    kind: Kind,
    text: String,
    fix: String,
}

/// Shortens untrusted text to one line, so that it cannot pass for another entry.
pub(super) fn one_line(text: &str) -> String {
    let text = without_credentials(text);
    let mut chars = text.chars().map(|c| if c.is_control() || c.is_whitespace() { ' ' } else { c });
    let mut line: String = chars.by_ref().take(LINE_MAX).collect();
    if chars.next().is_some() {
        line.push('…');
    }
    line
}

impl Entry {
    fn of(event: &KeptEvent) -> Self {
        let data = event.data.as_ref().unwrap_or(&Value::Null);
        let field = |name: &str| data[name].as_str().unwrap_or_default();
        let (kind, mut text) = match event.kind.as_str() {
            OPENED | CHANGED => {
                let severity = from_value(&data["severity"]).unwrap_or(Severity::Warning);
                (Kind::of(severity), field("check").to_owned())
            }
            RESOLVED => (Kind::Resolved, field("check").to_owned()),
            APP_FAILED => (Kind::FailedDeploy, format!("app {}", field("app"))),
            ROLLOUT_HALTED => (Kind::FailedDeploy, format!("workload {}", field("name"))),
            other => {
                let name = data["name"].as_str().unwrap_or(&event.subject);
                (Kind::Event, format!("{other} {name}"))
            }
        };

        if !event.tenant.is_empty() {
            text = format!("{text} of tenant {}", event.tenant);
        }
        if !field("message").is_empty() {
            text = format!("{text}: {}", field("message"));
        }
        let fix = if kind == Kind::Resolved { "" } else { field("fix") };
        Self { kind, text: one_line(&text), fix: one_line(fix) }
    }

    fn lines(&self, with_fix: bool) -> String {
        let line = format!("[{}] {}\n", self.kind.label(), self.text);
        if with_fix && !self.fix.is_empty() { format!("{line}  Fix: {}\n", self.fix) } else { line }
    }
}

/// Reduces an event to its entry. All get the same subject, so that they stay in order and are retried together.
pub(crate) fn condense(event: &mut KeptEvent, row: &SubscriptionRow) {
    let entry = json!(Entry::of(event));
    event.bytes = entry.to_string().len() as u64;
    event.data = Some(entry);
    event.subject = format!("subscription/{}", row.name);
}

/// The events that are sent together.
#[derive(Debug, Default)]
pub(crate) struct Message {
    /// The same for each attempt with the same events.
    pub id: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    cluster: String,
    entries: Vec<Entry>,
}

impl Message {
    /// A test also lists the open problems, whose events a new subscription has missed.
    pub fn of(view: &View, events: &[&KeptEvent]) -> Result<Self> {
        let mut entries: Vec<Entry> = vec![];
        for event in events.iter().filter(|event| !event.is_test()) {
            let stored = event.data.as_ref().and_then(|data| from_value(data).ok());
            entries.push(stored.unwrap_or_else(|| Entry::of(event)));
        }

        if events.iter().any(|event| event.is_test()) {
            let text = "This cluster sends its problems and failed deploys here.".to_owned();
            entries.insert(0, Entry { kind: Kind::Test, text, fix: String::new() });
            for (_, row) in ANNOUNCED.all(view)? {
                let problem = row.value;
                let text = one_line(&format!("{}: {}", problem.check, problem.message));
                if entries.iter().all(|entry| entry.text != text) {
                    entries.push(Entry {
                        kind: Kind::of(problem.severity),
                        text,
                        fix: problem.fix,
                    });
                }
            }
        }

        let first = events.first().map_or("", |event| event.id.as_str());
        Ok(Self {
            id: format!("{first}.{}", events.len()),
            at_ms: view.clock().wall_ms,
            cluster: view
                .formation()
                .map(|formation| formation.cluster.clone())
                .unwrap_or_default(),
            entries,
        })
    }

    /// A summary in ASCII. It has no text of a user, so it is safe in a header.
    pub fn title(&self) -> String {
        let mut counts: BTreeMap<Kind, usize> = BTreeMap::new();
        for entry in &self.entries {
            *counts.entry(entry.kind).or_default() += 1;
        }

        let mut parts = vec![];
        for (kind, count) in counts {
            let plural = if count == 1 || kind == Kind::Resolved { "" } else { "s" };
            parts.push(format!("{count} {}{plural}", kind.label()));
        }
        format!("Palisade: {} ({})", parts.join(", "), self.cluster)
    }

    pub(crate) fn has_error(&self) -> bool {
        self.entries.iter().any(|entry| entry.kind == Kind::Error)
    }

    /// The escaped entries. To fit, it leaves out the fixes first, and then entries.
    pub fn body(&self, bytes_max: usize, escape: fn(&str) -> String) -> String {
        let whole: String = self.entries.iter().map(|entry| escape(&entry.lines(true))).collect();
        if whole.len() <= bytes_max {
            return whole;
        }

        let mut body = String::new();
        let mut left_out = 0;
        for entry in &self.entries {
            let line = escape(&entry.lines(false));
            if body.len() + line.len() + FOOTER_BYTES <= bytes_max {
                body.push_str(&line);
            } else {
                left_out += 1;
            }
        }
        if left_out > 0 {
            body.push_str(&format!(
                "and {left_out} more: see palisade doctor and palisade event ls\n"
            ));
        }
        body
    }
}
