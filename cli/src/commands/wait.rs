//! Waits until a workload reaches its desired state, or cannot reach it.
//!
//! [`Watch::judge`] evaluates each poll. It reads no clock and sends no requests.

mod rollout;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_plan::instance::{RESIZE_FAILED_TEXT, RESIZING_TEXT};
use serde_json::Value;

use crate::{
    Session,
    output::{Exit, Failure, Outcome, Progress, cell, number, text},
    session::Whose,
};

/// How long a problem must persist before it ends the wait, so that transient ones are ignored.
const SETTLED: Duration = Duration::from_millis(1500);
const POLL_FIRST: Duration = Duration::from_millis(40);
const POLL_MAX: Duration = Duration::from_millis(250);
const LOG_LINES: usize = 5;

/// What is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// As many instances as wanted, of the newest version, all healthy or ended with success for good.
    Healthy,
    /// No instance runs.
    Stopped,
    /// The workload no longer exists.
    Gone,
}

impl Goal {
    /// What a workload's own record asks for.
    pub fn of(workload: &Value) -> Self {
        match text(workload, "/wanted") {
            Some("offline") => Self::Stopped,
            _ => Self::Healthy,
        }
    }
}

/// The result of evaluating one poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Done(String),
    Going(String),
    Failed(Failure),
}

/// One workload that is waited for.
#[derive(Debug)]
pub(super) struct Watch {
    name: String,
    /// The key for lookups. Names are unique only within a tenant.
    id: String,
    whose: Whose,
    goal: Goal,
    /// The version to wait for. A later one means that another change superseded it.
    version: Option<u64>,
    /// The command changed the workload.
    is_change: bool,
    /// Processes that are to be replaced, by instance.
    before: BTreeMap<String, String>,
    /// When each current problem was first observed.
    standing: BTreeMap<String, Duration>,
}

impl Watch {
    pub fn new(name: &str, goal: Goal) -> Self {
        Self {
            name: name.to_owned(),
            id: name.to_owned(),
            whose: Whose::default(),
            goal,
            version: None,
            is_change: false,
            before: BTreeMap::new(),
            standing: BTreeMap::new(),
        }
    }

    /// Pins the wait to this record's id and tenant, since names are not unique, and prints its warnings.
    pub fn of(self, workload: &Value) -> Self {
        warn(workload);
        self.pinned(workload)
    }

    /// As [`Self::of`], but prints nothing.
    pub(super) fn pinned(self, workload: &Value) -> Self {
        let is_change = text(workload, "/change") == Some("updated");
        match text(workload, "/id") {
            Some(id) => Self { id: id.to_owned(), whose: Whose::of(workload), is_change, ..self },
            None => self,
        }
    }

    /// Waits for this version, and fails when another takes its place.
    pub fn of_version(self, version: u64) -> Self {
        Self { version: Some(version).filter(|version| *version != 0), ..self }
    }

    fn superseded(&self, workload: &Value) -> Option<Failure> {
        let (asked, now) = (self.version?, number(workload, "/version"));
        (now > asked).then(|| {
            Failure::new(
                Exit::Conflict,
                format!(
                    "{}: version {asked} was superseded by version {now}, which someone else applied in the meantime",
                    self.name
                ),
            )
            .hint(format!("check `palisade workload show {}`, and apply again if you still want your version", self.name))
        })
    }

    /// Waits until none of these instances has the process that it has here: a restart changes no
    /// version, and right after it all still look healthy.
    pub fn restarted(name: &str, instances: &[Value]) -> Self {
        let before =
            instances.iter().filter_map(|one| Some((cell(one, "/id"), process(one)?))).collect();
        Self { before, ..Self::new(name, Goal::Healthy) }
    }

    fn is_before(&self, instance: &Value) -> bool {
        process(instance).is_some_and(|now| self.before.get(&cell(instance, "/id")) == Some(&now))
    }

