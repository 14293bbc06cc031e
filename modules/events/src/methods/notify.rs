//! The method `notifications.set`, which creates a subscription that notifies, or gives one a new destination.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb,
    id::{NAME_RULE, is_name, mint},
};
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::{
    SubscriptionRecord, WRITE,
    change::{
        Changed, SUBSCRIPTIONS_MAX, may_be_sent, may_read_events, test_event, told, too_many,
    },
};
use crate::{
    http::{smtp::Server, url_problem},
    notify::{
        Channel, Notifier,
        destination::Destination,
        message::{Message, TYPES},
    },
    outcome::Attempt,
    records::{SUBSCRIPTIONS, SubscriptionRow, key_of},
    secrets::{Named, retain, sign_with},
};

const RECIPIENTS_MAX: usize = 16;
/// The maximum bytes of a user name, and of a password.
const LOGIN_BYTES_MAX: usize = 1_024;
const INTERVAL_SECONDS_DEFAULT: u64 = 60;

/// Input of `notifications.set`.
// Must not derive `Debug`, because it holds secrets (`SEC-1`).
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetNotifications {
    /// The name of the subscription, which is cluster-scoped.
    name: String,
    /// The kind of service.
    channel: Channel,
    /// The service's URL. For email, `smtp://HOST[:PORT]` or `smtps://HOST[:PORT]`. It is never returned.
    #[schemars(extend("writeOnly" = true))]
    url: String,
    /// The user for email or ntfy. For email, the default is the sender.
    #[serde(default)]
    user: Option<String>,
    /// The password for email or ntfy, or an access token of ntfy. It is never returned.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    password: Option<String>,
    /// The sender of emails. Default: the first recipient.
    #[serde(default)]
    from: Option<String>,
    /// The recipients of emails.
    #[serde(default)]
    to: Vec<String>,
    /// The shortest time between two messages, from 10 to 3600 seconds. Default: unchanged, or 60.
    #[serde(default)]
    interval_seconds: Option<u64>,
}

/// Whether it is a bare address, which needs no quoting in a header or an SMTP command.
fn is_address(text: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "._-+='".contains(c))
    };
    text.len() <= 254
        && text.split_once('@').is_some_and(|(local, domain)| is_part(local) && is_part(domain))
}

impl Check for SetNotifications {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut refuse = |field: &str, rule: &str| problems.add(format!("{at}/{field}"), rule);
        if !is_name(&self.name) {
            refuse("name", &format!("must have {NAME_RULE}"));
        }
        if self.interval_seconds.is_some_and(|seconds| !(10..=3_600).contains(&seconds)) {
            refuse("intervalSeconds", "must be between 10 seconds and an hour");
        }

        for (field, text) in [("user", &self.user), ("password", &self.password)] {
            let Some(text) = text else { continue };
            if !matches!(self.channel, Channel::Email | Channel::Ntfy) {
                refuse(field, "is only for email and ntfy");
            } else if text.is_empty()
                || text.len() > LOGIN_BYTES_MAX
                || text.contains(char::is_control)
            {
                refuse(field, &format!("must be one line of 1 to {LOGIN_BYTES_MAX} bytes"));
            }
        }
        if self.user.is_some() && self.password.is_none() {
            refuse("user", "needs a password");
        }

        if self.channel != Channel::Email {
            if url_problem(&self.url).is_some() {
                refuse(
                    "url",
                    "must have the form https://HOST[:PORT]/PATH, without a user, password or fragment",
                );
            }
            if self.from.is_some() || !self.to.is_empty() {
                refuse("channel", "must be email to have a sender or recipients");
            }
            return;
        }

        if Server::parse(&self.url).is_none() {
            refuse(
                "url",
                "must be smtp://HOST[:PORT] or smtps://HOST[:PORT], without a user or password",
            );
        }
        if !(1..=RECIPIENTS_MAX).contains(&self.to.len())
            || !self.to.iter().all(|to| is_address(to))
        {
            refuse(
                "to",
                &format!("must be 1 to {RECIPIENTS_MAX} addresses such as ops@example.com"),
            );
        }
        if self.from.as_deref().is_some_and(|from| !is_address(from)) {
            refuse("from", "must be an address such as palisade@example.com");
        }
    }
}

impl SetNotifications {
    fn into_destination(self) -> Destination {
        let from = self.from.or_else(|| self.to.first().cloned()).unwrap_or_default();
        Destination {
            channel: self.channel,
            url: self.url,
            user: self.user.unwrap_or_else(|| from.clone()),
            password: self.password.unwrap_or_default(),
            from,
            to: self.to,
        }
    }
}

