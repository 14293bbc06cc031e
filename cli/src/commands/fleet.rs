//! `palisade fleet` and `palisade agent upgrade`: operations on many nodes.

use std::{fmt::Write as _, time::Duration};

use clap::Subcommand;
use palisade_client::{
    BASE, Call, Client, edge,
    typed::{self, Record, Request},
};
use palisade_contract::Nothing;
use palisade_fleet::api::{
    GET_OPERATION, GroupRecord, LIST_OPERATIONS, LIST_RESULTS, NodeCounts, NodeResultStatus,
    OneOperation, OperationRecord,
};
use palisade_values::duration;
use serde_json::{Value, json};

use super::{
    job::follow::{interruptible, pause},
    node::print_change,
};
use crate::{
    Session,
    args::positive_duration,
    output::{
        self, Cell, Column, Exit, Failure, Format, Outcome, Progress, Table, View, computed,
        from_record, human, shown,
    },
};

/// The maximum number of node names shown per group, unless the output is wide.
const NAMES_MAX: usize = 12;

/// How long a reboot may keep the API away, because the node also has the only replica.
const OUTAGE_LIMIT: Duration = Duration::from_mins(15);

/// Flags of `fleet`.
#[derive(Debug, clap::Args)]
pub struct Fleet {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a command on many nodes, and show their output grouped by result
    Run {
        #[command(flatten)]
        flags: Flags,
        /// Kill the command after this time, up to 1h
        #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "1m")]
        command_timeout: Duration,
        /// The program and its arguments; use `sh -c` for a shell
        #[arg(last = true, required = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Drain and reboot nodes; instances with volumes stay, and are down meanwhile
    Reboot {
        #[command(flatten)]
        flags: Flags,
        /// How long each drain may take
        #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag, default_value = "1h")]
        drain_deadline: Duration,
        /// At that deadline, stop what is left and reboot instead of failing
        #[arg(long)]
        force: bool,
        /// How long a node may take to come back
        #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "15m")]
        boot_timeout: Duration,
    },
    /// List recent commands, reboots and agent upgrades
    #[command(visible_alias = "list")]
    Ls,
    /// Show an operation and its results so far
    Show {
        /// The operation's ID
        operation: String,
        /// Wait for its end, and fail unless every node succeeded
        #[arg(long)]
        wait: bool,
    },
}

/// Flags of `agent upgrade`.
#[derive(Debug, clap::Args)]
pub struct Upgrade {
    /// HTTP or HTTPS URL from which each node downloads the executable
    #[arg(long)]
    url: String,
    /// The executable's SHA-256 digest
    #[arg(long, value_name = "HEX")]
    sha256: String,
    /// A node returns to its old binary if the new one has not reported after this time
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "20s")]
    report_timeout: Duration,
    #[command(flatten)]
    flags: Flags,
}

/// The flags that all operations share.
#[derive(Debug, clap::Args)]
struct Flags {
    /// Select nodes by label: KEY=VALUE, KEY!=VALUE, KEY or !KEY; repeatable [default: all nodes]
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Vec<String>,
    /// Only the nodes of this pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Only this node; repeatable
    #[arg(long = "node", value_name = "NODE", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Running totals of nodes at which waves end, such as 1,10%,50% [default: those for an upgrade, otherwise one wave]
    #[arg(long, value_name = "COUNT|PERCENT,…", value_delimiter = ',')]
    waves: Vec<String>,
    /// At most this many nodes at a time [default: 100 for a command, 1 for a reboot, 25 for an upgrade]
    #[arg(long, value_name = "COUNT")]
    parallel: Option<u32>,
    /// Halt when more than this many nodes have failed, such as 3 or 10%
    #[arg(long, value_name = "COUNT|PERCENT", default_value = "0")]
    max_failures: String,
    /// Time between waves
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag, default_value = "0s")]
    pause: Duration,
    /// Do not ask when every node is selected, or when instances will be down
    #[arg(short, long)]
    yes: bool,
    /// Print the operation's ID and return, without waiting for its end
    #[arg(long)]
    no_wait: bool,
    /// Show the selected nodes and the waves without changing anything
    #[arg(long)]
    dry_run: bool,
}

fn seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

fn is_for_people(session: &Session) -> bool {
    matches!(session.format(), Format::Table | Format::Wide)
}

