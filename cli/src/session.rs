//! The state of a running command: its global flags, and a client for the selected cluster.

use std::{
    ops::ControlFlow,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use palisade_client::{Answer, Call, Client, Options, context_file::Resolved, edge, ssh::Route};
use palisade_contract::scope;
use serde_json::{Value, json};

use crate::{
    Global,
    output::{self, Exit, Failure, Format, Layout, Outcome, Progress, View, human},
};

pub(super) const BUDGET_DEFAULT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(250);
const WAIT_DEFAULT: Duration = Duration::from_mins(5);

/// How a list or a record is read.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Read {
    #[arg(long, help = Read::LOCAL_HELP)]
    pub local: bool,
    /// Read the state at a past revision, or at a time such as 2026-11-30T02:10:00Z
    #[arg(long, value_name = "MOMENT")]
    at: Option<String>,
}

impl Read {
    pub(crate) const LOCAL_HELP: &str =
        "Read the responding replica's local state; works without a quorum";

    /// A read of this path.
    pub fn get(&self, path: impl Into<String>) -> Call {
        self.say(Call::get(path))
    }

    /// Adds the flags to a read.
    pub fn say(&self, call: Call) -> Call {
        let call = call.query_some("at", self.at.as_ref());
        if self.local { call.local() } else { call }
    }

    /// Whether it reads the present state, with a quorum.
    pub fn is_current(&self) -> bool {
        !self.local && self.at.is_none()
    }

    /// Says which revision was read, where it was not the newest.
    pub fn tell(&self, answer: &Answer) {
        if let (Some(at), Some(revision)) = (&self.at, answer.revision) {
            output::say(format!("as of {at}: revision {revision}"));
        }
    }
}

/// The `--tenant` flag.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Whose {
    /// Tenant, or _ for the cluster itself [default: the context's, or your own]
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
}

impl Whose {
    /// The tenant of a record. A caller with roles in several tenants must name it in each further request.
    pub fn of(record: &Value) -> Self {
        Self { tenant: record["tenant"].as_str().map(scope::label).map(str::to_owned) }
    }

    /// As [`Self::of`], from the record's field.
    pub fn named(tenant: &str) -> Self {
        Self { tenant: Some(scope::label(tenant).to_owned()) }
    }

    /// The tenant and the name for an argument that may be written `TENANT/NAME`.
    pub fn split<'a>(&'a self, given: &'a str) -> Outcome<(Self, &'a str)> {
        let (tenant, name) = crate::kinds::owned(given, self.tenant.as_deref())?;
        Ok((Self { tenant: tenant.map(str::to_owned) }, name))
    }

    /// Adds the tenant to the call.
    pub fn say(&self, call: Call) -> Call {
        call.query_some("tenant", self.tenant.as_ref())
    }
}

/// Which records of a list, and in which order.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Narrow {
    /// Filter expression, such as 'name ~ web and not name in (web-1, web-2)'; field names as in -o json
    #[arg(long, value_name = "EXPRESSION", value_parser = short)]
    filter: Option<String>,
    /// Comma-separated fields to sort by; prefix a field with - for descending order
    #[arg(long, value_name = "FIELDS", allow_hyphen_values = true, value_parser = short)]
    sort: Option<String>,
}

/// Checks only the length of an expression. The server validates its syntax.
pub(super) fn short(text: &str) -> Result<String, String> {
    match text.chars().count() {
        0..=1_000 => Ok(text.to_owned()),
        count => Err(format!("it has {count} characters, the limit is 1000")),
    }
}

impl Narrow {
    /// Adds the filter and the sort order to the call.
    pub fn say(&self, call: Call) -> Call {
        call.query_some("filter", self.filter.as_deref()).query_some("sort", self.sort.as_deref())
    }

