//! Sends a message in the form that each service takes. Users' text never becomes a mention, markup or a header.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use palisade_contract::{
    Code, Context, Error, Result,
    events::{Mail, Post, Webhooks},
};
use palisade_state::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Channel, message::Message};
use crate::{
    outcome::{Attempt, LIMIT},
    records::SubscriptionRow,
    secrets,
};

/// The bytes of a body, which leave room for the title within each service's limit.
const SLACK_BYTES_MAX: usize = 2_800;
const DISCORD_BYTES_MAX: usize = 1_800;
const NTFY_BYTES_MAX: usize = 3_800;
const EMAIL_BYTES_MAX: usize = 64 * 1024;
/// Discord's message flag that turns off the previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;
/// The bytes that fill one line of 76 characters in base64.
const MIME_LINE_BYTES: usize = 57;

/// Where messages go. It is stored as the subscription's secret, and must not derive `Debug` (`SEC-1`).
#[derive(Serialize, Deserialize)]
pub(crate) struct Destination {
    pub channel: Channel,
    pub url: String,
    pub user: String,
    pub password: String,
    pub from: String,
    pub to: Vec<String>,
}

impl Destination {
    /// Decrypts a subscription's destination.
    pub fn open(cx: &Context, view: &View, row: &SubscriptionRow) -> Result<Self> {
        let unreadable = || Error::new(Code::InvalidState, "its secret holds no destination");
        let secret = row.signing.first().ok_or_else(unreadable)?.reference();
        let content = secrets::port(cx)?.open(view, &row.tenant, &secret)?;
        // The parser's error could quote the secret.
        serde_json::from_slice(content.reveal()).map_err(|_| unreadable())
    }

    pub async fn send(&self, port: &dyn Webhooks, message: &Message) -> Attempt {
        let post = match self.channel {
            Channel::Slack => self.json(&slack(message)),
            Channel::Discord => {
                let mut post = self.json(&discord(message));
                // Otherwise Discord reports success for a message that it then fails to save.
                post.url.push_str(if self.url.contains('?') { "&wait=true" } else { "?wait=true" });
                post
            }
            Channel::Ntfy => self.ntfy(message),
            Channel::Heartbeat => {
                self.post(vec![("content-length", "0".to_owned())], String::new())
            }
            Channel::Email => {
                return match port.mail(self.mail(message)).await {
                    Ok(()) => Attempt::Delivered,
                    Err(error) => Attempt::failed(error),
                };
            }
        };

        let mut response = port.post(post).await;
        // Some monitors accept only GET. Uptime Kuma 1 responds to a POST with 404.
        let is_refused = response.as_ref().is_ok_and(|posted| matches!(posted.status, 404 | 405));
        if is_refused && self.channel == Channel::Heartbeat {
            response = port.get(self.post(Vec::new(), String::new())).await;
        }

        Attempt::without_body(response)
    }

    fn post(&self, headers: Vec<(&'static str, String)>, body: String) -> Post {
        Post { url: self.url.clone(), headers, body: body.into_bytes(), limit: LIMIT }
    }

    fn json(&self, body: &Value) -> Post {
        self.post(vec![("content-type", "application/json".to_owned())], body.to_string())
    }

    fn ntfy(&self, message: &Message) -> Post {
        let priority = if message.has_error() { "4" } else { "3" };
        let mut headers = vec![
            ("content-type", "text/plain; charset=utf-8".to_owned()),
            ("x-title", message.title()),
            ("x-priority", priority.to_owned()),
        ];
        if !self.password.is_empty() {
            // With an empty user, ntfy takes the password as an access token.
            let login = STANDARD.encode(format!("{}:{}", self.user, self.password));
            headers.push(("authorization", format!("Basic {login}")));
        }
        self.post(headers, message.body(NTFY_BYTES_MAX, str::to_owned))
    }

    fn mail(&self, message: &Message) -> Mail {
        let at = jiff::Timestamp::from_millisecond(message.at_ms.cast_signed()).unwrap_or_default();
        let domain = self.from.rsplit('@').next().unwrap_or_default();
        let mut lines = vec![
            format!("From: Palisade <{}>", self.from),
            format!("To: {}", self.to.join(",\r\n ")),
            format!("Subject: {}", message.title()),
            format!("Date: {}", at.strftime("%a, %d %b %Y %H:%M:%S +0000")),
            format!("Message-ID: <{}@{domain}>", message.id),
            "Auto-Submitted: auto-generated".to_owned(),
            "MIME-Version: 1.0".to_owned(),
            "Content-Type: text/plain; charset=utf-8".to_owned(),
            "Content-Transfer-Encoding: base64".to_owned(),
            String::new(),
        ];
        let body = message.body(EMAIL_BYTES_MAX, |text| text.replace('\n', "\r\n"));
        lines.extend(body.as_bytes().chunks(MIME_LINE_BYTES).map(|chunk| STANDARD.encode(chunk)));

        let mut mail = Mail::new(&self.url, &self.from, self.to.clone(), lines.join("\r\n"));
        mail.user.clone_from(&self.user);
        mail.password.clone_from(&self.password);
        mail
    }
}

fn slack(message: &Message) -> Value {
    let title = message.title();
    let body = message.body(SLACK_BYTES_MAX, |text| {
        text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
    });
    let text = json!({"type": "plain_text", "text": format!("{title}\n{body}"), "emoji": false});
    json!({
        "text": title, "blocks": [{"type": "section", "text": text}], "unfurl_links": false, "unfurl_media": false,
    })
}

fn discord(message: &Message) -> Value {
    // Nothing is markup in a code block, and only backticks end one.
    let body = message.body(DISCORD_BYTES_MAX, |text| text.replace('`', "'"));
    let content = format!("{}\n```\n{body}```", message.title());
    json!({"content": content, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS})
}