impl Fleet {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        match self.verb {
            Verb::Run { flags, command_timeout, command } => {
                let input =
                    json!({ "command": command, "timeoutSeconds": seconds(command_timeout) });
                flags.submit(session, &client, "run", input).await
            }
            Verb::Reboot { flags, drain_deadline, force, boot_timeout } => {
                let input = json!({
                    "drainDeadlineSeconds": seconds(drain_deadline),
                    "force": force,
                    "bootTimeoutSeconds": seconds(boot_timeout),
                });
                flags.submit(session, &client, "reboot", input).await
            }
            Verb::Ls => {
                let all = client.list(Request::new(LIST_OPERATIONS, &Nothing {})?.call).await?;
                output::print_list::<Operations>(session.format(), &all)
            }
            Verb::Show { operation, wait } => {
                let record =
                    client.fetch(GET_OPERATION, &one(operation.trim_start_matches("job/"))).await?;
                if is_for_people(session) {
                    output::print_list::<Operations>(
                        session.format(),
                        std::slice::from_ref(&record.body),
                    )?;
                }
                if wait {
                    follow(session, &client, &record).await
                } else {
                    print_results(session, &client, &record).await
                }
            }
        }
    }
}

impl Upgrade {
    /// Runs the command.
    ///
    /// # Errors
    /// It cannot be submitted, or a node is not upgraded.
    pub async fn run(self, session: &Session) -> Outcome {
        let input = json!({
            "url": self.url,
            "sha256": self.sha256,
            "reportTimeoutSeconds": seconds(self.report_timeout),
        });
        self.flags.submit(session, &session.client()?, "upgrade", input).await
    }
}

impl Flags {
    async fn submit(
        self,
        session: &Session,
        client: &Client,
        route: &str,
        mut input: Value,
    ) -> Outcome {
        let selector = (!self.selector.is_empty()).then(|| self.selector.join(","));
        input["target"] = json!({ "selector": selector, "pool": self.pool, "nodes": self.nodes });
        input["pace"] = json!({
            "waves": self.waves,
            "parallel": self.parallel,
            "maxFailures": self.max_failures,
            "pauseSeconds": seconds(self.pause),
        });
        let call = |input| Call::post(format!("{BASE}/fleet/{route}")).json(input);
        let plan =
            typed::read(GET_OPERATION, client.call(call(input.clone()).dry_run(true)).await?.body)?;
        let has_downtime = announce_downtime(&plan);
        if self.dry_run {
            return print_change::<Operations>(session, &plan.body, "-", &outline(&plan), true);
        }
        if !self.no_wait {
            crate::committed::require_readable(
                client,
                Request::new(GET_OPERATION, &one("none"))?.call,
            )
            .await?;
        }
        if !self.yes {
            confirm(&plan, has_downtime && input["force"] != true).await?;
        }
        if has_downtime {
            input["inPlace"] = json!(true);
        }
        input["target"]["expectedCount"] = plan.nodes.total.into();
        let operation = typed::read(GET_OPERATION, client.call(call(input)).await?.body)?;
        let outline = outline(&operation);
        if self.no_wait {
            return print_change::<Operations>(session, &operation.body, "-", &outline, false);
        }
        output::say(format!("job/{} {outline}", operation.id));
        follow(session, client, &operation).await
    }
}

fn one(operation: &str) -> OneOperation {
    OneOperation { operation: operation.to_owned() }
}

fn nodes(count: u64) -> String {
    human::count(usize::try_from(count).unwrap_or(usize::MAX), "node", "nodes")
}

