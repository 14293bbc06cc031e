//! The stored records of subscriptions, queued deliveries and dead letters.

use palisade_contract::{Result, SecretRef};
use palisade_state::{Table, View, key::after_prefix};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::notify::{Channel, Notifier};

/// Subscriptions by `<tenant>/<name>`.
pub(crate) const SUBSCRIPTIONS: Table<String, SubscriptionRow> = Table::new("subscriptions", &[]);
/// Each subscription's progress, by the same key.
pub(crate) const PROGRESS: Table<String, ProgressRow> = Table::new("subscription_progress", &[]);
/// Queued deliveries, by `<tenant>/<subscription id>/<number>`.
pub(crate) const QUEUE: Table<String, DeliveryRow> = Table::new("subscription_deliveries", &[]);
/// Dead letters, by the key that they had in the queue.
pub(crate) const LETTERS: Table<String, LetterRow> = Table::new("subscription_dead_letters", &[]);

/// A subscription's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SubscriptionRow {
    /// Distinguishes it from other subscriptions that had the same name.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its tenant. Empty for the cluster.
    #[serde(default)]
    pub tenant: String,
    /// A free-text description.
    #[serde(default)]
    pub description: String,
    /// The webhook's URL. One of this, `sink` and `notifier` is set.
    #[serde(default)]
    pub url: String,
    /// `<id>@<version>` of a sink.
    #[serde(default)]
    pub sink: String,
    /// Set if it sends notifications or heartbeats.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notifier: Option<Notifier>,
    /// Event types, or their prefixes up to a dot. Empty matches all.
    #[serde(default)]
    pub types: Vec<String>,
    /// Subjects, or their prefixes up to a slash. Empty matches all.
    #[serde(default)]
    pub subjects: Vec<String>,
    /// Limits a cluster subscription to one tenant's events. An empty string selects only the cluster's own.
    #[serde(default)]
    pub of_tenant: Option<String>,
    /// Its signing secrets, newest first. There are at most two. A notifier has one, which holds its destination.
    #[serde(default)]
    pub signing: Vec<SigningRow>,
    /// The number of the next secret that it owns.
    #[serde(default)]
    pub next_secret: u64,
    /// Whether deliveries are paused.
    #[serde(default)]
    pub paused: bool,
    /// Its creator.
    #[serde(default)]
    pub created_by: String,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
}

/// One of the secrets that a subscription signs with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SigningRow {
    /// Its name among the tenant's secrets.
    pub secret: String,
    /// Whether the subscription owns the secret, which is then deleted with it.
    #[serde(default)]
    pub own: bool,
    /// The logical time at which it expires. `None` for the newest secret.
    #[serde(default)]
    pub until_ms: Option<u64>,
}

impl SigningRow {
    pub fn reference(&self) -> SecretRef {
        SecretRef { secret: self.secret.clone() }
    }

    pub fn is_used(&self, now_ms: u64) -> bool {
        self.until_ms.is_none_or(|until| now_ms < until)
    }
}

/// The key of the subscription of this name.
pub(crate) fn key_of(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

impl SubscriptionRow {
    pub fn key(&self) -> String {
        key_of(&self.tenant, &self.name)
    }

    /// The key prefix of its rows. A later subscription with the same name has a different prefix.
    pub fn rows(&self) -> String {
        key_of(&self.tenant, &self.id)
    }

    pub(crate) fn is_heartbeat(&self) -> bool {
        self.notifier.as_ref().is_some_and(|notifier| notifier.channel == Channel::Heartbeat)
    }

    /// Its destination for display. Only a URL's host is shown, because the rest may be secret.
    pub fn destination(&self) -> String {
        if let Some(notifier) = &self.notifier {
            return notifier.host.clone();
        }
        if self.url.is_empty() {
            return format!("sink {}", self.sink);
        }
        let host = self.url.parse::<http::Uri>().ok().and_then(|url| url.host().map(str::to_owned));
        host.unwrap_or_else(|| "its URL".to_owned())
    }
}

/// A subscription's progress. Only its own runs write it, except for the fields that `resume` clears.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProgressRow {
    /// The subscription's id.
    pub id: String,
    /// The subscription's key.
    #[serde(default)]
    pub subscription: String,
    /// Every event up to this one was delivered, is queued, is a dead letter, or did not match.
    pub cursor: u64,
    /// Set if the receiver asked to stop deliveries.
    #[serde(default)]
    pub disabled: Option<StoppedRow>,
    /// Set if the queue cannot be sent, because signing fails or the sink does not exist.
    #[serde(default)]
    pub blocked: Option<StoppedRow>,
    /// The wall-clock time of the first failure since the last success, in milliseconds.
    #[serde(default)]
    pub failing_since_ms: Option<u64>,
    /// The last error.
    #[serde(default)]
    pub last_error: String,
    /// Logical milliseconds of the last success; `None`: there was none.
    #[serde(default)]
    pub success_at: Option<u64>,
    /// The logical time of the last success after several subjects had failed. Earlier failures are due immediately.
    #[serde(default)]
    pub recovered_at: u64,
    /// The logical time until which deliveries pause, as the receiver asked or for a notifier's interval.
    #[serde(default)]
    pub hold_until: u64,
    /// How often the receiver was probed since it went down.
    #[serde(default)]
    pub probes: u32,
    /// The logical time of the next probe. 0 if there has been none yet.
    #[serde(default)]
    pub probe_at: u64,
    /// The logical time until which the receiver stays in the slow lane.
    #[serde(default)]
    pub slow_until: u64,
    /// Wall-clock milliseconds of the last success; 0: none.
    #[serde(default)]
    pub delivered_at_ms: u64,
    /// Events that were delivered.
    #[serde(default)]
    pub delivered: u64,
    /// Attempts that failed.
    #[serde(default)]
    pub failed: u64,
    /// Dead letters that were evicted automatically, by age or by count.
    #[serde(default)]
    pub letters_lost: u64,
}

