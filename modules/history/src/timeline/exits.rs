//! What only the nodes know: how each run ended, its last lines, and its memory.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use futures::{TryStreamExt, future::join_all};
use palisade_contract::{Code, Error, NodeId, Result};
use palisade_history_wire::{
    Question,
    logs::{self, Query, Runs, Source},
};
use palisade_state::port::timeout;
use palisade_values::size::rounded;
use palisade_workloads::known::Known;

use super::{
    Request,
    events::Decoded,
    fold::{Actor, Ended, Item, duration, listed},
    response::Level,
};
use crate::{
    nodes,
    usage::{self, UsagePoint},
};

/// The kind of an entry about the end of a run.
pub(super) const EXITED: &str = "instance.exited";
/// The instances whose runs one request asks for.
const INSTANCES_MAX: usize = 200;
const ASK_TIMEOUT: Duration = Duration::from_secs(4);
const LINES: usize = 10;
const LINE_CHARS_MAX: usize = 500;
/// How far before a kill memory is looked up.
const MEMORY_PERIOD_MS: u64 = 10 * 60_000;
/// An event and a run this close together are about the same exit.
const SAME_EXIT_MS: u64 = 2000;

async fn in_time<T: Send>(
    request: &Request,
    work: impl Future<Output = Result<T>> + Send,
) -> Result<T> {
    let late = || Err(Error::new(Code::Unavailable, "the node did not respond in time"));
    timeout(&*request.cx.context.rt, ASK_TIMEOUT, work).await.unwrap_or_else(late)
}

/// The ends of the members' runs in the period. `failed` has the ids of those that are known to have failed.
pub(super) async fn read(
    request: &Request,
    members: &[Known],
    failed: &BTreeSet<&str>,
    missing: &mut Vec<String>,
) -> Vec<Item> {
    let mut chosen: Vec<usize> = (0..members.len()).rev().collect();
    chosen.sort_by_key(|at| !failed.contains(members[*at].id.as_str()));
    if chosen.len() > INSTANCES_MAX {
        missing.push(format!(
            "Nodes were asked about only {INSTANCES_MAX} of {} instances: those that failed, and \
             the newest. Ask for one instance, or a shorter period.",
            chosen.len()
        ));
        chosen.truncate(INSTANCES_MAX);
    }
    let mut by_node = BTreeMap::<&NodeId, Vec<usize>>::new();
    chosen.into_iter().for_each(|at| by_node.entry(&members[at].node).or_default().push(at));
    let mut asks = Vec::new();
    for (node, on_it) in by_node {
        let question = Question::Runs(on_it.iter().map(|at| members[*at].id.key()).collect());
        asks.push(async move {
            let ask = nodes::ask_all::<Runs>(&request.cx.context, node, &question);
            (in_time(request, ask).await, on_it)
        });
    }
    let (mut items, mut absent) = (Vec::new(), BTreeMap::<String, Vec<&Known>>::new());
    for (response, on_it) in join_all(asks).await {
        match response {
            Ok(all) => items.extend(all.iter().flat_map(|runs| ends(members, &on_it, runs))),
            Err(error) => {
                absent
                    .entry(error.detail)
                    .or_default()
                    .extend(on_it.iter().map(|at| &members[*at]));
            }
        }
    }
    for (why, all) in absent {
        let names =
            |of: fn(&Known) -> &str| listed(all.iter().map(|one| of(one)).collect::<BTreeSet<_>>());
        let (who, on) = (names(|one| &one.name), names(|one| &one.node_name));
        missing.push(format!(
            "Last lines, memory and some exits of {who} on {on} are missing, because {why}."
        ));
    }
    items.retain(|item| request.period.contains(item.at_ms));
    items
}

fn ends(members: &[Known], asked: &[usize], runs: &Runs) -> Vec<Item> {
    let (id, task) = runs.id.split_once('.').unwrap_or((&runs.id, ""));
    let Some(&member) = asked.iter().find(|at| members[**at].id.as_str() == id) else {
        return Vec::new();
    };
    let item = |run: &logs::Run| {
        let end = run.end.as_ref().filter(|end| task.is_empty() || end.failed)?;
        Some(Item {
            at_ms: end.at_ms,
            kind: EXITED.to_owned(),
            level: if end.failed || end.out_of_memory { Level::Error } else { Level::Info },
            actor: Actor::Instance,
            instance: members[member].name.clone(),
            node: members[member].node_name.clone(),
            what: match task {
                "" => end.how.clone(),
                _ => format!("had a failure in its task {task}, which {}", end.how),
            },
            ended: Some(Ended {
                member,
                log: runs.id.clone(),
                run: run.number,
                started_at_ms: run.started_at_ms,
                // The limit and the samples are those of the whole instance.
                out_of_memory: end.out_of_memory && task.is_empty(),
            }),
            ..Item::default()
        })
    };
    runs.runs.iter().filter_map(item).collect()
}