    /// The records as they are shown: by name, unless another order was asked for.
    pub(crate) fn ordered(&self, records: Vec<Value>) -> Vec<Value> {
        if self.sort.is_some() { records } else { output::by_name(records) }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub struct Session {
    global: Global,
    /// How many names or files the command was given.
    count: AtomicUsize,
    /// Which of them it is working on, from 1. It is 0 before the first and after the last.
    position: AtomicUsize,
    /// A JSON array is begun on stdout.
    is_open: AtomicBool,
    /// The command talks to the selected cluster.
    has_client: AtomicBool,
}

impl Session {
    /// A session with these flags.
    #[must_use]
    pub fn new(global: Global) -> Self {
        output::details::note(global.output);
        Self {
            global,
            count: 0.into(),
            position: 0.into(),
            is_open: false.into(),
            has_client: false.into(),
        }
    }

    /// Runs a command. Its output is one complete document, even if it fails halfway.
    ///
    /// # Errors
    /// The runtime cannot start, or the command fails.
    pub fn run(&self, verb: impl Future<Output = Outcome>) -> Outcome {
        self.run_pinned(std::pin::pin!(verb))
    }

    /// Not generic, because tokio's executor is compiled again for each type of future.
    fn run_pinned(&self, verb: std::pin::Pin<&mut dyn Future<Output = Outcome>>) -> Outcome {
        let runtime = super::small_runtime()?;
        let ended = runtime.block_on(verb).map_err(|error| self.locate(error));
        if ended.is_ok() {
            output::details::say_if_omitted();
        }
        if ended.is_ok() && self.has_client.load(Ordering::Relaxed) {
            runtime.block_on(crate::context_replicas::learn(self, None));
        }

        if self.is_open.load(Ordering::Relaxed) { ended.and(output::data(b"\n]\n")) } else { ended }
    }

    /// Iterates over the command's targets and tracks the position. The records of several targets print as one list.
    pub(super) fn each<'a, T>(&'a self, things: &'a [T]) -> impl Iterator<Item = &'a T> {
        self.count.store(things.len(), Ordering::Relaxed);
        let mut rest = things.iter();
        std::iter::from_fn(move || {
            let next = rest.next();
            let position = if next.is_some() { things.len() - rest.len() } else { 0 };
            self.position.store(position, Ordering::Relaxed);
            next
        })
    }

    /// Adds which of several names or files failed, and that the command did not go on.
    fn locate(&self, failure: Failure) -> Failure {
        let failure = crate::hints::scoped_failure(crate::committed::truthful(failure));
        let count = self.count.load(Ordering::Relaxed);
        let position = self.position.load(Ordering::Relaxed);
        if count < 2 || position == 0 {
            return failure;
        }
        let rest = if position < count { "; later items were not tried" } else { "" };
        failure.note(format!("stopped at item {position} of {count}{rest}"))
    }

    /// Prints a changed record immediately, since the command may be interrupted before the next one.
    pub(super) fn print<V: View>(&self, record: &Value) -> Outcome {
        self.print_as(&Layout::of::<V>(), record)
    }

    /// Prints `kind/name done` for people, and otherwise the record. `asked` stands in if the record has no name.
    pub(crate) fn print_change(
        &self,
        layout: &Layout,
        record: &Value,
        asked: &str,
        done: &str,
        dry: bool,
    ) -> Outcome {
        let name = Some((layout.label)(record)).filter(|name| *name != "-");
        match self.format() {
            Format::Name if name.is_none() => self.print_as(layout, &json!({ "name": asked })),
            Format::Table | Format::Wide => {
                let (name, note) = (name.unwrap_or(asked), if dry { " (dry run)" } else { "" });
                let is_owned = layout.kind == "job" || scope::is_per_tenant(layout.kind);
                let owner = (is_owned && !name.contains('/')).then(|| output::tenant_note(record));
                let (kind, owner) = (layout.kind, owner.unwrap_or_default());
                let line = output::on_one_line(format!("{kind}/{name} {done}{note}{owner}"));
                output::data(format!("{line}\n").as_bytes())
            }
            _ => self.print_as(layout, record),
        }
    }

    pub(crate) fn print_as(&self, layout: &Layout, record: &Value) -> Outcome {
        match self.format() {
            format @ (Format::Json | Format::Yaml) if self.count.load(Ordering::Relaxed) > 1 => {
                let (before, after) = match format {
                    Format::Yaml => ("- ", "\n"),
                    _ if self.is_open.swap(true, Ordering::Relaxed) => (",\n  ", ""),
                    _ => ("[\n  ", ""),
                };
                let text = output::render_value(format, record)?;
                let item = text.lines().collect::<Vec<_>>().join("\n  ");
                output::data(format!("{before}{item}{after}").as_bytes())
            }
            format => output::data(layout.one(format, record)?.as_bytes()),
        }
    }

    /// Polls `look` until a background operation ends, and shows its progress. `shown_by` is the command with which the
    /// user can check on it later.
    pub(super) async fn until<T>(
        &self,
        shown_by: &str,
        look: impl AsyncFn() -> Outcome<ControlFlow<T, String>>,
    ) -> Outcome<T> {
        let (begin, limit) = (edge::now(), self.wait_limit());
        let mut progress = Progress::new();
        loop {
            let state = match look().await? {
                ControlFlow::Break(found) => return Ok(found),
                ControlFlow::Continue(state) => state,
            };
            if begin.elapsed() >= limit {
                let hint = format!(
                    "the operation continues in the background: `{shown_by}` and `palisade doctor` show what it is waiting for"
                );
                return Err(Failure::new(
                    Exit::TimedOut,
                    format!("after {}, {state}", human::limit(limit)),
                )
                .hint(hint));
            }
            progress.update(&state);
            edge::sleep(POLL).await;
        }
    }

    /// Refuses an output format that cannot show a secret; call it before creating one. `flag` is the alternative to
    /// suggest.
    pub(super) fn shows_a_secret(&self, flag: &str) -> Outcome {
        if self.format() != Format::Name {
            return Ok(());
        }
        Err(Failure::usage("the secret is shown only once, and -o name would lose it")
            .hint(format!("use -o json, or pass {flag}")))
    }

    /// How data is printed.
    #[must_use]
    pub fn format(&self) -> Format {
        self.global.output
    }

    /// How long a command waits for an operation that it started.
    #[must_use]
    pub fn wait_limit(&self) -> Duration {
        self.global.timeout.unwrap_or(WAIT_DEFAULT)
    }

    /// The value of `--timeout`, if given.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        self.global.timeout
    }

    /// The path of the context file.
    ///
    /// # Errors
    /// There is no home directory to look in.
    pub fn context_path(&self) -> Outcome<std::path::PathBuf> {
        Ok(self.global.overrides().path()?)
    }

    /// Resolves the cluster connection from the flags, the environment and the context file.
    ///
    /// # Errors
    /// No cluster is configured, or the configuration is invalid.
    pub fn resolve(&self) -> Outcome<Resolved> {
        Ok(self.global.overrides().resolve()?)
    }

    /// Whether the context trusts other CAs than a cluster's, as for a proxy or the operator's own certificate. Its
    /// addresses are then not the replicas' own, and it cannot connect to those.
    pub(crate) fn is_behind_a_name(&self) -> bool {
        let is_foreign = |ca_pem: &str| {
            let all = palisade_certs::certificates_of(ca_pem).unwrap_or_default();
            !all.is_empty() && all.iter().all(|ca| palisade_certs::lineage_of_ca(ca).is_err())
        };
        let ca_pem = self.resolve().map(|resolved| resolved.ca_pem).unwrap_or_default();
        ca_pem == palisade_client::SYSTEM_CAS || is_foreign(&ca_pem)
    }

    /// A client for the selected cluster.
    ///
    /// # Errors
    /// See [`Self::resolve`].
    pub fn client(&self) -> Outcome<Client> {
        self.has_client.store(true, Ordering::Relaxed);
        let client = self.client_within(self.global.timeout.unwrap_or(BUDGET_DEFAULT))?;
        Ok(client.waiting_up_to(self.global.timeout.unwrap_or(WAIT_DEFAULT)))
    }

    /// A client for the selected cluster that stops retrying after `budget`.
    ///
    /// # Errors
    /// See [`Self::resolve`].
    pub(crate) fn client_within(&self, budget: Duration) -> Outcome<Client> {
        let resolved = self.resolve()?;
        crate::tenant::refuse_empty_grant()?;
        crate::tenant::note_connection(&resolved);
        let tenant = self.default_tenant(&resolved)?;
        let route = self.ssh_route(&resolved)?;
        let client = client(resolved, route.as_ref(), budget)?;
        Ok(crate::harms::attach(client.with_default_tenant(tenant)))
    }

    /// The SSH servers of the context that `resolved` comes from. They also lead to an address from `--addr`.
    ///
    /// # Errors
    /// The routes cannot be read.
    pub fn ssh_route(&self, resolved: &Resolved) -> Outcome<Option<Route>> {
        let Some(context) = &resolved.name else { return Ok(None) };
        crate::context_setting::SSH.get(&self.context_path()?, context)
    }

    /// The default tenant of the context that `resolved` comes from.
    ///
    /// # Errors
    /// The defaults cannot be read.
    pub fn context_tenant(&self, resolved: &Resolved) -> Outcome<Option<String>> {
        let Some(context) = &resolved.name else { return Ok(None) };
        Ok(crate::tenant::defaults(&self.context_path()?)?.remove(context))
    }

    /// The context's tenant, if the command has a `--tenant` that was not given.
    pub(crate) fn default_tenant(&self, resolved: &Resolved) -> Outcome<Option<String>> {
        let Some(context) = &resolved.name else { return Ok(None) };
        crate::tenant::default_of(&self.context_path()?, context)
    }
}

/// A client of a cluster.
///
/// # Errors
/// The CA cannot be used.
pub(crate) fn client(
    resolved: Resolved,
    route: Option<&Route>,
    budget: Duration,
) -> Outcome<Client> {
    let options = Options {
        addresses: resolved.addresses,
        ca_pem: resolved.ca_pem,
        token: resolved.token.map(|token| token.reveal().to_owned()),
        identity_pem: resolved.identity_pem,
        budget,
    };
    Ok(Client::through(options, route)?)
}