/// Why a subscription's deliveries have stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoppedRow {
    /// The reason, as a sentence.
    pub reason: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
}

/// An event as it is stored in the queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeptEvent {
    /// The id that it is sent with, which is the same on every attempt.
    pub id: String,
    /// The source that it is sent with.
    pub source: String,
    /// Its type.
    pub kind: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: String,
    /// Its subject.
    #[serde(default)]
    pub subject: String,
    /// Its sequence number, or 0 if it has none.
    #[serde(default)]
    pub seq: u64,
    /// The revision that published it.
    #[serde(default)]
    pub revision: u64,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    /// Its data.
    #[serde(default)]
    pub data: Option<Value>,
    /// Bytes of data that were left out.
    #[serde(default)]
    pub left_out_bytes: u64,
    /// Bytes of data.
    #[serde(default)]
    pub bytes: u64,
}

impl KeptEvent {
    pub fn is_test(&self) -> bool {
        self.seq == 0
    }
}

/// A queued delivery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeliveryRow {
    /// Its key prefix.
    pub subscription: String,
    /// The event to send.
    pub event: KeptEvent,
    /// Attempts that failed.
    #[serde(default)]
    pub attempts: u32,
    /// Logical milliseconds of the first attempt.
    #[serde(default)]
    pub first_at: u64,
    /// Logical milliseconds of the last attempt.
    #[serde(default)]
    pub last_at: u64,
    /// Logical milliseconds before which it is not tried.
    #[serde(default)]
    pub due: u64,
    /// The last attempt's error.
    #[serde(default)]
    pub error: String,
    /// When it was queued, in wall-clock milliseconds.
    pub since_ms: u64,
}

impl DeliveryRow {
    pub fn key(&self) -> String {
        format!("{}/{}", self.subscription, self.number())
    }

    /// The sort key of a subscription's rows: by sequence number, then events without one in creation order.
    fn number(&self) -> String {
        if self.event.seq == 0 {
            return format!("x-{}", self.event.id);
        }
        format!("{:020}", self.event.seq)
    }
}

/// Why an event was dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "DeadLetterReason")]
pub(crate) enum Reason {
    /// All retries failed.
    Exhausted,
    /// The events expired from memory and history before they could be read, so their content is
    /// unknown.
    Gap,
}

/// A dead letter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LetterRow {
    /// Its key prefix.
    pub subscription: String,
    /// Why it became a dead letter.
    pub reason: Reason,
    /// The delivery that failed.
    #[serde(default)]
    pub delivery: Option<DeliveryRow>,
    /// For a gap, its first and last sequence numbers.
    #[serde(default)]
    pub gap: Option<(u64, u64)>,
    /// When it became a dead letter, in logical milliseconds.
    pub dead_at: u64,
    /// When it became a dead letter, in wall-clock milliseconds.
    pub dead_at_ms: u64,
}

impl LetterRow {
    pub fn key(&self) -> String {
        match (&self.delivery, self.gap) {
            (Some(delivery), _) => delivery.key(),
            (None, gap) => {
                format!("{}/{:020}-gap", self.subscription, gap.unwrap_or_default().0)
            }
        }
    }
}

/// The key prefix of a subscription's rows.
fn prefix_of(rows: &str) -> String {
    format!("{rows}/")
}

/// How many rows of a subscription a table has.
pub(crate) fn count(view: &View, table: &str, rows: &str) -> u64 {
    let prefix = prefix_of(rows);
    view.rows(table, prefix.as_bytes(), after_prefix(prefix.as_bytes()).as_deref()).count() as u64
}

/// A subscription's queued deliveries, in order.
pub(crate) fn waiting(view: &View, rows: &str) -> Result<Vec<DeliveryRow>> {
    let rows = QUEUE.with_prefix(view, prefix_of(rows).as_bytes())?;
    Ok(rows.into_iter().map(|(_, row)| row.value).collect())
}

/// The keys of a subscription's dead letters, the oldest event first.
pub(crate) fn letters(view: &View, rows: &str) -> Result<Vec<(String, LetterRow)>> {
    let rows = LETTERS.with_prefix(view, prefix_of(rows).as_bytes())?;
    Ok(rows.into_iter().map(|(key, row)| (key, row.value)).collect())
}

/// A subscription and its progress.
pub(crate) fn subscription(
    view: &View,
    key: &str,
) -> Result<Option<(SubscriptionRow, ProgressRow)>> {
    let Some(found) = SUBSCRIPTIONS.get(view, &key.to_owned())? else { return Ok(None) };
    let progress = PROGRESS.get(view, &key.to_owned())?.map(|row| row.value);
    let of_it = progress.filter(|progress| progress.id == found.value.id).unwrap_or_default();
    Ok(Some((found.value, of_it)))
}
