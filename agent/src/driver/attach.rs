//! Gives the standard streams of a task to the client of `palisade run`.
//!
//! The task's start waits for the client, so no output comes before it. Nothing is resumed: once the client has left, the
//! output goes only to the log.
//!
//! # Invariants
//! - `RUN-1` An [`Attachment`]'s output ends without an error only if it had every byte that the task wrote.
//! - `RUN-2` A task whose client leaves before the end of the input is killed, so that it cannot take a part for the whole.
#![allow(clippy::disallowed_methods, reason = "only real drivers use this, and none is simulated")]

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use futures::{channel::oneshot, future::BoxFuture, stream::BoxStream};
use palisade_node_config::instance::{Attach, Role};
use palisade_proto::agent::InstanceSpec;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    Cause, Instance, Problem, Process,
    access::{Data, Resize},
    settings,
};
use crate::system::lock;

/// The code of a task whose start waits for its client.
pub(super) const CLIENT_AWAITED: &str = "CLIENT_AWAITED";
/// How long a start waits for its client.
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// How often a waiting start reports that it waits, and a waiting client checks that the task has not started.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The standard streams of a task that has started. Dropping it leaves the task running, unless its input has not ended.
pub struct Attachment {
    /// Its standard input, if the client provides that.
    pub input: Option<Input>,
    /// Its output. The task waits while this is not read.
    pub output: BoxStream<'static, Result<Data, Problem>>,
    /// Sets the size of its terminal, if it has one.
    pub(crate) resize: Option<Resize>,
}

/// A task's standard input.
pub struct Input {
    pub(super) writer: Pin<Box<dyn AsyncWrite + Send>>,
    /// For a driver that cannot tell the end of the input from the client's leaving by the stream alone.
    pub(super) ended: Option<oneshot::Sender<()>>,
}

impl Input {
    /// Passes bytes to the task, and waits while it does not read.
    ///
    /// # Errors
    /// The task takes no more input.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes).await?;
        self.writer.flush().await
    }

    /// Ends the input.
    ///
    /// # Errors
    /// The task takes no more input.
    pub async fn end(mut self) -> io::Result<()> {
        if let Some(ended) = self.ended.take() {
            // It fails only after the task has ended.
            let _ = ended.send(());
        }
        self.writer.shutdown().await
    }
}

/// The error that ends an [`Attachment`]'s output early.
pub(super) fn incomplete(why: impl Into<String>) -> Problem {
    Problem::new("UNAVAILABLE", why)
}

/// A client that a start has claimed. If this is dropped, the client waits for the next start.
pub(super) struct Client {
    pub(super) streams: Attach,
    pub(super) has_terminal: bool,
    handover: oneshot::Sender<Attachment>,
}

impl Client {
    pub(super) fn has_input(&self) -> bool {
        self.streams == Attach::All
    }

    /// If the client has left meanwhile, the attachment is dropped.
    pub(super) fn give(self, attachment: Attachment) {
        drop(self.handover.send(attachment));
    }
}

#[derive(Debug, Default)]
struct Waiting {
    /// By instance. A start claims a client by sending it the channel of its attachment.
    clients: BTreeMap<String, oneshot::Sender<oneshot::Receiver<Attachment>>>,
    /// When each start began to wait.
    starts: BTreeMap<String, Instant>,
}

/// Where a driver's starts meet their clients.
#[derive(Debug)]
pub(super) struct Clients {
    waiting: Mutex<Waiting>,
    arrived: Notify,
    limit: Duration,
}

impl Default for Clients {
    fn default() -> Self {
        Self { waiting: Mutex::default(), arrived: Notify::new(), limit: WAIT_LIMIT }
    }
}