    /// Evaluates one poll. `now` is the time since the wait began.
    pub fn judge(&mut self, seen: Option<(&Value, &[Value])>, now: Duration) -> Verdict {
        let Some((workload, instances)) = seen else {
            return match self.goal {
                Goal::Gone => Verdict::Done(format!("{} was removed", self.name)),
                _ => Verdict::Failed(Failure::new(
                    Exit::NotFound,
                    format!("workload {:?} was removed during the wait", self.name),
                )),
            };
        };
        if let Some(failure) = self.reverted(workload) {
            return match self.healthy(workload, instances, now) {
                Verdict::Going(line) => Verdict::Going(format!("{line}; reverting")),
                Verdict::Done(_) => Verdict::Failed(failure),
                Verdict::Failed(also) => Verdict::Failed(failure.note(also.detail)),
            };
        }
        if let Some(failure) = self.superseded(workload) {
            return Verdict::Failed(failure);
        }
        match self.goal {
            Goal::Gone => {
                Verdict::Going(format!("{}: {} left to stop", self.name, instances.len()))
            }
            Goal::Stopped => self.stopped(workload, instances),
            Goal::Healthy => self.healthy(workload, instances, now),
        }
    }

    fn stopped(&self, workload: &Value, instances: &[Value]) -> Verdict {
        let up = instances
            .iter()
            .filter(|one| !matches!(phase(one), "stopped" | "exited" | "pending"))
            .count();
        if up == 0 && text(workload, "/status/phase") == Some("stopped") {
            return Verdict::Done(format!("{} is stopped", self.name));
        }
        Verdict::Going(format!("{}: {up} of {} still running", self.name, instances.len()))
    }

    fn healthy(&mut self, workload: &Value, instances: &[Value], now: Duration) -> Verdict {
        if let Some(rollout) = rollout::open(workload) {
            return self.rolling((workload, rollout), instances, now);
        }
        let wanted = number(workload, "/count");
        let count = |wanted| {
            instances.iter().filter(|one| phase(one) == wanted && !self.is_before(one)).count()
                as u64
        };
        let (good, ended) = (count("healthy"), count("exited"));
        let is_stopped = |one: &&Value| text(one, "/status/code") == Some("INSTANCE_STOPPED");
        let stopped = instances.iter().filter(is_stopped).count() as u64;
        // A lost instance is listed until its node recovers, which may be never.
        let present = instances.iter().filter(|one| phase(one) != "lost").count() as u64;
        let settled = good + ended + stopped == wanted
            && present == wanted
            && number(workload, "/status/healthy") >= good
            && number(workload, "/status/upToDate") + stopped >= wanted;
        if let Some(why) = ingress_remark(workload).or(size_remark(workload)).filter(|_| settled) {
            let line = format!("{}: {why}", self.name);
            return match text(workload, "/status/phase") {
                Some("degraded") => Verdict::Failed(Failure::new(Exit::Error, line)),
                _ => Verdict::Going(line),
            };
        }
        if settled {
            let rest =
                if ended > 0 { format!(", {ended} completed successfully") } else { String::new() };
            let rest = if stopped > 0 { format!("{rest}, {stopped} stopped") } else { rest };
            return Verdict::Done(format!("{}: {good} of {wanted} healthy{rest}", self.name));
        }
        if let Some(failure) = self.hopeless(workload, instances, good, wanted, now) {
            return Verdict::Failed(failure);
        }
        Verdict::Going(self.describe(workload, instances, good, wanted))
    }

    fn describe(&self, workload: &Value, instances: &[Value], good: u64, wanted: u64) -> String {
        let mut line = format!("{}: {good} of {wanted} healthy", self.name);
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for one in instances.iter().filter(|one| phase(one) != "healthy") {
            *counts.entry(phase(one)).or_default() += 1;
        }
        for (phase, count) in counts {
            line.push_str(&format!(", {count} {phase}"));
        }
        let before = instances.iter().filter(|one| self.is_before(one)).count();
        let newest = number(workload, "/status/upToDate");
        if before > 0 {
            line.push_str(&format!(", {before} to be restarted"));
        } else if good == wanted && newest < wanted {
            line.push_str(&format!(", {newest} on the latest version"));
        }
        line.push_str(&pulling(instances));
        let is_odd = matches!(text(workload, "/status/phase"), Some("degraded" | "pending"));
        if let Some(message) = text(workload, "/status/message").filter(|_| is_odd) {
            line.push_str(&format!(" ({message})"));
        }
        line
    }