/// At most `limit` of `total` names.
fn some_of(names: &[String], limit: usize, total: u64) -> String {
    let shown = &names[..names.len().min(limit)];
    match total.saturating_sub(shown.len() as u64) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn outline(operation: &OperationRecord) -> String {
    let total = operation.nodes.total.into();
    let waves = Vec::from_iter(operation.waves.iter().map(u32::to_string));
    let waves =
        if waves.len() > 1 { format!(" in waves of {}", waves.join(", ")) } else { String::new() };
    format!(
        "submitted for {} ({}){waves}",
        nodes(total),
        some_of(&operation.first_nodes, NAMES_MAX, total)
    )
}

/// Says what a reboot takes down, and returns whether there is any.
fn announce_downtime(plan: &OperationRecord) -> bool {
    for note in &plan.notes {
        output::warn(output::Harmless, shown(note));
    }
    for down in &plan.downtime {
        output::say(format!(
            "{} reboots in place. These cannot move, and will be down until it is back: {}",
            down.node,
            down.instances.join(", ")
        ));
    }
    !plan.downtime.is_empty()
}

/// Asks if the operation selects every node, or causes downtime.
async fn confirm(plan: &OperationRecord, causes_downtime: bool) -> Outcome {
    let (effect, alternative) = if plan.matches_all {
        let total = nodes(plan.nodes.total.into());
        (
            format!("selects every node of the cluster ({total})"),
            "select fewer nodes with --selector",
        )
    } else if causes_downtime {
        ("causes downtime".to_owned(), "first move those instances to another node")
    } else {
        return Ok(());
    };

    match edge::asked(&format!("This {effect}. Continue?")).await {
        Some(true) => Ok(()),
        Some(false) => Err(Failure::new(Exit::Error, "not confirmed; nothing was changed")),
        None => Err(Failure::usage(format!("this {effect}"))
            .hint(format!("pass --yes to confirm, or {alternative}"))),
    }
}

/// Reads an operation again. During a reboot, it waits for an API that is away.
async fn refresh(
    client: &Client,
    operation: &OperationRecord,
    progress: &mut Progress,
) -> Outcome<Record<OperationRecord>> {
    let begin = edge::now();
    loop {
        let failure = match client.fetch(GET_OPERATION, &one(&operation.id)).await {
            Ok(record) => return Ok(record),
            Err(error) => Failure::from(error),
        };
        let is_away = matches!(failure.exit, Exit::Unavailable | Exit::TimedOut);
        if !is_away || operation.kind != "fleet-reboot" || begin.elapsed() >= OUTAGE_LIMIT {
            return Err(failure);
        }
        progress.update("waiting for the API to come back");
        pause(begin).await;
    }
}

/// Waits for the end, prints the results, and fails unless every node succeeded.
async fn follow(
    session: &Session,
    client: &Client,
    operation: &Record<OperationRecord>,
) -> Outcome {
    let begin = edge::now();
    let ended = async {
        let mut progress = Progress::new();
        loop {
            let record = refresh(client, operation, &mut progress).await?;
            if record.finished_at.is_some() {
                return Ok(record);
            }
            if !record.message.is_empty() {
                progress.update(&record.message);
            }
            pause(begin).await;
        }
    };
    let ended = interruptible(session, &operation.body, ended).await?;
    print_results(session, client, &ended).await?;
    let NodeCounts { total, succeeded, failed, .. } = ended.nodes;
    let detail = match ended.error.as_str() {
        "" if failed > 0 => format!("{failed} of {} failed", nodes(total.into())),
        "" if succeeded < total => "the operation was cancelled".to_owned(),
        "" => return Ok(()),
        error => error.to_owned(),
    };
    Err(Failure::new(Exit::Error, detail)
        .hint(format!("`palisade fleet show {}` shows the results again", ended.id)))
}

async fn print_results(
    session: &Session,
    client: &Client,
    operation: &Record<OperationRecord>,
) -> Outcome {
    let results =
        client.records(Request::new(LIST_RESULTS, &one(&operation.id))?).await?.into_iter();
    if !is_for_people(session) {
        let mut whole = operation.body.clone();
        whole["results"] = results.map(|group| group.body).collect();
        return session.print::<Operations>(&whole);
    }
    let limit = if session.format() == Format::Wide { usize::MAX } else { NAMES_MAX };
    let page = render(results.map(|group| group.value).collect(), limit);
    output::data(output::visible(&page).as_bytes())
}

/// Successes come first and failures last, each with the largest group first. Output is indented, so that it cannot pass
/// for a heading.
fn render(mut groups: Vec<GroupRecord>, names_max: usize) -> String {
    groups.sort_by_key(|group| {
        let rank = match group.result.status {
            NodeResultStatus::Succeeded => 0,
            NodeResultStatus::Skipped => 1,
            NodeResultStatus::Failed => 2,
        };
        (rank, std::cmp::Reverse(group.nodes.len()), group.nodes.first().cloned())
    });
    let mut page = String::new();
    for GroupRecord { result, nodes: names, .. } in groups {
        let count = names.len() as u64;
        let heading = format!(
            "{} {} ({}): {}",
            nodes(count),
            output::word(&result.status),
            result.message,
            some_of(&names, names_max, count)
        );
        let _ = writeln!(page, "== {}", output::on_one_line(heading));
        let note = if result.truncated { "[output is truncated]" } else { "" };
        for (prefix, stream) in
            [("", note), ("", result.stdout.as_str()), ("stderr: ", result.stderr.as_str())]
        {
            for line in stream.lines() {
                let _ = writeln!(page, "   {prefix}{line}");
            }
        }
    }
    page
}

struct Operations;

impl View for Operations {
    const KIND: &'static str = "job";

    fn table(records: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("ID", "/id"),
            Column::text("STATE", "/state"),
            Column::text("TARGET", "/target"),
            computed("SUCCEEDED", |operation| from_record(operation, succeeded)),
            Column::text("FAILED", "/nodes/failed"),
            Column::new("AGE", Cell::Age("/createdAt")),
            computed("OPERATION", |operation| from_record(operation, short_description)).narrow(),
            Column::text("OPERATION", "/description").wide(),
        ];
        output::tabulate(records, wide, &columns)
    }
}

fn succeeded(operation: &OperationRecord) -> String {
    format!("{}/{}", operation.nodes.succeeded, operation.nodes.total)
}

fn short_description(operation: &OperationRecord) -> String {
    let description = shown(&operation.description);
    if description.chars().count() > 60 { format!("{description:.59}…") } else { description }
}
