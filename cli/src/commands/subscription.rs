//! `palisade subscription`: event subscriptions, their deliveries and their dead-lettered events.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Subcommand;
use palisade_client::{Answer, BASE, Call, Client, edge, segment};
use palisade_values::duration;
use serde_json::{Value, json};

use super::{approval::is_held, node::print_change};
use crate::{
    Session,
    kinds::{owned, qualified},
    output::{self, Failure, Format, Outcome, View, number, text},
};

mod notify;

/// Flags of `subscription`.
#[derive(Debug, clap::Args)]
pub struct Subscription {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Send problems and failed deploys to Slack, Discord, ntfy or email, or send a heartbeat
    Notify(Box<notify::Notify>),
    /// Send future events to a URL, as signed webhooks, or to a sink
    Create(Create),
    /// Change a subscription's destination or filters
    Update(Update),
    /// Create a new signing secret, shown only once; the old one also signs for a grace period
    Rotate(Rotate),
    /// Redeliver dead-lettered events
    Replay(Letters),
    /// Discard dead-lettered events
    Drop(Letters),
}

#[derive(Clone, Debug, clap::Args)]
struct One {
    /// Subscription name, or TENANT/NAME
    subscription: String,
    /// Tenant that owns the subscription
    #[arg(long)]
    tenant: Option<String>,
}

