//! Response types of the subscription and dead letter methods.
//!
//! # Invariants
//! - `SEC-19` No response, event, audit record or error has the path or the query of a webhook's URL.

use palisade_contract::time::rfc3339;
use palisade_state::{Versioned, View};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use crate::{
    http::shown_url,
    notify::Notifier,
    records::{
        DeliveryRow, LETTERS, LetterRow, ProgressRow, QUEUE, Reason, SubscriptionRow, count,
    },
};

/// The state of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SubscriptionState")]
pub enum State {
    /// Events are being delivered.
    Active,
    /// A delivery failed and is being retried.
    Failing,
    /// Events cannot be signed, or the sink does not exist. Delivery resumes automatically once
    /// that is fixed.
    Blocked,
    /// Delivery was paused by a user.
    Paused,
    /// The receiver asked for no more events.
    Disabled,
}

/// A signing secret of a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SubscriptionSigning")]
pub struct Signing {
    /// The name of the secret in the tenant.
    pub secret: String,
    /// Whether the secret is managed by this subscription and used only by it.
    pub own: bool,
    /// Whether the secret was replaced. It stops signing when the overlap period ends.
    pub retiring: bool,
}

/// A subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SubscriptionRecord {
    /// `<tenant>/<name>`.
    pub id: String,
    /// The name.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// A free-form description.
    pub description: String,
    /// The URL that receives events, with `/(hidden)` in place of its path and query. Empty for a sink or a notifier.
    pub url: String,
    /// The sink. Empty for a webhook subscription.
    pub sink: String,
    /// Present if it sends notifications or heartbeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notifier: Option<Notifier>,
    /// Event types to deliver. Empty means all.
    pub types: Vec<String>,
    /// Subjects to deliver. Empty means all.
    pub subjects: Vec<String>,
    /// For a cluster-scoped subscription, the only tenant whose events are delivered.
    pub of_tenant: Option<String>,
    /// The signing secrets, newest first.
    pub signing: Vec<Signing>,
    /// The current state.
    pub state: State,
    /// Why the subscription is disabled or blocked, or the last error. Empty if there is none.
    pub reason: String,
    /// When deliveries started to fail.
    pub failing_since: Option<String>,
    /// Number of queued events.
    pub waiting: u64,
    /// Number of dead letters.
    pub dead_letters: u64,
    /// Number of dead letters discarded by the age or count limit.
    pub dead_letters_lost: u64,
    /// Number of delivered events.
    pub delivered: u64,
    /// Time of the last delivery.
    pub delivered_at: Option<String>,
    /// Number of failed attempts.
    pub failed: u64,
    /// For a cluster-scoped subscription, the number of events not yet processed.
    pub behind: Option<u64>,
    /// The creator.
    pub created_by: String,
    /// The time at which this happened.
    pub created_at: String,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

pub(super) fn record(
    view: &View,
    row: &SubscriptionRow,
    progress: &ProgressRow,
    revision: u64,
) -> SubscriptionRecord {
    let signing = row.signing.iter().filter(|_| row.notifier.is_none()).map(|signing| Signing {
        secret: signing.secret.clone(),
        own: signing.own,
        retiring: signing.until_ms.is_some(),
    });
    let state = if progress.disabled.is_some() {
        State::Disabled
    } else if row.paused {
        State::Paused
    } else if progress.blocked.is_some() {
        State::Blocked
    } else if progress.failing_since_ms.is_some() {
        State::Failing
    } else {
        State::Active
    };
    let stopped = progress.disabled.as_ref().or(progress.blocked.as_ref());
    let stopped = stopped.map(|stopped| stopped.reason.clone());
    let behind = view.last_event().saturating_sub(progress.cursor);
    SubscriptionRecord {
        id: row.key(),
        name: row.name.clone(),
        tenant: row.tenant.clone(),
        description: row.description.clone(),
        url: shown_url(&row.url),
        sink: row.sink.clone(),
        notifier: row.notifier.clone(),
        types: row.types.clone(),
        subjects: row.subjects.clone(),
        of_tenant: row.of_tenant.clone(),
        signing: signing.collect(),
        state,
        reason: stopped.unwrap_or_else(|| progress.last_error.clone()),
        failing_since: progress.failing_since_ms.map(rfc3339),
        waiting: count(view, QUEUE.name(), &row.rows()),
        dead_letters: count(view, LETTERS.name(), &row.rows()),
        dead_letters_lost: progress.letters_lost,
        delivered: progress.delivered,
        delivered_at: (progress.delivered_at_ms > 0).then(|| rfc3339(progress.delivered_at_ms)),
        failed: progress.failed,
        // TEN-1: do not reveal how many events other tenants have.
        behind: row.tenant.is_empty().then_some(behind),
        created_by: row.created_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        revision,
    }
}

