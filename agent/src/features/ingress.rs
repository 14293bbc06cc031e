//! The stream of an ingress node: routes and certificates come down, and the router's reports go up. It shares the
//! session's connection, and ends with the session.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{
    Stream,
    future::{BoxFuture, Either, pending, select},
    stream,
};
use palisade_backoff::doubled;
use palisade_node_config::ingress::{Report, Route, Update};
use palisade_proto::agent::{IngressReport, ingress_client::IngressClient};
use palisade_router::{control::Dir, process::protected_routes};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use tonic::transport::Channel;

use super::{Agent, Hooks};
use crate::tls::{MESSAGE_BYTES_MAX, describe};
use crate::{
    engine::{Connection, Feature},
    router::{Router, State},
    system::blocking,
};

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// A replica accepts a report of 4 MiB.
const PROTECTED_BYTES_MAX: usize = 3 << 20;

type Table = Option<mpsc::Sender<Vec<Update>>>;

struct Follower {
    router: Arc<Router>,
    /// The router's directory.
    dir: PathBuf,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let dir = Dir::path_in(&agent.config.data_dir);
    Some(Arc::new(Follower { router: agent.router.clone(), dir }))
}

impl Feature for Follower {
    fn connected<'a>(&'a self, session: &'a Connection) -> BoxFuture<'a, ()> {
        Box::pin(follow(session.channel.clone(), &self.router, &self.dir))
    }
}

/// Keeps a stream open while the node is an ingress node.
async fn follow(channel: Channel, router: &Router, dir: &Path) {
    let mut client = IngressClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let (mut pause, mut logged) = (RETRY_MIN, None);
    loop {
        is_ingress(router, true).await;
        let (table, began) = (router.state.borrow().table.clone(), Instant::now());
        // Another router, or one that has dropped its table, needs a new stream, which starts with everything.
        let outdated = async {
            let mut states = router.state.subscribe();
            let replaced =
                async { drop(states.wait_for(|now| !is_same(&now.table, &table)).await) };
            select(pin!(replaced), pin!(is_ingress(router, false))).await;
        };
        let reason =
            match select(pin!(outdated), pin!(exchange(&mut client, router, &table, dir))).await {
                Either::Left(_) => continue,
                Either::Right((Err(reason), _)) => reason,
            };
        if began.elapsed() > RETRY_MAX {
            (pause, logged) = (RETRY_MIN, None);
        }
        if logged.as_ref() != Some(&reason) {
            tracing::warn!(reason, "cannot follow the routes of the ingress; retrying");
            logged = Some(reason);
        }
        sleep(pause).await;
        pause = doubled(pause, RETRY_MAX);
    }
}

/// Returns once the node is an ingress node, or is none.
async fn is_ingress(router: &Router, wanted: bool) {
    let mut plans = router.plan.subscribe();
    drop(plans.wait_for(|plan| plan.iter().any(|plan| plan.ingress.is_some()) == wanted).await);
}

fn is_same(one: &Table, other: &Table) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.same_channel(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

async fn exchange(
    client: &mut IngressClient<Channel>,
    router: &Router,
    table: &Table,
    dir: &Path,
) -> Result<Infallible, String> {
    if table.is_none() {
        // Without a router there is nothing to follow, and only a problem to report.
        let mut states = router.state.subscribe();
        if states.wait_for(State::has_failed).await.is_err() {
            return pending().await;
        }
    }
    // The connection's task owns the stream of reports, so this ends it.
    let (_open, closed) = watch::channel(());
    let dir = dir.to_owned();
    let protected = blocking(move || protected(&dir)).await.map_err(|error| error.to_string())?;
    let call = client.follow(reports(router.state.subscribe(), closed, protected)).await;
    let mut messages = call.map_err(|status| describe(&status))?.into_inner();
    let mut together = Vec::new();
    while let Some(message) = messages.message().await.map_err(|status| describe(&status))? {
        // The error's text could quote a private key.
        let update: Update = serde_json::from_slice(&message.json)
            .map_err(|error| format!("an update is invalid at byte {}", error.column()))?;
        let has_more = update.more;
        together.push(update);
        if has_more {
            continue;
        }
        let updates = std::mem::take(&mut together);
        if let Some(table) = table {
            table.send(updates).await.map_err(|_| "the router has ended".to_owned())?;
        }
    }
    Err("the replica ended the stream".to_owned())
}

/// `ING-8`: what a restored cluster must know before it replaces the table.
fn protected(dir: &Path) -> Vec<(String, Route)> {
    let (mut all, mut bytes) = (protected_routes(dir), 0);
    all.retain(|one| {
        bytes += serde_json::to_vec(one).map_or(0, |json| json.len());
        bytes <= PROTECTED_BYTES_MAX
    });
    all
}

/// The current report and each change of it, until the sender of `closed` is dropped.
fn reports(
    states: watch::Receiver<State>,
    closed: watch::Receiver<()>,
    protected: Vec<(String, Route)>,
) -> impl Stream<Item = IngressReport> + Send + 'static {
    let first = (states, closed, None::<Report>, protected);
    stream::unfold(first, |(mut states, mut closed, sent, protected)| async move {
        loop {
            let report = states.borrow_and_update().report();
            if report.is_some() && report != sent {
                let mut whole = report.clone()?;
                whole.protected = protected;
                let json = serde_json::to_vec(&whole).ok()?;
                return Some((IngressReport { json }, (states, closed, report, Vec::new())));
            }
            match select(pin!(states.changed()), pin!(closed.changed())).await {
                Either::Left((Ok(()), _)) => {}
                _ => return None,
            }
        }
    })
}
