//! `palisade workload logs` and `palisade instance logs`: which logs are printed, and for how long.

pub(super) mod marks;
pub(super) mod requests;
pub(crate) mod search;
mod source;
mod stream;

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{Either, LocalBoxFuture, select, try_join_all},
    stream::FuturesUnordered,
};
use jiff::Timestamp;
use palisade_client::{Client, edge};
use palisade_contract::node::{InstancePhase, RestartMode, Wanted};
use palisade_workloads::api::{InstanceResponse, WorkloadResponse};

use self::stream::{Log, Shared};
pub(super) use self::{
    source::{Listing, Source, Sources},
    stream::interrupted,
};
use crate::{
    commands::responses::{self, Instance, Workload},
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// How often `--follow` looks for new and finished instances.
const POLL: Duration = Duration::from_secs(1);
/// The API's `tail` for everything that is kept.
const WHOLE_LOG: u32 = 0;

/// Flags of verbs that print logs.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct LogFlags {
    /// Stream new output
    #[arg(short, long)]
    pub follow: bool,
    /// Start with this many of the most recent lines; `all` and 0 mean all of them
    #[arg(short = 'n', long, value_name = "LINES", value_parser = parse_tail, default_value_t = WHOLE_LOG, hide_default_value = true)]
    tail: u32,
    /// Print the log of this init task or sidecar
    #[arg(long, value_name = "NAME")]
    pub(super) task: Option<String>,
    /// Only lines from this time on: a duration such as 15m or 2d, or a date and time
    #[arg(long, value_name = "TIME", value_parser = search::parse_time)]
    since: Option<String>,
    /// Only lines up to this time
    #[arg(long, value_name = "TIME", value_parser = search::parse_time)]
    until: Option<String>,
    /// Only lines that match this regular expression; begin with (?i) to ignore case
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Print the run before the last restart or replacement
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
    /// Begin each line with its time
    #[arg(short, long)]
    timestamps: bool,
    /// Include the instances that were replaced or removed, as --since, --until and --grep do
    #[arg(long)]
    all: bool,
    /// Do not begin lines with their instance's name
    #[arg(long)]
    no_log_prefix: bool,
    /// Accepted as in Compose; names have no colours
    #[arg(long = "no-color", hide = true)]
    _no_color: bool,
}

fn parse_tail(text: &str) -> Result<u32, std::num::ParseIntError> {
    if text == "all" { Ok(WHOLE_LOG) } else { text.parse() }
}

impl LogFlags {
    /// Whether the logs are merged by time.
    pub(super) fn is_search(&self) -> bool {
        self.timestamps || self.includes_removed()
    }

    fn includes_removed(&self) -> bool {
        let filters = [&self.since, &self.until, &self.grep];
        self.all || self.previous || filters.iter().any(|filter| filter.is_some())
    }
}

/// Prints the log of one instance. `--follow` ends when the instance has finished or is removed.
pub(super) async fn of_instance(client: &Client, instance: &Instance, flags: &LogFlags) -> Outcome {
    let shared = Shared::new(client, flags);
    let mut log = Log::new(Source::of(instance), flags);
    if !flags.follow {
        return print_once(&shared, instance, flags).await;
    }
    if let Some(flags) = for_init_task(instance, flags) {
        log = Log::new(Source::of(instance), &flags);
    }
    let finished = async {
        let whose = Whose::named(&instance.tenant);
        // A failed poll only delays the end: the stream reports an outage or a removal.
        loop {
            if let Ok(now) = responses::instance(client, instance.id.as_str(), &whose).await
                && is_instance_finished(client, &now).await
            {
                shared.end_when_quiet();
                break;
            }
            edge::sleep(POLL).await;
        }
        std::future::pending().await
    };
    select(pin!(log.print(&shared)), pin!(finished)).await.factor_first().0
}

/// Prints the logs of workloads, each given with its instances. With several instances, each line begins with a name.
pub(super) async fn of_workloads(
    client: &Client,
    workloads: &[(Workload, Vec<Instance>)],
    flags: &LogFlags,
) -> Outcome {
    let instances = || workloads.iter().flat_map(|(_, instances)| instances);
    let shared = || {
        let shared = Shared::new(client, flags);
        shared.name_lines(instances().map(|one| one.name.clone()));
        shared
    };
    if flags.follow {
        print_init_tasks(client, instances().collect(), flags).await;
        // Each workload gets its own `Shared`, because one can end while the others continue.
        let follow = async |(workload, first): &(Workload, Vec<Instance>)| {
            let first = first.iter().map(Source::of).collect();
            follow(&shared(), &mut Instances(workload), first, flags).await
        };
        return try_join_all(workloads.iter().map(follow)).await.map(drop);
    }
    for (workload, _) in workloads.iter().filter(|(_, instances)| instances.is_empty()) {
        output::say(format!("workload {} has no instances", workload.name));
    }
    let shared = shared();
    // One after the other, so that each log stays in one piece, and one that fails hides no other.
    let mut outcome = Ok(());
    for instance in instances() {
        outcome = outcome.and(print_once(&shared, instance, flags).await);
    }
    outcome
}