    fn hopeless(
        &mut self,
        workload: &Value,
        instances: &[Value],
        good: u64,
        wanted: u64,
        now: Duration,
    ) -> Option<Failure> {
        let mut standing = BTreeMap::new();
        let mut failed = Vec::new();
        let kept = version_kept(workload, instances);
        // Ignore instances that are being replaced: their failure may be the reason for the change.
        for one in
            instances.iter().filter(|one| number(one, "/version") >= kept && !self.is_before(one))
        {
            let name = cell(one, "/name");
            let at_once = phase(one) == "crashLoop";
            if !at_once && phase(one) != "failed" {
                continue;
            }
            if self.stands(&mut standing, name, now) || at_once {
                failed.push(one);
            }
        }
        let misfits = misfits(workload, instances);
        let waiting = instances.iter().filter(|one| phase(one) == "pending").count() as u64;
        let starting =
            instances.iter().any(|one| matches!(phase(one), "starting" | "unhealthy" | "stopping"));
        let missing = waiting.max(wanted.saturating_sub(instances.len() as u64));
        let stuck = !misfits.is_empty()
            && missing > 0
            && !starting
            && self.stands(&mut standing, misfits.join("\n"), now);
        self.standing = standing;
        if !failed.is_empty() {
            return Some(self.failed(&failed, number(workload, "/status/healthy"), wanted));
        }
        stuck.then(|| {
            self.no_room(misfits, missing, good.max(number(workload, "/status/healthy")), wanted)
        })
    }

    /// Records a problem, and returns whether it has persisted for [`SETTLED`].
    fn stands(
        &self,
        standing: &mut BTreeMap<String, Duration>,
        reason: String,
        now: Duration,
    ) -> bool {
        let since = self.standing.get(&reason).copied().unwrap_or(now);
        standing.insert(reason, since);
        now.saturating_sub(since) >= SETTLED
    }

    fn failed(&self, failed: &[&Value], healthy: u64, wanted: u64) -> Failure {
        let mut failure = Failure::new(
            Exit::Error,
            format!("{}: {} of {wanted} instances failed", self.name, failed.len()),
        );
        for one in failed {
            let node = text(one, "/nodeName").or_else(|| text(one, "/node")).unwrap_or("no node");
            let code = text(one, "/status/code").unwrap_or(phase(one));
            let message =
                text(one, "/status/message").map_or_else(|| exit_text(one), str::to_owned);
            failure = failure.note(format!("{} on {node}: {code}: {message}", cell(one, "/name")));
        }
        let first = failed.first().map_or("-".to_owned(), |one| cell(one, "/name"));
        failure.hint(format!(
            "`palisade instance logs {first}` shows its output; apply a corrected spec{}",
            self.or_remove(healthy)
        ))
    }

    /// Suggests removing the workload only if none of its instances serves.
    fn or_remove(&self, healthy: u64) -> String {
        match healthy {
            0 => format!(", or `palisade workload rm {}`", self.name),
            _ => String::new(),
        }
    }

    fn no_room(&self, misfits: Vec<String>, missing: u64, good: u64, wanted: u64) -> Failure {
        let mut failure = Failure::new(
            Exit::NoRoom,
            format!(
                "{}: cannot place {missing} of {wanted} instances on any node ({good} healthy)",
                self.name
            ),
        );
        failure.notes = misfits;
        failure.hint(format!(
            "they stay pending and start when a node can run them; request fewer resources or instances{}",
            self.or_remove(good)
        ))
    }

    /// The timeout error.
    fn late(&self, last: &str, limit: Duration) -> Failure {
        Failure::new(
            Exit::TimedOut,
            format!("{} is not ready after {} s: {last}", self.name, limit.as_secs()),
        )
        .hint(format!(
            "the change continues in the background; see `palisade workload show {}`, or wait longer with --timeout",
            self.name
        ))
    }
}

