//! What a node remembers: the logs of its instances, also after they are gone, and how their runs ended.
//! Replicas read it through tunnels; `palisade_history_wire` describes the exchange.

pub(crate) mod archive;
mod batches;
mod budget;
pub(crate) mod lines;
mod runs;
mod search;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, io, path::Path, sync::Arc, time::Duration};

use futures::{FutureExt, future::join_all};
use palisade_history_wire::{
    Question,
    logs::{Item, Runs},
};
use palisade_tunnel::{Channel, Control, Data, Failure, Message, Tunnel};
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc};

use self::{
    archive::Archive,
    budget::{Limits, Sweeper},
    runs::Recorder,
};
use super::{Agent, Hooks};
use crate::{
    driver::{Drivers, Instance, Problem, SharedDriver, docker::compose},
    engine::{Assignment, Feature, Hook, Launch, Serving},
    features::usage::UsageHistory,
    port::{Rt, timeout},
    router::Router,
    sections::Feed,
    system::{blocking, lock},
};

const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// How long a driver may take, so that an engine that hangs does not hide the logs.
const DRIVER_LIMIT: Duration = Duration::from_secs(1);
/// Searches with a pattern that run at once. They cost CPU that belongs to the instances.
const PATTERNS_MAX: usize = 2;
const MESSAGE_BYTES: usize = 64 * 1024;

/// See the module documentation.
#[derive(Clone)]
pub struct History {
    rt: Rt,
    drivers: Drivers,
    pub(crate) archive: Archive,
    recorder: Recorder,
    patterns: Arc<Semaphore>,
    pub(crate) usage: UsageHistory,
    router: Arc<Router>,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    agent.tasks.push(Box::pin(agent.history.clone().run(agent.engine.sections())));
    Some(Arc::new(agent.history.clone()))
}

impl Feature for History {
    fn follow(&self, node: &Assignment<'_>) {
        self.recorder.follow(&node.spec.instances);
    }

    fn start(&self, launch: Launch) -> Hook<'_> {
        Box::pin(self.recorder.start(launch))
    }

    fn remove(&self, driver: &SharedDriver, last: &Instance, work: Hook<'static>) -> Hook<'static> {
        Box::pin(self.recorder.clone().remove(driver.clone(), last.clone(), work))
    }

    fn tunnel<'a>(&'a self, transfer: &str, tunnel: &'a mut Tunnel) -> Option<Serving<'a>> {
        (transfer == palisade_history_wire::TRANSFER).then(|| self.serve(tunnel).boxed())
    }
}

impl History {
    pub(crate) fn open(rt: &Rt, data_dir: &Path, drivers: Drivers, router: Arc<Router>) -> Self {
        let archive = Archive::open(data_dir);
        let recorder = Recorder::new(rt.clone(), archive.clone());
        let patterns = Arc::new(Semaphore::new(PATTERNS_MAX));
        let usage = UsageHistory::new(rt, data_dir);
        Self { rt: rt.clone(), drivers, archive, recorder, patterns, usage, router }
    }

    /// Keeps the logs of the instances that are on the node already, and all logs within their limits. It never returns.
    pub(crate) async fn run(self, sections: Feed) {
        let mut sweeper = Some(Sweeper::new(self.archive.clone()));
        let (began, began_ms) = (self.rt.now(), self.rt.wall_ms());
        let (mut listed, mut was_failing) = (BTreeSet::new(), false);
        loop {
            for (name, driver) in self.drivers.iter() {
                let owners = self.archive.list();
                let has_changed =
                    owners.iter().any(|one| one.is_live && self.recorder.is_behind(&one.id));
                if (has_changed || !listed.contains(name))
                    && let Some(Ok(all)) = timeout(&*self.rt, SWEEP_EVERY, driver.list()).await
                {
                    listed.insert(name);
                    for instance in all.into_iter().filter(|one| self.recorder.is_behind(&one.id)) {
                        self.recorder.note(driver, instance, None).await;
                    }
                }
            }
            // A clock that jumps forward must not make everything old.
            let elapsed = u64::try_from((self.rt.now() - began).as_millis()).unwrap_or(u64::MAX);
            let now_ms = self.rt.wall_ms().min(began_ms.saturating_add(elapsed));
            let limits = Limits::of(&sections.current().telemetry);
            let mut current = sweeper.take().unwrap_or_else(|| Sweeper::new(self.archive.clone()));
            let swept = blocking(move || (current.sweep(limits, now_ms), current)).await;
            let outcome = swept.and_then(|(outcome, back)| {
                sweeper = Some(back);
                outcome
            });
            if let (Err(error), false) = (&outcome, was_failing) {
                tracing::warn!(%error, "cannot keep the logs within their limits");
            }
            was_failing = outcome.is_err();
            self.rt.sleep(SWEEP_EVERY).await;
        }
    }

