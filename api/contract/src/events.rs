//! The interfaces for exporting events: their format, sinks, and delivery over HTTP.

pub mod wording;

use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::{Value, json};

use crate::{context::Context, error::Result, time::rfc3339};

/// An event in the form of CloudEvents 1.0.
#[derive(Clone, Debug, PartialEq)]
pub struct CloudEvent {
    /// Unique with [`CloudEvent::source`], and the same whenever the event is sent again.
    pub id: String,
    /// `/palisade/<cluster>`.
    pub source: String,
    /// `type`: what happened, such as `instance.failed`.
    pub kind: String,
    /// What it happened to, such as `workload/web`.
    pub subject: String,
    /// Its tenant. Empty for the cluster.
    pub tenant: String,
    /// Its cluster-wide sequence number, or 0 if it has none.
    pub seq: u64,
    /// The revision that published it.
    pub revision: u64,
    /// Unix milliseconds, by the leader's clock.
    pub at_ms: u64,
    /// Its data. `None` if the data was too large to send.
    pub data: Option<Value>,
    /// How many bytes of data were left out; 0: none.
    pub left_out_bytes: u64,
}

/// The media type of [`CloudEvent::to_json`].
pub const CLOUD_EVENT: &str = "application/cloudevents+json";

impl CloudEvent {
    /// Encodes it in the structured mode of the JSON format. `sequence` has 20 digits, so that it sorts correctly as
    /// text. `revision` is a string, because a CloudEvents integer has only 32 bits.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut event = json!({
            "specversion": "1.0",
            "id": self.id,
            "source": self.source,
            "type": self.kind,
            "time": rfc3339(self.at_ms),
            "revision": self.revision.to_string(),
        });
        // Empty attributes are omitted.
        for (name, text) in [("subject", &self.subject), ("tenant", &self.tenant)] {
            if !text.is_empty() {
                event[name] = json!(text);
            }
        }
        if self.seq > 0 {
            event["sequence"] = json!(format!("{:020}", self.seq));
        }
        if self.left_out_bytes > 0 {
            event["dataleftout"] = json!(self.left_out_bytes.to_string());
        }
        if let Some(data) = &self.data {
            event["datacontenttype"] = json!("application/json");
            event["data"] = data.clone();
        }
        event
    }
}

/// Exports events. This is the trait of extensions of kind `event-sink`.
pub trait EventSink: Send + Sync {
    /// Delivers one event, with a timeout of 30 seconds. An event may be delivered again, with the same id. Events of
    /// one subject arrive in order, each only after the previous one succeeded. After an error, the event is retried
    /// and later events of its subject wait.
    fn deliver<'a>(&'a self, cx: &'a Context, event: &'a CloudEvent) -> BoxFuture<'a, Result<()>>;

    /// Whether a tenant may subscribe to it.
    fn serves_tenants(&self) -> bool {
        true
    }
}

/// A request to a webhook receiver.
#[derive(Clone, PartialEq, Eq)]
pub struct Post {
    /// `https://…`.
    pub url: String,
    /// Headers in addition to the standard HTTP ones.
    pub headers: Vec<(&'static str, String)>,
    /// The request body.
    pub body: Vec<u8>,
    /// The total timeout for resolving, connecting, sending and the response.
    pub limit: Duration,
}

/// A receiver's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Posted {
    /// The HTTP status.
    pub status: u16,
    /// What `Retry-After` asks for.
    pub retry_after: Option<Duration>,
    /// The start of the body, for display.
    pub excerpt: String,
}

/// An email, and the server that takes it. It has no `Debug`, because it holds a password.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mail {
    /// `smtp://HOST[:PORT]`, which needs STARTTLS, or `smtps://HOST[:PORT]`.
    pub server: String,
    /// The user to log in as.
    pub user: String,
    /// The user's password. If it is empty, there is no login.
    pub password: String,
    /// The sender's address.
    pub from: String,
    /// The recipients' addresses.
    pub to: Vec<String>,
    /// The headers and the body, with CRLF between lines.
    pub content: String,
}

impl Mail {
    /// An email without a login. The caller must have validated the addresses.
    #[must_use]
    pub fn new(server: &str, from: &str, to: Vec<String>, content: String) -> Self {
        Self { server: server.to_owned(), from: from.to_owned(), to, content, ..Self::default() }
    }
}

/// Sends requests to the receivers that operators configure.
pub trait Webhooks: Send + Sync {
    /// Why a URL could never be sent to, judging by the URL alone. `None` if it is acceptable.
    fn refuses(&self, url: &str) -> Option<String>;

    /// Sends one request. A failure without a response is returned as a message that omits the URL.
    fn post(&self, post: Post) -> BoxFuture<'static, std::result::Result<Posted, String>>;

    /// As [`post`](Self::post), with the method `GET`.
    fn get(&self, _request: Post) -> BoxFuture<'static, std::result::Result<Posted, String>> {
        Box::pin(std::future::ready(Err("this process cannot send a GET request".to_owned())))
    }

    /// Sends one email. A failure is returned as a message that omits the password.
    fn mail(&self, _mail: Mail) -> BoxFuture<'_, std::result::Result<(), String>> {
        Box::pin(std::future::ready(Err("this process cannot send email".to_owned())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_the_attributes_of_cloud_events() {
        let event = CloudEvent {
            id: "cl_1-7".into(),
            source: "/palisade/cl_1".into(),
            kind: "node.ready".into(),
            subject: "node/nd_1".into(),
            tenant: String::new(),
            seq: 7,
            revision: 41,
            at_ms: 1_000,
            data: Some(json!({"name": "node-1"})),
            left_out_bytes: 0,
        };
        assert_eq!(
            event.to_json(),
            json!({
                "specversion": "1.0", "id": "cl_1-7", "source": "/palisade/cl_1", "type": "node.ready",
                "subject": "node/nd_1", "time": "1970-01-01T00:00:01.000Z", "sequence": "00000000000000000007",
                "revision": "41", "datacontenttype": "application/json", "data": {"name": "node-1"},
            })
        );
        let bare = CloudEvent { data: None, left_out_bytes: 9, seq: 0, ..event }.to_json();
        assert_eq!(bare["dataleftout"], "9");
        for absent in ["data", "datacontenttype", "sequence", "tenant"] {
            assert!(bare.get(absent).is_none(), "{absent}");
        }
        let names = bare.as_object().unwrap().keys();
        let is_attribute =
            |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        assert!(names.into_iter().all(|name| is_attribute(name) && name.len() <= 20));
    }
}