#[derive(Debug, clap::Args)]
struct Create {
    #[command(flatten)]
    one: One,
    /// URL to send events to, https://…
    #[arg(long, required_unless_present = "sink", conflicts_with = "sink")]
    url: Option<String>,
    /// Sink to send events to, <id>@<version>
    #[arg(long)]
    sink: Option<String>,
    /// Only events of this type or type prefix, such as instance or node.lost; repeatable
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Only events about this subject or subject prefix, such as workload/web or node; repeatable
    #[arg(long = "subject", value_name = "SUBJECT")]
    subjects: Vec<String>,
    /// For a cluster-wide subscription: only events of this tenant; if empty, only the cluster's own events
    #[arg(long, value_name = "TENANT", conflicts_with = "tenant")]
    of_tenant: Option<String>,
    /// Sign with this secret of the tenant [default: a new secret, shown only once]
    #[arg(long, value_name = "SECRET", conflicts_with = "sink")]
    secret_ref: Option<String>,
    /// Description
    #[arg(long, default_value = "", hide_default_value = true)]
    description: String,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Update {
    #[command(flatten)]
    one: One,
    /// URL to send events to
    #[arg(long)]
    url: Option<String>,
    /// Replace the event type filter; if empty, all types
    #[arg(long = "type", value_name = "TYPE")]
    types: Option<Vec<String>>,
    /// Replace the subject filter; if empty, all subjects
    #[arg(long = "subject", value_name = "SUBJECT")]
    subjects: Option<Vec<String>>,
    /// Description
    #[arg(long)]
    description: Option<String>,
    /// Update only if the subscription is at this revision (see `-o json`)
    #[arg(long, value_name = "REVISION")]
    if_match: Option<u64>,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Rotate {
    #[command(flatten)]
    one: One,
    /// Sign with this secret of the tenant [default: a new secret, shown only once]
    #[arg(long, value_name = "SECRET")]
    secret_ref: Option<String>,
    /// How long the old secret also signs; use 0 if it was leaked
    #[arg(long, default_value = "1d", value_name = "DURATION", value_parser = duration::parse_flag)]
    overlap: std::time::Duration,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Letters {
    #[command(flatten)]
    one: One,
    /// IDs, as listed by `dead-letters`
    #[arg(value_name = "LETTER", required_unless_present = "all", conflicts_with = "all")]
    letters: Vec<String>,
    /// All dead-lettered events
    #[arg(long)]
    all: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// The maximum number of dead-lettered events in one call.
const LETTERS_MAX: usize = 100;

/// Generates a Standard Webhooks secret. The server stores it encrypted and never returns it.
fn new_secret() -> String {
    format!("whsec_{}", STANDARD.encode(edge::random_bytes::<32>()))
}

impl One {
    fn path(&self, rest: &str) -> String {
        format!("{BASE}/subscriptions/{}{rest}", segment(&self.subscription))
    }

    fn with_tenant(&self, mut input: Value) -> Value {
        if let Some(tenant) = &self.tenant {
            input["tenant"] = json!(tenant);
        }
        input
    }

    fn posting(&self, verb: &str, input: Value) -> Call {
        Call::post(self.path(verb)).json(self.with_tenant(input))
    }

    async fn post(
        &self,
        session: &Session,
        verb: &str,
        input: Value,
        dry_run: bool,
    ) -> Outcome<Answer> {
        Ok(session.client()?.call(self.posting(verb, input).dry_run(dry_run)).await?)
    }
}

/// Prints the result and the generated secret, which is shown only once.
fn print_made(
    session: &Session,
    mut record: Value,
    name: &str,
    done: &str,
    secret: Option<String>,
    dry_run: bool,
) -> Outcome {
    let Some(secret) = secret.filter(|_| !dry_run) else {
        return print_change::<Subscriptions>(session, &record, name, done, dry_run);
    };
    match session.format() {
        Format::Table | Format::Wide => {
            output::say(format!(
                "subscription/{} {done}; its signing secret is shown only once:",
                qualified(&record)
            ));
            output::data(format!("{secret}\n").as_bytes())
        }
        format => {
            record["secret"] = json!(secret);
            output::print_one::<Subscriptions>(format, &record)
        }
    }
}

impl Create {
    fn input(&self, secret: Option<&String>) -> Value {
        let mut input = json!({
            "name": self.one.subscription, "types": self.types, "subjects": self.subjects,
            "description": self.description,
        });
        let fields = [
            ("url", self.url.as_ref()),
            ("sink", self.sink.as_ref()),
            ("ofTenant", self.of_tenant.as_ref()),
            ("secretRef", self.secret_ref.as_ref()),
            ("secret", secret),
        ];
        for (field, value) in fields {
            if let Some(value) = value {
                input[field] = json!(value);
            }
        }
        self.one.with_tenant(input)
    }

    async fn run(self, session: &Session) -> Outcome {
        let is_signed = self.sink.is_none() && self.secret_ref.is_none();
        let secret = is_signed.then(new_secret);
        if secret.is_some() {
            session.shows_a_secret("--secret-ref")?;
        }
        let call = Call::post(format!("{BASE}/subscriptions")).json(self.input(secret.as_ref()));
        let record = session.client()?.call(call.dry_run(self.dry_run)).await?.body;
        print_made(session, record, &self.one.subscription, "created", secret, self.dry_run)
    }
}

/// Drops the empty values of a flag, so that an empty argument clears the list.
fn given(words: Option<Vec<String>>) -> Option<Vec<String>> {
    words.map(|words| words.into_iter().filter(|word| !word.is_empty()).collect())
}

impl Update {
    async fn run(self, session: &Session) -> Outcome {
        let mut input = self.one.with_tenant(json!({}));
        for (field, value) in [("url", self.url), ("description", self.description)] {
            if let Some(value) = value {
                input[field] = json!(value);
            }
        }
        for (field, value) in [("types", given(self.types)), ("subjects", given(self.subjects))] {
            if let Some(value) = value {
                input[field] = json!(value);
            }
        }
        let mut call = Call::patch(self.one.path("")).json(input).dry_run(self.dry_run);
        if let Some(revision) = self.if_match {
            call = call.if_match(revision);
        }
        let body = session.client()?.call(call).await?.body;
        let name = &self.one.subscription;
        print_change::<Subscriptions>(session, &body, name, "updated", self.dry_run)
    }
}

impl Rotate {
    async fn run(self, session: &Session) -> Outcome {
        let secret = self.secret_ref.is_none().then(new_secret);
        if secret.is_some() {
            session.shows_a_secret("--secret-ref")?;
        }
        let mut input = json!({ "overlapSeconds": self.overlap.as_secs() });
        match (&secret, &self.secret_ref) {
            (Some(secret), _) => input["secret"] = json!(secret),
            (None, named) => input["secretRef"] = json!(named),
        }
        let body = self.one.post(session, "/rotate", input, self.dry_run).await?.body;
        print_made(session, body, &self.one.subscription, "rotated", secret, self.dry_run)
    }
}

impl Letters {
    async fn replay(self, session: &Session) -> Outcome {
        self.print(session, "replayed", self.replayed(&session.client()?).await?)
    }

    /// Replays events in batches. Returns how many were replayed and how many remain.
    async fn replayed(&self, client: &Client) -> Outcome<(u64, u64)> {
        let (mut handled, mut named) = (0, self.letters.as_slice());
        loop {
            let input = json!({ "letters": named.get(..LETTERS_MAX).unwrap_or(named) });
            let call = self.one.posting("/dead-letters/replay", input).dry_run(self.dry_run);
            let answer = client.call(call).await.map_err(|error| match handled {
                0 => Failure::from(error),
                _ if self.dry_run => {
                    Failure::from(error).note(format!("the first {handled} would be replayed"))
                }
                _ => Failure::from(error).note(format!("the first {handled} were replayed")),
            })?;
            let now = number(&answer.body, "/handled");
            let left = self.left(&answer.body, handled);
            handled += now;
            named = named.get(usize::try_from(now).unwrap_or(usize::MAX)..).unwrap_or_default();
            // A dry run removes nothing, so with `--all` it would repeat the first batch forever.
            let is_over = if self.all { self.dry_run } else { named.is_empty() };
            if is_over || now == 0 || left == 0 {
                return Ok((handled, left));
            }
        }
    }

    /// How many events remain. In a dry run the response still counts earlier batches, so they are subtracted.
    fn left(&self, answer: &Value, handled_before: u64) -> u64 {
        number(answer, "/left").saturating_sub(if self.dry_run { handled_before } else { 0 })
    }

    /// Discards the named events, or all that are listed now. Events dead-lettered in the meantime are kept.
    async fn drop(self, session: &Session) -> Outcome {
        let (letters, lost) =
            if self.all { self.seen(session).await? } else { (self.letters.clone(), 0) };
        let mut calls: Vec<Value> =
            letters.chunks(LETTERS_MAX).map(|some| json!({ "letters": some })).collect();
        if lost > 0 {
            match calls.last_mut() {
                Some(last) => last["lost"] = json!(lost),
                None => calls.push(json!({ "lost": lost })),
            }
        }
        let (mut handled, mut left, mut held) = (0, 0, false);
        for call in session.each(&calls).cloned() {
            let answer = self.one.post(session, "/dead-letters/drop", call, self.dry_run).await?;
            if is_held(session, &answer, false).await? {
                held = true;
                continue;
            }
            left = self.left(&answer.body, handled);
            handled += number(&answer.body, "/handled");
        }
        if held { Ok(()) } else { self.print(session, "dropped", (handled, left)) }
    }

    /// The ids of the dead-lettered events, and the subscription's `deadLettersLost` count.
    async fn seen(&self, session: &Session) -> Outcome<(Vec<String>, u64)> {
        let get = |what: &str| {
            Call::get(self.one.path(what)).query_some("tenant", self.one.tenant.as_ref())
        };
        let client = session.client()?;
        let lost = number(&client.call(get("")).await?.body, "/deadLettersLost");
        let letters = client.list(get("/dead-letters")).await?;
        let ids = letters.iter().filter_map(|letter| text(letter, "/id").map(str::to_owned));
        Ok((ids.collect(), lost))
    }

    fn print(&self, session: &Session, done: &str, (handled, left): (u64, u64)) -> Outcome {
        let note = if self.dry_run { " (dry run)" } else { "" };
        output::say(format!("{handled} {done}, {left} left{note}"));
        match session.format() {
            Format::Table | Format::Wide => Ok(()),
            Format::Name => {
                let tenant = self.one.tenant.as_deref().unwrap_or_default();
                session.print::<Subscriptions>(
                    &json!({ "id": format!("{tenant}/{}", self.one.subscription) }),
                )
            }
            format => {
                let all = json!({ "handled": handled, "left": left });
                output::data(output::render_value(format, &all)?.as_bytes())
            }
        }
    }
}

impl Verb {
    /// The subscription that the subcommand names, if it takes exactly one.
    fn one(&mut self) -> Option<&mut One> {
        match self {
            Self::Notify(_) => None,
            Self::Create(Create { one, .. })
            | Self::Update(Update { one, .. })
            | Self::Rotate(Rotate { one, .. }) => Some(one),
            Self::Replay(letters) | Self::Drop(letters) => Some(&mut letters.one),
        }
    }
}

impl Subscription {
    pub(super) async fn run(mut self, session: &Session) -> Outcome {
        if let Some(one) = self.verb.one() {
            let (tenant, name) = owned(&one.subscription, one.tenant.as_deref())?;
            *one = One { subscription: name.to_owned(), tenant: tenant.map(str::to_owned) };
        }
        match self.verb {
            Verb::Notify(notify) => Box::pin(notify.run(session)).await,
            Verb::Create(create) => create.run(session).await,
            Verb::Update(update) => update.run(session).await,
            Verb::Rotate(rotate) => rotate.run(session).await,
            Verb::Replay(letters) => letters.replay(session).await,
            Verb::Drop(letters) => letters.drop(session).await,
        }
    }
}

struct Subscriptions;

impl View for Subscriptions {
    const KIND: &'static str = "subscription";

    fn name(record: &Value) -> &str {
        qualified(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_client::stub::{Stub, client};

    #[tokio::test]
    async fn all_named_events_are_replayed_whatever_the_batch_size() {
        for (dry_run, answers) in
            [(false, [(30, 170), (100, 70), (20, 50)]), (true, [(30, 170), (100, 100), (20, 180)])]
        {
            let stub = Stub::new(
                answers.map(|(now, left)| (200, json!({"handled": now, "left": left}))).into(),
            );
            let asked = Letters {
                one: One { subscription: "pager".into(), tenant: None },
                letters: (0..150).map(|number| number.to_string()).collect(),
                all: false,
                dry_run,
            };
            let client = client(vec![stub.address()], std::time::Duration::from_secs(30));
            assert_eq!(asked.replayed(&client).await.unwrap(), (150, 50), "dry run: {dry_run}");
            let sent: Vec<_> = stub.seen().into_iter().map(|seen| seen.body).collect();
            let parts = [0..100, 30..130, 130..150];
            assert_eq!(sent, parts.map(|part| json!({"letters": asked.letters[part]}).to_string()));
        }
    }

    #[test]
    fn secrets_have_the_standard_webhooks_format() {
        let (one, other) = (new_secret(), new_secret());
        assert_ne!(one, other);
        assert!(
            palisade_events::signature::SigningKey::parse(one.as_bytes()).is_some(),
            "{}",
            one.len()
        );
    }

    #[test]
    fn an_empty_type_is_all_types() {
        assert_eq!(given(None), None);
        assert_eq!(given(Some(vec![String::new()])), Some(vec![]));
        assert_eq!(given(Some(vec!["node".into()])), Some(vec!["node".to_owned()]));
    }
}
