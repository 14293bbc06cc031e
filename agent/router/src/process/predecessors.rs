//! `ROUTER-2` The earlier routers that are still finishing their connections. They get each change of the backends, and
//! say what they have drained.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    pin::pin,
    sync::Arc,
};

use futures::future::select;
use palisade_node_config::ingress::{Report, Update};
use tokio::{
    net::UnixStream,
    sync::{mpsc, watch},
};

use crate::control::{Dir, Event, Request, line, split};

type Drained = BTreeMap<String, BTreeSet<String>>;

#[derive(Default)]
pub(super) struct Predecessors {
    /// By the name of each one's socket.
    pub(super) drained: watch::Sender<BTreeMap<String, Drained>>,
    queues: Vec<mpsc::UnboundedSender<Arc<[u8]>>>,
}

impl Predecessors {
    /// Connects to all other routers, and removes the sockets of those that were killed.
    pub(super) async fn find(dir: &Dir) -> io::Result<Self> {
        let mut all = Self::default();
        for name in dir.sockets()? {
            let Some(stream) = dir.connect(&name).await? else {
                if let Err(error) = fs::remove_file(dir.path().join(&name)) {
                    tracing::debug!(name, %error, "cannot remove a socket");
                }
                continue;
            };
            let (queue, lines) = mpsc::unbounded_channel();
            all.queues.push(queue);
            all.drained.send_modify(|all| _ = all.insert(name.clone(), Drained::new()));
            tokio::spawn(follow(name, stream, lines, all.drained.clone()));
        }
        Ok(all)
    }

    /// Passes changes on. Routers that accept no connections need no certificates.
    pub(super) fn change_table(&mut self, updates: &[Update]) {
        self.queues.retain(|queue| !queue.is_closed());
        if self.queues.is_empty() {
            return;
        }
        let backends = |update: &Update| {
            let mut copy = Update::default();
            copy.backends.clone_from(&update.backends);
            copy
        };
        match line(&Request::Table(updates.iter().map(backends).collect())).map(Arc::<[u8]>::from) {
            Ok(line) => self.queues.retain(|queue| queue.send(line.clone()).is_ok()),
            Err(error) => tracing::error!(%error, "cannot encode a change of the routes"),
        }
    }

    /// Removes from a report what another router has not drained.
    pub(super) fn restrict(&self, report: &mut Report) {
        for theirs in self.drained.borrow().values() {
            report.drained.retain(|backend, instances| {
                instances.retain(|id| theirs.get(backend).is_some_and(|ids| ids.contains(id)));
                !instances.is_empty()
            });
        }
    }
}

/// Runs until that router has exited.
async fn follow(
    name: String,
    stream: UnixStream,
    mut lines: mpsc::UnboundedReceiver<Arc<[u8]>>,
    drained: watch::Sender<BTreeMap<String, Drained>>,
) {
    let (mut reader, mut writer) = split(stream);
    let send = async {
        writer.send(&Request::Hello).await?;
        while let Some(line) = lines.recv().await {
            writer.send_line(&line).await?;
        }
        io::Result::Ok(())
    };
    let receive = async {
        while let Ok(event) = reader.receive().await {
            if let Event::Status(status) = event {
                drained.send_modify(|all| _ = all.insert(name.clone(), status.ingress.drained));
            }
        }
    };
    select(pin!(send), pin!(receive)).await;
    tracing::info!(socket = name, "an earlier router has ended");
    drained.send_modify(|all| _ = all.remove(&name));
}