/// Follows a changing set of logs, which begins with `first`.
pub(super) async fn of_sources(
    client: &Client,
    sources: &mut dyn Sources,
    first: Vec<Source>,
    flags: &LogFlags,
) -> Outcome {
    follow(&Shared::new(client, flags), sources, first, flags).await
}

/// Prints the logs of the init tasks that these instances wait for.
pub(super) async fn print_init_tasks(client: &Client, instances: Vec<&Instance>, flags: &LogFlags) {
    let once = LogFlags { follow: false, ..flags.clone() };
    for instance in instances {
        let Some(flags) = for_init_task(instance, &once) else { continue };
        let mut log = Log::new(Source::of(instance), &flags);
        if let Err(failure) = log.print(&Shared::new(client, &flags)).await {
            log.report_once(&failure);
        }
    }
}

async fn print_once(shared: &Shared<'_>, instance: &Instance, flags: &LogFlags) -> Outcome {
    out_of_reach(instance).map_or(Ok(()), Err)?;
    Log::new(Source::of(instance), for_init_task(instance, flags).as_ref().unwrap_or(flags))
        .print(shared)
        .await
}

/// If the main task is wanted and waits for an init task, says so and returns the flags for that task's log.
fn for_init_task(instance: &Instance, flags: &LogFlags) -> Option<LogFlags> {
    let message = flags.task.is_none().then_some(&instance.status.message)?;
    let task = palisade_node_config::released_text::Remarks::parse("", message).init_task?;
    output::say(format!(
        "--- {} has not started; this is the log of its init task {task}",
        instance.name
    ));
    Some(LogFlags { task: Some(task.to_owned()), ..flags.clone() })
}

/// Why a log cannot be read. Asking for it would wait for its node until the timeout.
fn out_of_reach(instance: &Instance) -> Option<Failure> {
    let is_away =
        instance.status.phase == InstancePhase::Lost || instance.status.code == "NODE_UNREACHABLE";
    is_away.then(|| {
        let (name, node) = (&instance.name, output::shown(&instance.node_name));
        Failure::new(Exit::Unavailable, format!("cannot read the log of {name}: node {node} is not connected"))
            .hint("logs are stored on the node; check `palisade node ls`, and try again when it reconnects")
    })
}

/// A log that is followed.
enum Slot {
    Waiting(Box<Log>),
    Streaming,
    /// Its stream has ended. It had begun during the run that started at this time.
    Ended(Option<Timestamp>),
}

/// Follows every log that `sources` has or gets, until nothing more can be written.
async fn follow(
    shared: &Shared<'_>,
    sources: &mut dyn Sources,
    first: Vec<Source>,
    flags: &LogFlags,
) -> Outcome {
    output::stream(b"")?;
    let mut slots = BTreeMap::new();
    for source in first {
        slots.insert(source.id.clone(), Slot::Waiting(Box::new(Log::new(source, flags))));
    }
    let whole = LogFlags { tail: WHOLE_LOG, ..flags.clone() };
    let mut streams = FuturesUnordered::new();
    let mut pause = Duration::ZERO;
    loop {
        let listing = sources.list(shared.client);
        let mut polling = pin!(edge::sleep(pause).then(move |()| listing));
        pause = POLL;
        let polled = loop {
            let (source, mut log, outcome): (Source, Box<Log>, Outcome) =
                match select(streams.next(), polling.as_mut()).await {
                    Either::Left((Some(ended), _)) => ended,
                    Either::Left((None, _)) => break polling.await,
                    Either::Right((polled, _)) => break polled,
                };
            let slot = match outcome {
                Err(failure) if failure.exit == Exit::Denied => return Err(failure),
                // Such as a node that is down: the other logs continue, and this one is retried while it is listed.
                Err(failure) => {
                    log.report_once(&failure);
                    Slot::Waiting(log)
                }
                Ok(()) => Slot::Ended(source.running_since),
            };
            slots.insert(source.id, slot);
        };
        let Listing { sources: listed, is_over } = match polled {
            Ok(listing) => listing,
            Err(failure) if failure.exit == Exit::NotFound => {
                Listing { sources: vec![], is_over: true }
            }
            // An outage ends the command once it has also ended the streams.
            Err(_) if !streams.is_empty() => continue,
            Err(failure) => return Err(failure),
        };

        shared.name_lines(listed.iter().map(|source| source.name.clone()));
        for source in listed {
            if let Some(mut log) = take_due(&mut slots, &source, &whole) {
                streams.push(async move {
                    let outcome = log.print(shared).await;
                    (source, log, outcome)
                });
            }
        }
        if is_over {
            shared.end_when_quiet();
            let outcomes: Vec<Outcome> = streams.map(|(.., outcome)| outcome).collect().await;
            return outcomes.into_iter().filter(|outcome| !is_removed(outcome)).collect();
        }
    }
}

