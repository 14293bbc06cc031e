//! The logs of `compose logs` and of an attached `up`: each container's own, with a line for each exit.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    channel::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded},
        oneshot,
    },
    future::{Either, LocalBoxFuture, pending, select, try_join},
};
use jiff::Timestamp;
use palisade_client::{Client, edge};

use super::{
    lines::{Layout, Lines, Style},
    reader::{Reader, Window},
};
use crate::{
    Session,
    commands::app::{
        overview::{Container, LastExit, Overview, POLL, Role, Selection, State},
        target::Target,
    },
    output::{self, Exit, Failure, Outcome},
};

const RETRY: Duration = Duration::from_secs(1);

/// What an attached `up` prints.
#[derive(Default)]
pub(in crate::commands::app) struct Attached {
    /// Empty means all.
    pub services: Vec<String>,
    /// Leaves out what the containers that exist already did before this time.
    pub since: Option<Timestamp>,
    pub timestamps: bool,
    pub no_prefix: bool,
    pub no_color: bool,
}

/// Follows an app, which need not exist yet. When `until` resolves, it prints what is left and returns.
pub(in crate::commands::app) async fn attach(
    session: &Session,
    target: &Target,
    how: &Attached,
    until: LocalBoxFuture<'_, ()>,
) -> Outcome {
    let client = session.client()?;
    let selection = Selection::new(target.clone(), &how.services);
    let Attached { since, timestamps, no_prefix, no_color, .. } = *how;
    let style = Style { timestamps, no_prefix, no_color, keeps_stderr: true };
    let mut logs = AppLogs::new(&client, &selection, Window { since, ..Window::default() }, style);
    logs.is_attached = true;
    let first = Overview::read(&client, target).await?;

    // `until` does work of its own, which must not wait for the requests here.
    let (is_waiting, has_waited) = oneshot::channel::<()>();
    let waiting = async {
        until.await;
        drop(is_waiting);
        Outcome::Ok(())
    };
    try_join(waiting, logs.follow(first, has_waited.map(drop).boxed_local())).await.map(drop)
}

/// The logs of some of an app's containers.
pub(in crate::commands::app) struct AppLogs<'a> {
    client: &'a Client,
    selection: &'a Selection,
    window: Window,
    layout: Layout,
    /// The caller decides when following ends.
    is_attached: bool,
}

/// The handle of a [`Follower`], which prints what is left once this is dropped.
struct Followed {
    last: Container,
    changes: UnboundedSender<Container>,
}

impl<'a> AppLogs<'a> {
    pub fn new(client: &'a Client, selection: &'a Selection, window: Window, style: Style) -> Self {
        Self { client, selection, window, layout: Layout::new(style), is_attached: false }
    }

    /// Prints one log after the other. One that fails hides no other.
    pub async fn print(&self, overview: &Overview) -> Outcome {
        let mut outcome = Ok(());
        for container in self.containers(overview) {
            if container.state != State::Created {
                let mut reader = self.reader(overview, container, self.window);
                let read = match reader.catch_up().await {
                    // A step stays listed for longer than its log is kept.
                    Err(failure) if failure.exit == Exit::NotFound => {
                        output::say(format!("--- {}: {}", container.name, failure.detail));
                        Ok(())
                    }
                    read => read,
                };
                outcome = outcome.and(read).and(reader.lines.finish());
            }
        }
        outcome
    }

    /// Follows the containers that the app has or gets, until they have all ended or `stop` resolves.
    pub async fn follow(&self, first: Overview, stop: LocalBoxFuture<'_, ()>) -> Outcome {
        let (sender, followers) = unbounded::<LocalBoxFuture<'_, Outcome>>();
        let printing = followers.map(Ok::<_, Failure>).try_for_each_concurrent(None, |task| task);
        try_join(self.watch(first, stop, sender).boxed_local(), printing).await.map(drop)
    }

