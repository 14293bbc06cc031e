//! Asks the nodes for their lines, and merges the responses by time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque},
    time::Duration,
};

use futures::{
    SinkExt, StreamExt,
    channel::mpsc,
    future::{join_all, ready},
    stream::{self, BoxStream},
};
use palisade_contract::{Code, Context, Error, InstanceId, NodeId, Result, time::rfc3339};
use palisade_history_wire::{
    Question,
    logs::{Batch, Cursor, Item, Query, Runs, Source, Span},
};
use palisade_workloads::known::Known;
use serde::Serialize;

use super::{Entry, Kind, Lines, Origin, SearchLogs, select};
use crate::nodes;

/// How often a followed search asks again.
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
const CHUNK_BYTES: usize = 32 * 1024;

type Key = (InstanceId, NodeId);

fn key(one: &Known) -> Key {
    (one.id.clone(), one.node.clone())
}

/// How far one instance's log has been sent.
#[derive(Default)]
struct Progress {
    cursor: Option<Cursor>,
    /// The time of the last line that was sent after `cursor`.
    sent_ms: Option<u64>,
    /// A response broke off after this time, so the next one repeats the lines up to it.
    repeats_until_ms: Option<u64>,
    is_complete: bool,
}

/// One node's response.
struct Part {
    instances: Vec<Known>,
    /// Each instance's number in [`Lines`].
    numbers: Vec<usize>,
    items: BoxStream<'static, Result<Item>>,
    /// What comes next: the rest of a batch, or else one item.
    spans: VecDeque<Span>,
    head: Option<Item>,
}

pub(super) struct Reader {
    cx: Context,
    input: SearchLogs,
    query: Query,
    sender: mpsc::Sender<Result<Vec<u8>>>,
    buffer: Vec<u8>,
    /// The lines that come after `buffer`.
    batch: Batch,
    /// The instances that have been announced, each with its number in [`Lines`].
    announced: BTreeMap<Key, usize>,
    progress: BTreeMap<Key, Progress>,
    /// The nodes that have been reported as missing, and have not responded since.
    missing: BTreeSet<NodeId>,
    /// The removed instances whose logs are gone, until that is reported.
    expired: Vec<String>,
}

impl Reader {
    pub(super) fn new(
        cx: Context,
        input: SearchLogs,
        query: Query,
        sender: mpsc::Sender<Result<Vec<u8>>>,
    ) -> Self {
        let (buffer, batch, announced, progress, missing, expired) = Default::default();
        Self { cx, input, query, sender, buffer, batch, announced, progress, missing, expired }
    }

    pub(super) async fn run(mut self, found: Vec<Known>) {
        if let Err(error) = self.read_all(found).await {
            // It fails only if the caller has gone.
            let _ = self.sender.send(Err(error)).await;
        }
    }

    async fn read_all(&mut self, mut found: Vec<Known>) -> Result<()> {
        let is_left_out = |one: &&Known| self.input.present && one.removed_at_ms.is_some();
        for one in found.iter().filter(is_left_out) {
            self.progress.insert(key(one), Progress { is_complete: true, ..Progress::default() });
        }
        loop {
            let is_last = !self.input.follow
                || self.query.until_ms.is_some_and(|until| until < self.cx.rt.wall_ms())
                || (self.is_one_id() && found.iter().all(|one| one.removed_at_ms.is_some()));
            self.query.is_followed = !is_last;
            found.retain(|one| self.progress.get(&key(one)).is_none_or(|it| !it.is_complete));
            let wanted = match self.input.previous {
                true => self.previous(&found).await?,
                false => found.into_iter().map(|one| (one, None)).collect(),
            };
            self.round(wanted).await?;
            if is_last {
                self.add(Kind::Done, self.cx.rt.wall_ms(), None, String::new())?;
                return self.flush().await;
            }
            self.flush().await?;
            self.cx.rt.sleep(FOLLOW_EVERY).await;
            self.query.tail = None;
            found = select::instances(&self.cx.store.view(), &self.input, &self.query)?;
        }
    }

    fn is_one_id(&self) -> bool {
        self.input.instance.as_deref().and_then(InstanceId::parse).is_some()
    }

    fn id_on_node(&self, one: &Known) -> String {
        self.input.task.as_ref().map_or(one.id.clone(), |task| one.id.with_task(task)).to_string()
    }