    /// Reads one question from a tunnel, and sends the response. Returns the tunnel's last message.
    pub(crate) async fn serve(&self, tunnel: &mut Tunnel) -> Result<Option<Control>, Failure> {
        let Some(Message::Data(data)) = tunnel.next().await? else { return Ok(None) };
        let unsupported = || Failure::new("UNSUPPORTED", "its agent is too old for this question");
        let question = serde_json::from_slice(data.payload()).map_err(|_| unsupported())?;
        let archive = self.archive.clone();
        match question {
            Question::Logs(query) => {
                let ids = query.sources.iter().map(|source| source.id.as_str());
                tunnel.sender.wait(self.refresh(ids)).await?;
                let turn = self.patterns.clone().acquire_owned();
                let turn = match query.grep {
                    Some(_) => tunnel.sender.wait(turn).await?.ok(),
                    None => None,
                };
                let now_ms = self.rt.wall_ms();
                let work = move |out: &mut Response| {
                    out.turn = turn;
                    search::run(&archive, &query, now_ms, out)
                };
                respond(tunnel, work).await
            }
            Question::Runs(ids) => {
                let ids =
                    Vec::from_iter(ids.into_iter().flat_map(|id| archive.with_companions(id)));
                tunnel.sender.wait(self.refresh(ids.iter().map(String::as_str))).await?;
                let work = move |out: &mut Response| {
                    for id in ids.into_iter().filter(|id| archive.dir(id).is_some()) {
                        let found = Runs {
                            runs: archive.record(&id)?.runs.into_iter().map(|one| one.0).collect(),
                            id,
                        };
                        out.write(&found)?;
                    }
                    Ok(())
                };
                respond(tunnel, work).await
            }
            Question::Usage(query) => {
                let usage = self.usage.clone();
                let work = move |out: &mut Response| {
                    usage.series(&query)?.iter().try_for_each(|series| out.write(series))
                };
                respond(tunnel, work).await
            }
            Question::Load(ids) => {
                let load = self.usage.load(&ids);
                respond(tunnel, move |out| out.write(&load)).await
            }
            Question::Traffic(query) => {
                let samples = tunnel.sender.wait(self.router.traffic(query)).await?;
                let samples = samples
                    .ok_or_else(|| Failure::new("UNAVAILABLE", "its router does not respond"))?;
                respond(tunnel, move |out| samples.iter().try_for_each(|one| out.write(one))).await
            }
            Question::MovedTags(tags) => {
                let moved = tunnel.sender.wait(self.moved_tags(tags)).await??;
                respond(tunnel, move |out| moved.iter().try_for_each(|one| out.write(one))).await
            }
            Question::ComposeProjects(search) => {
                let found = tunnel.sender.wait(self.survey_engine()).await??.projects(&search);
                respond(tunnel, move |out| found.iter().try_for_each(|one| out.write(one))).await
            }
            Question::ComposeLeftovers(sources) => {
                let survey = tunnel.sender.wait(self.survey_engine()).await??;
                respond(tunnel, move |out| out.write(&survey.leftovers(&sources))).await
            }
        }
    }

    /// Of these tags with their digests, those that have another digest now, with that one.
    async fn moved_tags(
        &self,
        tags: Vec<(String, String)>,
    ) -> Result<Vec<(String, String)>, Problem> {
        let mut moved = Vec::new();
        for (tag, digest) in tags {
            for driver in self.drivers.values() {
                let found = driver.moved_tag(&tag, &digest).await?;
                moved.extend(found.map(|new| (tag.clone(), new)));
            }
        }
        Ok(moved)
    }

    async fn survey_engine(&self) -> Result<compose::Survey, Problem> {
        compose::Engine::of(&self.drivers)?.survey().await
    }

    /// Records the ends of runs that no start or removal has followed yet.
    async fn refresh(&self, ids: impl Iterator<Item = &str>) {
        let ids: Vec<&str> = ids.collect();
        let of_driver = async |driver| {
            let driver: &SharedDriver = driver;
            for id in &ids {
                let is_gone =
                    lock(&self.archive.entries).get(*id).is_some_and(|one| one.live.is_none());
                if !is_gone && let Ok(Some(instance)) = driver.inspect(id).await {
                    self.recorder.note_end(driver, instance).await;
                }
            }
        };
        join_all(self.drivers.values().map(|one| timeout(&*self.rt, DRIVER_LIMIT, of_driver(one))))
            .await;
    }
}

/// Lines of JSON on their way from a blocking task to a tunnel.
pub(crate) struct Response {
    sender: mpsc::Sender<Vec<u8>>,
    buffer: Vec<u8>,
    /// The turn to search. It is given up once the reader, not the search, sets the pace.
    turn: Option<tokio::sync::OwnedSemaphorePermit>,
}

impl Response {
    /// Adds a line. It blocks while the reader is behind, and fails once the reader is gone.
    pub(crate) fn write(&mut self, item: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.buffer, item)?;
        self.buffer.push(b'\n');
        if self.buffer.len() >= MESSAGE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.sender.capacity() == 0 {
            self.turn = None;
        }
        let sent = self.sender.blocking_send(std::mem::take(&mut self.buffer));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl search::Sink for Response {
    fn send(&mut self, item: Item) -> io::Result<()> {
        self.write(&item)
    }

    fn check(&self) -> io::Result<()> {
        if self.sender.is_closed() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

/// Runs `work` on a thread that may block, and sends what it writes.
async fn respond(
    tunnel: &mut Tunnel,
    work: impl FnOnce(&mut Response) -> io::Result<()> + Send + 'static,
) -> Result<Option<Control>, Failure> {
    let (sender, mut messages) = mpsc::channel::<Vec<u8>>(2);
    let working = blocking(move || {
        let mut response = Response { sender, buffer: Vec::new(), turn: None };
        work(&mut response).and_then(|()| response.flush())
    });
    let sending = async move {
        while let Some(bytes) = tunnel.sender.wait(messages.recv()).await? {
            tunnel.sender.send(Data::new(Channel::Output, &bytes)).await?;
        }
        Ok::<(), Failure>(())
    };
    let (worked, sent) = futures::future::join(working, sending).await;
    sent?;
    let failure = |error| Failure::new("UNAVAILABLE", format!("its disk cannot be read: {error}"));
    worked.flatten().map_err(failure).map(|()| Some(Control::Eof))
}