fn is_removed(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|failure| failure.exit == Exit::NotFound)
}

/// The log of a source, if it needs a stream now.
fn take_due(
    slots: &mut BTreeMap<String, Slot>,
    source: &Source,
    flags: &LogFlags,
) -> Option<Box<Log>> {
    let is_due = match slots.get(&source.id) {
        None | Some(Slot::Waiting(_)) => source.has_started,
        Some(Slot::Streaming) => false,
        // An instance that runs again after its log was removed has a new log.
        Some(Slot::Ended(run)) => source.running_since > *run,
    };
    if !is_due {
        return None;
    }
    match slots.insert(source.id.clone(), Slot::Streaming) {
        Some(Slot::Waiting(log)) => Some(log),
        _ => Some(Box::new(Log::new(source.clone(), flags))),
    }
}

/// The instances of the workload of this record.
struct Instances<'a>(&'a Workload);

impl Sources for Instances<'_> {
    fn list<'a>(&'a mut self, client: &'a Client) -> LocalBoxFuture<'a, Outcome<Listing>> {
        Box::pin(async move {
            let (id, whose) = (self.0.id.as_str(), Whose::named(&self.0.tenant));
            let workload = responses::workload(client, id, &whose).await?;
            let instances = responses::instances(client, id, &whose).await?;
            let is_over = is_workload_finished(&workload, &instances);
            Ok(Listing { sources: instances.iter().map(Source::of).collect(), is_over })
        })
    }
}

async fn is_instance_finished(client: &Client, instance: &InstanceResponse) -> bool {
    if instance.status.phase != InstancePhase::Failed {
        return has_ended(instance);
    }
    // Only the workload says whether a failed instance is restarted.
    let whose = Whose::named(&instance.tenant);
    let workload = responses::workload(client, instance.workload_id.as_str(), &whose).await;
    workload.is_ok_and(|workload| has_failed_for_good(instance, &workload))
}

fn has_ended(instance: &InstanceResponse) -> bool {
    matches!(instance.status.phase.known(), Some(InstancePhase::Exited | InstancePhase::Stopped))
}

fn has_failed_for_good(instance: &InstanceResponse, workload: &WorkloadResponse) -> bool {
    let is_last_run = workload.spec.restart.mode == RestartMode::Never
        || workload.spec.max_restarts.is_some_and(|limit| instance.status.restarts >= limit);
    instance.status.phase == InstancePhase::Failed && is_last_run
}

fn is_workload_finished(workload: &WorkloadResponse, instances: &[Instance]) -> bool {
    let is_complete = match workload.wanted {
        Wanted::Up => {
            let is_updated = workload.status.up_to_date >= workload.count;
            let is_restarting = |one: &Instance| one.status.phase == InstancePhase::Stopped;
            workload.count > 0 && is_updated && !instances.iter().any(is_restarting)
        }
        Wanted::Offline => true,
    };
    is_complete && instances.iter().all(|one| has_ended(one) || has_failed_for_good(one, workload))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_log_that_has_ended_is_read_again_only_for_a_later_run() {
        let (mut slots, flags) = (BTreeMap::new(), LogFlags::default());
        let mut source = Source::instance("in_1", "web-1", &Whose::default());
        assert!(take_due(&mut slots, &source, &flags).is_some());
        assert!(take_due(&mut slots, &source, &flags).is_none(), "it is being streamed");

        for (second, is_due) in [(None, false), (Some(0), false), (Some(1), true)] {
            slots.insert(source.id.clone(), Slot::Ended(Some(Timestamp::UNIX_EPOCH)));
            source.running_since = second.map(|second| Timestamp::from_second(second).unwrap());
            assert_eq!(take_due(&mut slots, &source, &flags).is_some(), is_due);
        }
    }

    #[test]
    fn following_ends_only_when_nothing_more_can_be_written() {
        let ends = |wanted: &str, mode: &str, up_to_date: u64, phases: &[&str]| {
            let workload = json!({
                "count": 2, "wanted": wanted, "spec": {"restart": {"mode": mode}}, "status": {"upToDate": up_to_date},
            });
            let instances: Vec<_> = phases
                .iter()
                .map(|phase| crate::samples::record(json!({"status": {"phase": phase}})))
                .collect();
            is_workload_finished(&crate::samples::sample(workload), &instances)
        };
        assert!(ends("up", "never", 2, &["exited", "failed"]));
        assert!(ends("offline", "always", 2, &["stopped", "stopped"]));
        assert!(!ends("up", "always", 2, &["exited", "failed"]), "it is restarted");
        assert!(!ends("up", "never", 0, &["exited", "exited"]), "an update replaces them");
        assert!(!ends("up", "never", 0, &[]), "they are not created yet");
        assert!(!ends("up", "always", 2, &["stopped", "stopped"]), "it was just started");
        assert!(!ends("offline", "always", 2, &["stopped", "stopping"]));
    }
}