/// The progress of an image pull that an instance waits for, to append to a progress line.
fn pulling(instances: &[Value]) -> String {
    let is_preparing =
        |one: &&Value| matches!(text(one, "/status/code"), Some("IMAGE_PULLING" | "PREPARING"));
    let pulling = instances.iter().find(is_preparing);
    pulling.map_or_else(String::new, |one| format!(" ({})", cell(one, "/status/message")))
}

fn phase(instance: &Value) -> &str {
    text(instance, "/status/phase").unwrap_or("pending")
}

/// What tells one run of an instance from the next: its process, or when that ended.
fn process(instance: &Value) -> Option<String> {
    match number(instance, "/status/pid") {
        0 => text(instance, "/status/lastExit/at").map(str::to_owned),
        pid => Some(pid.to_string()),
    }
}

/// The oldest instance version that is up to date. It can be older than the workload's, because scaling replaces no
/// instances.
fn version_kept(workload: &Value, instances: &[Value]) -> u64 {
    let mut versions: Vec<u64> = instances.iter().map(|one| number(one, "/version")).collect();
    versions.sort_unstable();
    let up_to_date = usize::try_from(number(workload, "/status/upToDate")).unwrap_or(usize::MAX);
    versions.into_iter().rev().take(up_to_date).min().unwrap_or(number(workload, "/version"))
}

fn exit_text(instance: &Value) -> String {
    match instance.pointer("/status/lastExit") {
        Some(exit @ Value::Object(_)) if number(exit, "/signal") != 0 => {
            format!("killed by signal {}", number(exit, "/signal"))
        }
        Some(exit @ Value::Object(_)) => format!("exited with code {}", cell(exit, "/code")),
        _ => "no reason given".to_owned(),
    }
}