    /// Starts a follower for each container, and reports its changes to it.
    async fn watch<'s>(
        &'s self,
        mut overview: Overview,
        mut stop: LocalBoxFuture<'_, ()>,
        followers: UnboundedSender<LocalBoxFuture<'s, Outcome>>,
    ) -> Outcome {
        let mut followed: BTreeMap<String, Followed> = BTreeMap::new();
        let (mut is_first, mut is_last) = (true, false);
        loop {
            let mut before = std::mem::take(&mut followed);
            for container in self.containers(&overview) {
                let mut handle = before.remove(&container.id()).unwrap_or_else(|| {
                    let (changes, receiver) = unbounded();
                    let follower = self.follower(&overview, container, is_first);
                    // The receiver is gone only after a failure, which ends this loop too.
                    let _ = followers.unbounded_send(follower.run(receiver).boxed_local());
                    Followed { last: container.clone(), changes }
                });
                handle.report(container);
                followed.insert(container.id(), handle);
            }
            drop(before);

            if is_last || (!self.is_attached && overview.is_over(self.selection)) {
                return Ok(());
            }
            is_first = false;
            is_last = edge::within(POLL, &mut stop).await.is_some();
            overview.refresh(self.client, &self.selection.target).await?;
        }
    }

    /// The selected containers, whose names then fit into the layout.
    fn containers<'s>(&self, overview: &'s Overview) -> Vec<&'s Container> {
        let containers = self.selection.among(overview);
        for container in &containers {
            self.layout.add(&self.selection.short_name(container));
        }
        containers
    }

    fn reader(&self, overview: &Overview, container: &Container, window: Window) -> Reader<'_> {
        let lines = Lines::new(&self.layout, self.selection.short_name(container));
        Reader::new(self.client, overview.whose.clone(), container.clone(), lines, window)
    }

    /// `existed`: the container was there when the command began.
    fn follower(&self, overview: &Overview, container: &Container, existed: bool) -> Follower<'_> {
        let mut window = self.window;
        if !existed || container.state == State::Created {
            window.tail = None;
        }
        if !existed && self.is_attached {
            // All its output is new, even if its node's clock is behind.
            window.since = None;
        }

        let is_past = |exit: &LastExit| existed && (!self.is_attached || exit.at < window.since);
        let known_exit = container.last_exit.filter(is_past);
        Follower { reader: self.reader(overview, container, window), known_exit, has_warned: false }
    }
}

impl Followed {
    fn report(&mut self, now: &Container) {
        let last = &self.last;
        if (last.state, last.last_exit, &last.role) != (now.state, now.last_exit, &now.role) {
            self.last = now.clone();
            // A follower ends early only with a failure, which ends the command.
            let _ = self.changes.unbounded_send(now.clone());
        }
    }
}

/// Follows one container through its restarts.
struct Follower<'a> {
    reader: Reader<'a>,
    /// The last exit that was printed, or was before the command began.
    known_exit: Option<LastExit>,
    has_warned: bool,
}

impl Follower<'_> {
    async fn run(mut self, mut changes: UnboundedReceiver<Container>) -> Outcome {
        loop {
            let Container { state, last_exit, .. } = self.reader.container;
            let new_exit = last_exit.filter(|exit| Some(*exit) != self.known_exit);
            if new_exit.is_some() || state == State::Exited {
                self.drain().await?;
            }
            if let Some(exit) = new_exit {
                self.print_exit(exit)?;
            }

            let is_idle = matches!(state, State::Created | State::Exited);
            let change = if is_idle {
                changes.next().await
            } else {
                self.stream_until(&mut changes).await?
            };
            match change {
                Some(container) => self.reader.container = container,
                None if is_idle => return Ok(()),
                None => return self.drain().await,
            }
        }
    }

    /// Prints new output until the container's next change, and returns that.
    async fn stream_until(
        &mut self,
        changes: &mut UnboundedReceiver<Container>,
    ) -> Outcome<Option<Container>> {
        let streaming = pin!(async {
            while let Err(failure) = self.reader.follow().await {
                self.tolerate(failure)?;
                edge::sleep(RETRY).await;
            }
            pending::<Outcome<Option<Container>>>().await
        });
        match select(changes.next(), streaming).await {
            Either::Left((change, _)) => Ok(change),
            Either::Right((failed, _)) => failed,
        }
    }

    /// Prints the rest of the log. A stream is up to a second late, and cannot tell when it has everything.
    async fn drain(&mut self) -> Outcome {
        let read = self.reader.catch_up().await;
        read.or_else(|failure| self.tolerate(failure))?;
        self.reader.lines.finish()
    }

    /// A node or a replica that is away must not end the other logs.
    fn tolerate(&mut self, failure: Failure) -> Outcome {
        if !matches!(failure.exit, Exit::Unavailable | Exit::TimedOut | Exit::NotFound) {
            return Err(failure);
        }
        if !std::mem::replace(&mut self.has_warned, true) {
            output::say(format!("--- {}: {}", self.reader.lines.name, failure.detail));
        }
        Ok(())
    }

    fn print_exit(&mut self, exit: LastExit) -> Outcome {
        self.known_exit = Some(exit);
        let container = &self.reader.container;
        if container.role == Role::Sidecar {
            return Ok(());
        }
        let note = if container.state.is_up() { " (restarting)" } else { "" };
        self.reader.lines.announce(&format!("exited with code {}{note}", exit.code()))
    }
}