/// The failed runs that nodes reported, by instance id.
pub(super) struct Reported<'a>(BTreeMap<&'a str, Vec<&'a mut Item>>);

impl<'a> Reported<'a> {
    pub fn new(members: &'a [Known], items: &'a mut [Item]) -> Self {
        let mut by_id = BTreeMap::<_, Vec<_>>::new();
        for item in items.iter_mut().filter(|item| item.level == Level::Error) {
            if let Some(member) = item.ended.as_ref().map(|ended| ended.member) {
                by_id.entry(members[member].id.as_str()).or_default().push(item);
            }
        }
        Self(by_id)
    }

    /// Whether a run says what the event's item says. If so, the run gains what only the event knows.
    pub(crate) fn absorb(&mut self, event: &Decoded, told: &Item) -> bool {
        let code = format!("({})", event.text("code"));
        let runs = self.0.get_mut(event.id.as_str()).filter(|_| event.kind == "instance.failed");
        let runs = runs.into_iter().flatten().filter(|run| {
            run.at_ms.abs_diff(told.at_ms) <= SAME_EXIT_MS
                && (told.kind == EXITED || run.what.ends_with(&code))
        });
        let Some(run) = runs.min_by_key(|run| run.at_ms.abs_diff(told.at_ms)) else { return false };
        run.memory_limit = told.memory_limit;
        run.detail.clone_from(&told.detail);
        true
    }
}

/// The last lines of a run. Long lines are cut.
pub(super) async fn last_lines(
    request: &Request,
    of: &Known,
    ended: &Ended,
) -> Result<Vec<String>> {
    let (mut source, mut query) = (Source::default(), Query::default());
    (source.id, source.run) = (ended.log.clone(), Some(ended.run));
    (query.sources, query.tail) = (vec![source], Some(LINES as u64));
    let read = async {
        let question = Question::Logs(query);
        let mut items = nodes::ask::<logs::Item>(&request.cx.context, &of.node, &question).await?;
        let (mut lines, mut is_continued) = (VecDeque::new(), [false; 2]);
        while let Some(item) = items.try_next().await? {
            let logs::Item::Line { stderr, partial, data, .. } = item else { continue };
            if std::mem::replace(&mut is_continued[usize::from(stderr)], partial) {
                continue;
            }
            let text = data.into_parts().0;
            let mut line: String = text.chars().take(LINE_CHARS_MAX).collect();
            if partial || line.len() < text.len() {
                line.push('…');
            }
            lines.push_back(line);
            if lines.len() > LINES {
                lines.pop_front();
            }
        }
        Ok(Vec::from(lines))
    };
    in_time(request, read).await
}

/// A sentence about the memory that a run used before it ended at `at_ms`.
pub(super) async fn memory(
    request: &Request,
    of: &Known,
    ended: &Ended,
    at_ms: u64,
) -> Result<String> {
    let period = (ended.started_at_ms.max(at_ms.saturating_sub(MEMORY_PERIOD_MS)), at_ms);
    let (cx, subject) = (&request.cx.context, usage::Subject::Instance(of.id.as_str()));
    let read = usage::series(cx, &request.view, subject, Some(&of.tenant), period);
    let history = in_time(request, read).await?;
    if let Some(missing) = history.missing.iter().find(|one| one.node == of.node_name) {
        return Err(Error::new(Code::Unavailable, missing.reason.clone()));
    }
    Ok(describe_memory(&history.total, at_ms))
}

fn describe_memory(points: &[UsagePoint], at_ms: u64) -> String {
    let samples = points.iter().filter_map(|point| {
        let bytes = point.memory_bytes?;
        Some((point.at_ms, bytes, point.memory_peak_bytes.unwrap_or(bytes)))
    });
    let (first, peak) = (samples.clone().next(), samples.map(|sample| sample.2).max());
    match first.zip(peak) {
        None => "No sample of its memory was taken during this run.".to_owned(),
        Some(((since_ms, bytes, _), peak)) if peak > bytes + bytes / 10 => format!(
            "Its memory rose from {} to {} in the {} before.",
            rounded(bytes),
            rounded(peak),
            duration(at_ms.saturating_sub(since_ms))
        ),
        Some((_, peak)) => format!("The highest sample of its memory was {}.", rounded(peak)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_described_only_as_far_as_it_was_sampled() {
        let point = |at_ms, mib: u64| UsagePoint {
            at_ms,
            memory_bytes: Some(mib << 20),
            ..UsagePoint::default()
        };
        let rising = [point(0, 12), point(10_000, 40), point(20_000, 61)];
        assert_eq!(
            describe_memory(&rising, 25_000),
            "Its memory rose from 12 MiB to 61 MiB in the 25s before."
        );
        assert_eq!(
            describe_memory(&rising[..1], 0),
            "The highest sample of its memory was 12 MiB."
        );
        assert!(describe_memory(&[UsagePoint::default()], 0).starts_with("No sample"));
    }
}