/// An event queued for a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EventDelivery")]
pub(crate) struct DeliveryRecord {
    /// `<tenant>/<subscription ID>/<number>`.
    pub id: String,
    /// The event ID, also sent as the `webhook-id` header.
    pub event: String,
    /// The event type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The event subject.
    pub subject: String,
    /// Time of the event.
    pub at: String,
    /// Number of failed attempts. It is 0 if the event has not been tried, or is queued after an
    /// earlier event with the same subject.
    pub attempts: u32,
    /// The error of the last attempt.
    pub error: String,
    /// Milliseconds until the next attempt, by the cluster clock. Absent if the event is sent as
    /// soon as its turn comes.
    pub retry_in_ms: Option<u64>,
    /// When the event was queued.
    pub waiting_since: String,
}

pub(super) fn delivery(view: &View, row: &DeliveryRow) -> DeliveryRecord {
    let left = row.due.saturating_sub(view.clock().now_ms);
    DeliveryRecord {
        id: row.key(),
        event: row.event.id.clone(),
        kind: row.event.kind.clone(),
        subject: row.event.subject.clone(),
        at: rfc3339(row.event.at_ms),
        attempts: row.attempts,
        error: row.error.clone(),
        retry_in_ms: (row.attempts > 0 && left > 0).then_some(left),
        waiting_since: rfc3339(row.since_ms),
    }
}

/// An event that could not be delivered.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "DeadLetter")]
pub(crate) struct LetterRecord {
    /// `<tenant>/<subscription ID>/<number>`. The number alone also identifies it.
    pub id: String,
    /// Why the event was dead-lettered.
    pub reason: Reason,
    /// The event ID. Empty for a gap.
    pub event: String,
    /// The event type. Empty for a gap.
    #[serde(rename = "type")]
    pub kind: String,
    /// The event subject. For a gap, the sequence numbers of the lost events.
    pub subject: String,
    /// Time of the event.
    pub at: Option<String>,
    /// Number of failed attempts.
    pub attempts: u32,
    /// The error of the last attempt.
    pub error: String,
    /// The event data.
    pub data: Option<Value>,
    /// When delivery was abandoned.
    pub dead_at: String,
}

pub(super) fn letter(found: &Versioned<LetterRow>) -> LetterRecord {
    let row = &found.value;
    let gap = row.gap.map(|(from, to)| format!("{from} to {to}")).unwrap_or_default();
    let delivery = row.delivery.as_ref();
    let event = delivery.map(|delivery| &delivery.event);
    let text = |field: Option<&String>| field.cloned().unwrap_or_default();
    LetterRecord {
        id: row.key(),
        reason: row.reason,
        event: text(event.map(|event| &event.id)),
        kind: text(event.map(|event| &event.kind)),
        subject: event.map_or(gap, |event| event.subject.clone()),
        at: event.map(|event| rfc3339(event.at_ms)),
        attempts: delivery.map_or(0, |delivery| delivery.attempts),
        error: text(delivery.map(|delivery| &delivery.error)),
        data: event.and_then(|event| event.data.clone()),
        dead_at: rfc3339(row.dead_at_ms),
    }
}

/// The result of replaying or dropping dead letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "DeadLettersHandled")]
pub(crate) struct Handled {
    /// Number of dead letters replayed or dropped.
    pub handled: u64,
    /// Number of dead letters that remain.
    pub left: u64,
}