pub(super) fn method() -> Method {
    Method::action("notifications", "set", WRITE, |cx, input: SetNotifications| Box::pin(set(cx, input)))
        .summary("Send problems and failed deploys to a chat or by email, or send a heartbeat. Changes nothing unless a test message is accepted.")
        .rest(Verb::Post, "/notifications")
        .secret(&["url", "password"])
        .on(|input| Resource::cluster("subscription", input["name"].as_str().unwrap_or_default()))
}

/// Stores a destination only once it has accepted a test, so that a wrong one never replaces one that works.
async fn set(cx: MethodContext, input: SetNotifications) -> Result<SubscriptionRecord> {
    let view = cx.context.store.linearizable().await?;
    // A rehearsal: a call that would be refused sends nothing.
    let mut record = store(&cx, &mut Tx::new(view.clone()), input.clone())?;
    if cx.dry_run {
        return Ok(record);
    }

    let row = SubscriptionRow { name: input.name.clone(), ..SubscriptionRow::default() };
    let message = Message::of(&view, &[&test_event(&cx, &view, &row)])?;
    let destination = input.clone().into_destination();
    let port = cx.context.ports.webhooks.get()?;
    if let Attempt::Failed { error, .. } = destination.send(&**port, &message).await {
        let detail = format!(
            "subscription {} was not set, because its test message failed: {error}",
            input.name
        );
        return Err(Error::new(Code::ProviderError, detail)
            .hint("correct the settings and try again; an earlier destination stays in use"));
    }

    let build = |tx: &mut Tx| {
        record = store(&cx, tx, input.clone())?;
        Ok(())
    };
    cx.context.commit(build).await?;
    Ok(record)
}

fn store(cx: &MethodContext, tx: &mut Tx, input: SetNotifications) -> Result<SubscriptionRecord> {
    let view = tx.view().clone();
    may_read_events(cx, &view, "")?;
    if let Some(access) = cx.context.ports.access.filled() {
        access.authorize(
            &view,
            &cx.principal,
            "compute:system:read",
            &Resource::cluster("system", ""),
        )?;
    }
    if input.channel != Channel::Email {
        may_be_sent(cx, &input.url)?;
    }

    let mut changed = existing_or_new(cx, tx, &input)?;
    let row = &mut changed.row;
    let event =
        if row.notifier.is_some() { "subscription.updated" } else { "subscription.created" };
    let interval =
        row.notifier.as_ref().map_or(INTERVAL_SECONDS_DEFAULT, |before| before.interval_seconds);
    let url = input.url.parse::<http::Uri>().ok();
    row.notifier = Some(Notifier {
        channel: input.channel,
        host: url.as_ref().and_then(http::Uri::host).unwrap_or_default().to_owned(),
        interval_seconds: input.interval_seconds.unwrap_or(interval),
    });
    row.paused = false;

    let secret = json!(input.into_destination()).to_string();
    retain(&cx.context, tx, row, |_| false)?;
    sign_with(&cx.context, tx, row, Named::Own(&secret), &cx.principal.name)?;
    told(cx, tx, event, row);

    changed.progress.disabled = None;
    changed.progress.blocked = None;
    changed.try_at_once(&view);
    changed.write(tx)
}

fn existing_or_new(cx: &MethodContext, tx: &mut Tx, input: &SetNotifications) -> Result<Changed> {
    if let Some(row) = tx.get(&SUBSCRIPTIONS, &key_of("", &input.name))? {
        if row.notifier.is_none_or(|notifier| notifier.channel != input.channel) {
            let detail = format!(
                "subscription {} already exists, with another kind of destination",
                input.name
            );
            return Err(Error::new(Code::Conflict, detail).hint("choose another name with --name"));
        }
        return Changed::read(cx, tx, "", &input.name);
    }
    if tx.scan(&SUBSCRIPTIONS, b"/")?.len() >= SUBSCRIPTIONS_MAX {
        return Err(too_many(""));
    }

    let types = match input.channel {
        Channel::Heartbeat => vec![],
        _ => TYPES.map(str::to_owned).to_vec(),
    };
    let row = SubscriptionRow {
        id: mint(&*cx.context.rt, "sub"),
        name: input.name.clone(),
        types,
        created_by: cx.principal.name.clone(),
        created_at_ms: tx.view().clock().wall_ms,
        ..SubscriptionRow::default()
    };
    Ok(Changed::new(tx.view(), row))
}