    /// The numbers of each instance's runs. Those of a node that does not respond are left out.
    async fn runs(&mut self, instances: Vec<&Known>) -> BTreeMap<Key, Vec<u32>> {
        let mut by_node: BTreeMap<NodeId, BTreeMap<String, Key>> = BTreeMap::new();
        for one in instances {
            by_node.entry(one.node.clone()).or_default().insert(self.id_on_node(one), key(one));
        }
        let mut asked = Vec::new();
        for (node, keys) in by_node {
            let (cx, question) = (self.cx.clone(), Question::Runs(keys.keys().cloned().collect()));
            asked.push(async move {
                let all = nodes::ask_all::<Runs>(&cx, &node, &question).await.ok()?;
                let numbers = |id: &String| -> Vec<u32> {
                    let own = all.iter().filter(|runs| runs.id == *id);
                    own.flat_map(|own| &own.runs).map(|run| run.number).collect()
                };
                Some(Vec::from_iter(keys.into_iter().map(|(id, key)| (key, numbers(&id)))))
            });
        }
        join_all(asked).await.into_iter().flatten().flatten().collect()
    }

    /// A node that does not respond here is asked for its log all the same, and is reported as missing then.
    async fn previous(&mut self, found: &[Known]) -> Result<Vec<(Known, Option<u32>)>> {
        let removed = select::predecessors(&self.cx.store.view(), found)?;
        let present = found.iter().filter(|one| one.removed_at_ms.is_none()).collect();
        let mut runs = self.runs(present).await;
        let has_restarted = |one: &Known| runs.get(&key(one)).is_none_or(|all| all.len() > 1);
        let chosen = select::previous(found, &removed, has_restarted);
        let replaced = chosen.iter().filter(|(_, back)| *back == 0).map(|(one, _)| *one).collect();
        runs.extend(self.runs(replaced).await);
        if chosen.is_empty() {
            let text = "there is no previous run: nothing has been restarted or replaced";
            self.add(Kind::Gap, self.cx.rt.wall_ms(), None, text.to_owned())?;
        }
        // No run has the number 0.
        let number =
            |one, back| runs.get(&key(one)).and_then(|all| all.iter().rev().nth(back).copied());
        Ok(chosen
            .into_iter()
            .map(|(one, back)| (one.clone(), Some(number(one, back).unwrap_or(0))))
            .collect())
    }

    /// Sends what the nodes have now.
    async fn round(&mut self, wanted: Vec<(Known, Option<u32>)>) -> Result<()> {
        // A tail is short, and is cut line by line.
        self.query.is_batched = self.input.batches && self.query.tail.is_none();
        let mut by_node: BTreeMap<NodeId, (Vec<Known>, Vec<usize>, Query)> = BTreeMap::new();
        for (one, run) in wanted {
            let number = self.announce(&one)?;
            let mut source = Source::default();
            (source.id, source.run) = (self.id_on_node(&one), run);
            let progress = self.progress.entry(key(&one)).or_default();
            (source.after, progress.repeats_until_ms) = (progress.cursor, progress.sent_ms);
            let (instances, numbers, query) = by_node
                .entry(one.node.clone())
                .or_insert_with(|| (vec![], vec![], self.query.clone()));
            numbers.push(number);
            query.sources.push(source);
            instances.push(one);
        }
        self.flush().await?;
        let asked = by_node.into_iter().map(|(node, (instances, numbers, query))| {
            let cx = self.cx.clone();
            async move {
                let items = nodes::ask(&cx, &node, &Question::Logs(query)).await;
                let items = items.unwrap_or_else(|error| stream::once(ready(Err(error))).boxed());
                Part { instances, numbers, items, spans: VecDeque::new(), head: None }
            }
        });
        let asked: Vec<_> = asked.collect();
        let (mut parts, mut order, mut total) = (join_all(asked).await, BinaryHeap::new(), 0);
        for (index, part) in parts.iter_mut().enumerate() {
            order.extend(self.advance(part, &mut total).await?.map(|time| Reverse((time, index))));
        }
        self.report_expired()?;
        let mut surplus = self.query.tail.map_or(0, |tail| total.saturating_sub(tail));
        while let Some(Reverse((_, index))) = order.pop() {
            let part = &mut parts[index];
            match part.head.take() {
                Some(Item::Line { .. }) if surplus > 0 => surplus -= 1,
                Some(item) if surplus == 0 => self.add_item(&part.instances, item)?,
                Some(_) => {}
                None => self.add_span(part),
            }
            if self.buffer.len() >= CHUNK_BYTES || self.batch.is_full() {
                self.flush().await?;
            }
            order.extend(self.advance(part, &mut total).await?.map(|time| Reverse((time, index))));
        }
        Ok(())
    }