/// `node: reason` for each node that cannot take an instance, each once.
fn misfits(workload: &Value, instances: &[Value]) -> Vec<String> {
    let mut lines = Vec::new();
    for record in std::iter::once(workload).chain(instances) {
        let Some(Value::Array(all)) = record.pointer("/status/misfits") else { continue };
        for misfit in all {
            let line = match cell(misfit, "/node").as_str() {
                "*" => cell(misfit, "/reason"),
                node => format!("{node}: {}", cell(misfit, "/reason")),
            };
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
    }
    lines
}

/// Waits for all the workloads, and prints progress on stderr.
pub(super) async fn wait(client: &Client, mut watches: Vec<Watch>, session: &Session) -> Outcome {
    let limit = session.wait_limit();
    // Without --timeout, the limit counts from the last progress of a rollout, which takes longer the larger it is.
    let (mut most_good, mut advanced) = (0, Duration::ZERO);
    let mut log = Log::default();
    let begin = edge::now();
    let mut progress = Progress::new();
    let (mut pause, mut route_polls) = (POLL_FIRST, 0..ROUTE_POLLS_MAX);
    while let Some(watch) = watches.first_mut() {
        let seen = look(client, &watch.id, &watch.whose).await?;
        let seen = seen.as_ref().map(|(workload, instances)| (workload, instances.as_slice()));
        let elapsed = begin.elapsed();
        if let Some((workload, instances)) = seen {
            let good = rollout::open(workload).map_or(0, |rollout| number(rollout, "/good"));
            if good > most_good && session.timeout().is_none() {
                (most_good, advanced) = (good, elapsed);
            }
            log.read(client, rollout::endangered(workload, instances)).await;
        }
        let verdict = match watch.judge(seen, elapsed) {
            Verdict::Failed(failure) if failure.exit == Exit::NoRoom && preempts(&failure) => {
                Verdict::Going(format!("{}: waiting for preempted instances to leave", watch.name))
            }
            Verdict::Failed(failure)
                if failure.exit == Exit::NoRoom && grows(client, seen).await =>
            {
                Verdict::Going(format!("{}: waiting for its pool to add nodes", watch.name))
            }
            verdict => verdict,
        };
        match verdict {
            Verdict::Done(_) if routes_lag(seen) && route_polls.next().is_some() => {}
            Verdict::Done(text) => {
                for line in seen.map(|(_, all)| watch.downtimes(all)).unwrap_or_default() {
                    progress.line(&line);
                }
                progress.line(&format!("{text} after {:.1} s", elapsed.as_secs_f64()));
                for line in seen.map(|(one, _)| remarks(&watch.name, one)).unwrap_or_default() {
                    progress.line(&line);
                }
                watches.remove(0);
                (most_good, log) = (0, Log::default());
                continue;
            }
            Verdict::Failed(failure) => {
                progress.end();
                log.read(client, seen.and_then(first_failed)).await;
                if let Some(seen) = seen.filter(|_| watch.version.is_some())
                    && let Some((_, tail)) = log_of_removed(client, seen, LOG_LINES).await
                {
                    log.tail = tail;
                }
                return Err(log_notes(&log.tail, failure));
            }
            Verdict::Going(text) if elapsed >= advanced.saturating_add(limit) => {
                return Err(watch.late(&text, advanced + limit));
            }
            Verdict::Going(text) => progress.update(&text),
        }
        edge::sleep(pause).await;
        pause = (pause + POLL_FIRST / 4).min(POLL_MAX);
    }
    progress.end();
    Ok(())
}

/// What a workload's status says if the ingress has not reached an instance.
fn ingress_remark(workload: &Value) -> Option<&str> {
    let message = text(workload, "/status/message")?;
    let starts = ["waiting for the ingress", "the ingress on "];
    message.get(starts.iter().find_map(|start| message.find(start))?..)
}

/// What a workload's status says if an instance does not have its new CPU or memory.
fn size_remark(workload: &Value) -> Option<&str> {
    text(workload, "/status/message")
        .filter(|message| message.contains(RESIZING_TEXT) || message.contains(RESIZE_FAILED_TEXT))
}

/// How often a wait polls again for routes. They follow their instances within milliseconds, unless they were refused.
const ROUTE_POLLS_MAX: u32 = 20;

/// Whether a workload has healthy instances that one of its routes does not have yet.
fn routes_lag(seen: Option<(&Value, &[Value])>) -> bool {
    seen.is_some_and(|(workload, instances)| {
        let mut routes = workload["routes"].as_array().into_iter().flatten();
        instances.iter().any(|one| phase(one) == "healthy")
            && routes.any(|route| number(route, "/targets") == 0)
    })
}

/// A route's URL, and its problem if it has one.
pub(super) fn route_line(route: &Value) -> String {
    match text(route, "/problem").filter(|problem| !problem.is_empty()) {
        Some(_) => format!("{} ({})", cell(route, "/url"), cell(route, "/problem")),
        None => cell(route, "/url"),
    }
}

/// What to add about a workload that has reached its goal: unresolved requirements, and its URLs.
fn remarks(name: &str, workload: &Value) -> Vec<String> {
    let items = |pointer| workload.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    let unresolved = items("/status/unresolved").filter_map(Value::as_str);
    let route = |route: &Value| format!("{name}: {}", route_line(route));
    // With `mode: perNode`, no instance is wanted while no node matches.
    let idle =
        text(workload, "/status/message").filter(|_| workload["status"]["phase"] == "pending");
    let warnings = unresolved.chain(idle).map(|reason| format!("warning: {name}: {reason}"));
    warnings.chain(items("/routes").map(route)).collect()
}

/// Prints the warnings of a call that has created or updated a workload.
pub(super) fn warn(workload: &Value) {
    for warning in plan_warnings(workload) {
        crate::output::say(format!("warning: {warning}"));
    }
}

fn plan_warnings(workload: &Value) -> Vec<&str> {
    let is_change = matches!(text(workload, "/change"), Some("created" | "updated"));
    // These two apply to most changes, so only `diff` shows them.
    let is_routine = |text: &str| {
        ["the update discards", "the plan does not"].iter().any(|start| text.starts_with(start))
    };
    let all = workload.pointer("/plan/warnings").and_then(Value::as_array).filter(|_| is_change);
    all.into_iter().flatten().filter_map(Value::as_str).filter(|text| !is_routine(text)).collect()
}

/// Whether the placer is freeing capacity. A placement failure has no field for that, only its text.
fn preempts(failure: &Failure) -> bool {
    failure.notes.iter().any(|note| note.starts_with("preempting "))
}

/// Whether autoscaling is adding nodes to the workload's pool. A pool that cannot be read is taken not to.
async fn grows(client: &Client, seen: Option<(&Value, &[Value])>) -> bool {
    let Some((workload, _)) = seen else { return false };
    let Some(pool) = text(workload, "/pool") else { return false };
    let call = Call::get(format!("{BASE}/pools/{}", segment(pool)));
    let found = client.call(Whose::of(workload).say(call)).await;
    found.is_ok_and(|pool| {
        text(&pool.body, "/autoscaling").is_some_and(|state| !state.contains("cannot grow"))
    })
}

/// The instances of a workload.
pub(super) async fn instances(client: &Client, name: &str, whose: &Whose) -> Outcome<Vec<Value>> {
    let call = Call::get(format!("{BASE}/instances")).query("workload", name);
    Ok(client.list(whose.say(call)).await?)
}

async fn look(client: &Client, name: &str, whose: &Whose) -> Outcome<Option<(Value, Vec<Value>)>> {
    let path = format!("{BASE}/workloads/{}", segment(name));
    let workload = match client.call(whose.say(Call::get(path))).await {
        Ok(answer) => answer.body,
        Err(error) if error.is("NOT_FOUND") => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let call = Call::get(format!("{BASE}/instances")).query("workload", name);
    match client.list(whose.say(call)).await {
        Ok(instances) => Ok(Some((workload, instances))),
        // The workload was removed between the two requests.
        Err(error) if error.is("NOT_FOUND") => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The instance whose log explains a failure.
fn first_failed<'a>((workload, instances): (&Value, &'a [Value])) -> Option<&'a Value> {
    let culprit = rollout::culprit(workload);
    let named = instances.iter().find(|one| culprit.is_some() && text(one, "/id") == culprit);
    named.or_else(|| instances.iter().find(|one| matches!(phase(one), "failed" | "crashLoop")))
}

/// The name and the last lines of the instance that halted a rollout, if the old version has taken its place since.
pub(super) async fn log_of_removed(
    client: &Client,
    (workload, instances): (&Value, &[Value]),
    lines: usize,
) -> Option<(String, String)> {
    let id =
        rollout::culprit(workload).filter(|id| instances.iter().all(|one| one["id"] != *id))?;
    let read = super::logs::search::tail(client, workload, id, lines);
    edge::within(Duration::from_secs(3), read).await?
}

/// The end of the log of an instance that failed.
#[derive(Default)]
struct Log {
    /// The instance and its status when the log was read.
    of: Option<Value>,
    tail: String,
}

impl Log {
    /// Reads it again if the instance has changed. The log only adds to an error, so one that cannot be read is left out.
    async fn read(&mut self, client: &Client, instance: Option<&Value>) {
        let Some(instance) = instance.filter(|now| self.of.as_ref() != Some(*now)) else { return };
        self.of = Some(instance.clone());
        let call = Call::get(format!("{BASE}/instances/{}/logs", segment(&cell(instance, "/id"))))
            .query("tail", LOG_LINES)
            .query("follow", false);
        let call = Whose::of(instance).say(call);
        let read = async { client.stream(call).await.ok()?.text().await.ok() };
        let tail = edge::within(Duration::from_secs(3), read).await.flatten();
        if let Some(tail) = tail.filter(|tail| !tail.is_empty()) {
            self.tail = tail;
        }
    }
}

/// The log's last lines as notes, without what was said already.
fn log_notes(log: &str, failure: Failure) -> Failure {
    let mut lines: Vec<&str> = log.lines().collect();
    lines.dedup();
    let said = failure.notes.clone();
    let is_new = |line: &&&str| {
        let message = line.rsplit_once(": ").map_or(**line, |(_, message)| message);
        !said.iter().any(|note| note.ends_with(message))
    };
    lines
        .iter()
        .skip(lines.len().saturating_sub(LOG_LINES))
        .filter(is_new)
        .fold(failure, |failure, line| failure.note(format!("| {line}")))
}