impl Clients {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        let mut waiting = lock(&self.waiting);
        waiting.clients.retain(|_, client| !client.is_canceled());
        // These were cancelled.
        waiting.starts.retain(|_, since| since.elapsed() < 10 * WAIT_LIMIT);
        waiting
    }

    /// The client's side: waits until the instance has started.
    pub(super) async fn wait(
        &self,
        id: &str,
        inspect: impl Fn() -> BoxFuture<'static, Result<Option<Instance>, Problem>>,
    ) -> Result<Attachment, Problem> {
        loop {
            let (sender, mut claimed) = oneshot::channel();
            self.lock().clients.insert(id.to_owned(), sender);
            self.arrived.notify_waiters();
            let handover = loop {
                // A start claims its client first, so a task that ran before this check did so without this client.
                let has_run = inspect().await?.is_some_and(|instance| has_run(&instance));
                let patience = if has_run { Duration::ZERO } else { CHECK_EVERY };
                match timeout(patience, &mut claimed).await {
                    Ok(Ok(handover)) => break handover,
                    Ok(Err(_)) => {
                        return Err(Problem::new("CONFLICT", "another client has attached"));
                    }
                    Err(_) if has_run => {
                        let why = "the task started before this client had attached";
                        return Err(Problem::new("INVALID_STATE", why));
                    }
                    Err(_) => {}
                }
            };
            if let Ok(attachment) = handover.await {
                return Ok(attachment);
            }
        }
    }

    /// The start's side. `None`: the task starts without a client. [`CLIENT_AWAITED`]: call this again.
    pub(super) async fn claim(&self, spec: &InstanceSpec) -> Result<Option<Client>, Problem> {
        let settings = settings::of(spec);
        let Some(streams) = settings.attach.filter(|_| settings.role == Role::Main) else {
            return Ok(None);
        };
        let since = *self.lock().starts.entry(spec.id.clone()).or_insert_with(Instant::now);
        let found = timeout(CHECK_EVERY.min(self.limit), self.next_client(&spec.id)).await;
        if found.is_err() && since.elapsed() < self.limit {
            return Err(Problem::new(CLIENT_AWAITED, "waiting for its client to attach"));
        }
        self.lock().starts.remove(&spec.id);
        match found {
            Ok(handover) => {
                Ok(Some(Client { streams, has_terminal: settings.attaches_terminal, handover }))
            }
            Err(_) if streams == Attach::Output => Ok(None),
            Err(_) => {
                let seconds = self.limit.as_secs();
                let why = format!("no client attached within {seconds} s to send its input");
                Err(Problem::new("CLIENT_MISSING", why))
            }
        }
    }

    async fn next_client(&self, id: &str) -> oneshot::Sender<Attachment> {
        loop {
            let arrived = self.arrived.notified();
            let (handover, receiver) = oneshot::channel();
            let client = self.lock().clients.remove(id);
            if client.is_some_and(|client| client.send(receiver).is_ok()) {
                return handover;
            }
            arrived.await;
        }
    }
}

fn has_run(instance: &Instance) -> bool {
    match &instance.process {
        Process::Prepared => false,
        Process::Running { .. } => true,
        Process::Ended(end) => !matches!(end.cause, Cause::NotStarted(_)),
    }
}

#[cfg(test)]
mod tests {
    use palisade_node_config::instance::LABEL;

    use super::*;

    fn spec(settings: &str) -> InstanceSpec {
        let mut spec = InstanceSpec { driver: "process.v4".into(), ..InstanceSpec::default() };
        spec.labels.insert(LABEL.into(), settings.into());
        spec
    }

    #[tokio::test]
    async fn a_start_does_not_wait_for_ever() {
        let clients = Clients { limit: Duration::ZERO, ..Clients::default() };
        assert!(clients.claim(&spec(r#"{"attach": "output"}"#)).await.unwrap().is_none());
        let refused = clients.claim(&spec(r#"{"attach": "all"}"#)).await.err().unwrap();
        assert_eq!(refused.code, "CLIENT_MISSING");
        let holder = spec(r#"{"attach": "all", "role": "network"}"#);
        assert!(clients.claim(&holder).await.unwrap().is_none());
    }
}