    /// Announces an instance once, and returns its number.
    fn announce(&mut self, one: &Known) -> Result<usize> {
        let next = self.announced.len();
        let number = *self.announced.entry(key(one)).or_insert(next);
        // A predecessor that `present` leaves out has progress already. Only batches need it to be announced.
        if number == next && (self.input.batches || !self.progress.contains_key(&key(one))) {
            self.add(Kind::Instance, one.created_at_ms, Some(one), String::new())?;
        }
        Ok(number)
    }

    /// Reads up to the next item or span that has a time, and returns that time.
    async fn advance(&mut self, part: &mut Part, total: &mut u64) -> Result<Option<u64>> {
        while part.spans.is_empty()
            && let Some(mut item) = part.items.next().await
        {
            let time = match &mut item {
                Ok(Item::Lines(spans)) => {
                    part.spans = std::mem::take(spans).into();
                    continue;
                }
                Ok(Item::Line { at_ms, .. } | Item::Gap { at_ms, .. }) => *at_ms,
                Ok(Item::Marker { run, .. }) => {
                    run.end.as_ref().map_or(run.started_at_ms, |end| end.at_ms)
                }
                Ok(Item::Count(count)) => {
                    *total += *count;
                    continue;
                }
                Ok(Item::Unknown { source }) => {
                    self.unknown(part.instances.get(*source))?;
                    continue;
                }
                Ok(Item::End(cursors)) => {
                    for (one, cursor) in part.instances.iter().zip(cursors) {
                        let (cursor, is_complete) = (Some(*cursor), one.removed_at_ms.is_some());
                        let progress = Progress { cursor, is_complete, ..Progress::default() };
                        self.progress.insert(key(one), progress);
                        self.missing.remove(&one.node);
                    }
                    continue;
                }
                Err(error) => return self.report_missing(&part.instances, error).map(|()| None),
            };
            part.head = item.ok();
            return Ok(Some(time));
        }
        Ok(part.spans.front().map(|(_, at_ms, ..)| *at_ms))
    }

    fn report_expired(&mut self) -> Result<()> {
        let names = std::mem::take(&mut self.expired);
        let which = match names.as_slice() {
            [] => return Ok(()),
            [name] => format!("the removed instance {name}"),
            _ => format!("{} removed instances", names.len()),
        };
        let text = format!(
            "no log is kept of {which}: it was deleted for its age or for lack of space, or never began"
        );
        self.add(Kind::Gap, self.cx.rt.wall_ms(), None, text)
    }

    /// Logs that were not asked for by name share one note.
    fn unknown(&mut self, one: Option<&Known>) -> Result<()> {
        let is_named = self.is_one_id() || self.input.previous || self.input.task.is_some();
        let is_first =
            |one: &&Known| self.progress.get(&key(one)).is_none_or(|it| it.cursor.is_none());
        let Some(one) = one.filter(is_first) else { return Ok(()) };
        if !is_named {
            self.expired.extend(one.removed_at_ms.map(|_| one.name.clone()));
            return Ok(());
        }
        let task =
            self.input.task.as_ref().map(|task| format!("task {task} of ")).unwrap_or_default();
        let text = format!(
            "node {} has no log of {task}{}: it has not run, or its log has expired",
            one.node_name, one.name
        );
        self.add(Kind::Gap, one.created_at_ms, Some(one), text)
    }

    fn report_missing(&mut self, instances: &[Known], error: &Error) -> Result<()> {
        let Some(first) = instances.first().filter(|one| self.missing.insert(one.node.clone()))
        else {
            return Ok(());
        };
        let names: BTreeSet<&str> = instances.iter().map(|one| one.name.as_str()).collect();
        let more = if names.len() > 5 { ", …" } else { "" };
        let names = names.into_iter().take(5).collect::<Vec<_>>().join(", ");
        let last = instances.iter().map(|one| one.removed_at_ms.unwrap_or(u64::MAX)).max();
        let until = last.filter(|at_ms| *at_ms < u64::MAX).map_or("now".to_owned(), rfc3339);
        let text = format!(
            "the output of {names}{more} on node {} from {} until {until} is missing: {}",
            first.node_name,
            rfc3339(first.created_at_ms),
            error.detail
        );
        // What was on a removed node will not come back.
        let kind = if nodes::is_removed(error) { Kind::Gap } else { Kind::Missing };
        self.add(kind, first.created_at_ms, None, text)
    }

    fn add_item(&mut self, instances: &[Known], item: Item) -> Result<()> {
        let (source, kind, at_ms, (text, base64), partial) = match item {
            Item::Line { source, at_ms, stderr, partial, data } => {
                let kind = if stderr { Kind::Stderr } else { Kind::Stdout };
                (source, kind, at_ms, data.into_parts(), partial)
            }
            Item::Marker { source, run } => match run.end {
                Some(end) => (source, Kind::Ended, end.at_ms, (end.how, None), false),
                None if run.number > 1 => {
                    let text = format!("started again (run {})", run.number);
                    (source, Kind::Started, run.started_at_ms, (text, None), false)
                }
                None => (source, Kind::Started, run.started_at_ms, ("started".into(), None), false),
            },
            Item::Gap { source, at_ms } => {
                let text = "output before this was deleted, for its age or for lack of space";
                (source, Kind::Gap, at_ms, (text.to_owned(), None), false)
            }
            _ => return Ok(()),
        };
        let Some(one) = instances.get(source) else { return Ok(()) };
        if !self.note_sent(one, at_ms) {
            return Ok(());
        }
        self.write(&Entry {
            kind,
            time: rfc3339(at_ms),
            of: Some(origin(one, at_ms)),
            text,
            base64,
            partial,
        })
    }

    fn add_span(&mut self, part: &mut Part) {
        if let Some((source, at_ms, stderr, text)) = part.spans.pop_front()
            && let Some((one, number)) = part.instances.get(source).zip(part.numbers.get(source))
            && self.note_sent(one, at_ms)
        {
            self.batch.add((*number, at_ms, stderr, text));
        }
    }

    /// Records the progress of a followed log. Returns `false` for output that has been sent already.
    fn note_sent(&mut self, one: &Known, at_ms: u64) -> bool {
        if self.input.follow {
            let progress = self.progress.entry(key(one)).or_default();
            if progress.repeats_until_ms.is_some_and(|until| at_ms <= until) {
                return false;
            }
            (progress.sent_ms, progress.repeats_until_ms) = (Some(at_ms), None);
        }
        true
    }

    fn add(&mut self, kind: Kind, at_ms: u64, of: Option<&Known>, text: String) -> Result<()> {
        let time = rfc3339(at_ms);
        // An announcement has the instance's last version, because it stands for all its lines.
        let version_at_ms = if kind == Kind::Instance { u64::MAX } else { at_ms };
        let of = of.map(|one| origin(one, version_at_ms));
        self.write(&Entry { kind, time, of, text, base64: None, partial: false })
    }

    fn write(&mut self, entry: &Entry<'_>) -> Result<()> {
        self.end_batch()?;
        self.encode(entry)
    }

    fn end_batch(&mut self) -> Result<()> {
        self.batch.take().map_or(Ok(()), |lines| self.encode(&Lines { lines }))
    }

    fn encode(&mut self, entry: &impl Serialize) -> Result<()> {
        serde_json::to_writer(&mut self.buffer, entry).map_err(Error::internal)?;
        self.buffer.push(b'\n');
        Ok(())
    }

    /// Waits while the caller does not read, and fails once it has gone.
    async fn flush(&mut self) -> Result<()> {
        self.end_batch()?;
        let is_gone = match std::mem::take(&mut self.buffer) {
            bytes if bytes.is_empty() => self.sender.is_closed(),
            bytes => self.sender.send(Ok(bytes)).await.is_err(),
        };
        if is_gone { Err(Error::new(Code::Unavailable, "the caller has gone")) } else { Ok(()) }
    }
}

fn origin(one: &Known, at_ms: u64) -> Origin<'_> {
    let version = one.version_at(at_ms);
    Origin {
        instance: &one.name,
        instance_id: one.id.as_str(),
        workload: &one.workload,
        version,
        app: &one.app,
        deploy: one.deploy_of(version),
        node: &one.node_name,
    }
}
