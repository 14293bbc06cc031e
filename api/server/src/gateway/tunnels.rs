//! Tunnels: finding the agent's end, and relaying messages between it and a client.
//!
//! The replica that holds the node's session asks the agent to connect back. Any other replica opens a tunnel to that
//! one. Each hop is a connection of its own, so a tunnel never delays the session or another tunnel.
//!
//! # Invariants
//! - `TUN-1` No message is relayed for a caller that has lost its permission, and an idle or blocked tunnel ends within
//!   [`CHECK_EVERY`] of that.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::{Either, select};
use palisade_contract::{
    Code, Error, NodeId, Result, SecretBytes,
    access::TunnelTarget,
    uploads::{TransferTarget, UploadSources},
    volumes::{Grant, VolumeGrants},
};
use palisade_proto::agent::{
    Down, ExecTunnel, PortTunnel, TunnelRequest, down::Msg, tunnel_request::Purpose,
};
use palisade_state::{Tx, port::timeout};
use palisade_tunnel::{Channel, Control, Data, Failure, Message, Tunnel};
use serde::Deserialize;
use tokio::sync::oneshot;

use super::{
    Core, relay,
    sessions::{SessionHandle, lock},
};
use crate::{pki, problem, stop::Stop};

/// How long an agent or another replica may take to connect.
const OPEN_LIMIT: Duration = Duration::from_secs(10);
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a client whose tunnel was cut may take to read why.
const LAST_WORDS: Duration = Duration::from_secs(5);
/// How long an agent may take to answer a grant.
const REPLY_LIMIT: Duration = Duration::from_secs(30);

/// The tunnels that an agent has been asked for and has not opened yet.
#[derive(Default)]
pub(super) struct Awaited(Mutex<BTreeMap<u64, oneshot::Sender<Tunnel>>>);

/// Fails once the client may no longer use its tunnel.
pub(crate) type Guard = dyn Fn() -> Result<()> + Send + Sync;

/// Which replicas may hold the node's session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// For a user.
    Anywhere,
    /// For another replica, so that a tunnel is relayed once at most.
    Here,
}

/// Where a tunnel leads.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum Target {
    Instance(TunnelTarget),
    Upload(TransferTarget),
}

impl Target {
    fn node(&self) -> &NodeId {
        match self {
            Self::Instance(target) => &target.node,
            Self::Upload(target) => &target.node,
        }
    }

    /// The path below `/internal/tunnels/` at which another replica opens it.
    fn path(&self) -> String {
        match self {
            Self::Instance(TunnelTarget { node, instance, port }) => {
                let purpose = port.map_or("exec".to_owned(), |port| port.to_string());
                format!("{node}/{instance}/{purpose}")
            }
            Self::Upload(target) => format!("{}/upload/{}", target.node, target.transfer),
        }
    }

    /// The released request has no purpose for uploads and volumes, so the transfer takes the place of the instance's id.
    fn request(&self, id: u64) -> TunnelRequest {
        let (instance_id, purpose) = match self {
            Self::Instance(TunnelTarget { instance, port: Some(port), .. }) => {
                (instance.to_string(), Some(Purpose::Port(PortTunnel { port: (*port).into() })))
            }
            Self::Instance(target) => {
                (target.instance.to_string(), Some(Purpose::Exec(ExecTunnel {})))
            }
            Self::Upload(target) => (target.transfer.clone(), None),
        };
        TunnelRequest { id, instance_id, purpose }
    }
}

/// What an agent opens a tunnel for by itself.
pub(crate) enum Wanted {
    /// An upload that it lacks, and the number of its attempt.
    Upload(String, usize),
    /// The source or the store for its command with this key.
    Volume(String),
}

impl Wanted {
    /// Reads a path below `/internal/tunnels/`.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        match path.split_once('/')? {
            ("volume", key) => Some(Self::Volume(key.to_owned())),
            ("upload", rest) => {
                let (upload, attempt) = rest.split_once('/')?;
                Some(Self::Upload(upload.to_owned(), attempt.parse().ok()?))
            }
            _ => None,
        }
    }
}

impl Core {
    /// Gives an agent that holds `key` what it wants, if it has a use for that.
    pub(crate) async fn serve_agent(
        &self,
        mut agent: Tunnel,
        (node, key): (&NodeId, &str),
        wanted: &Wanted,
    ) {
        let cx = &self.context;
        let guard = {
            let (cx, node, key) = (cx.clone(), node.clone(), key.to_owned());
            move || cx.ports.nodes.get()?.authenticate(&cx.store.view(), &node, &key).map(drop)
        };
        let source = async {
            self.authenticate(&cx.store.view(), node, key)?;
            let (upload, attempt) = match wanted {
                Wanted::Upload(upload, attempt) => (upload, *attempt),
                Wanted::Volume(command) => {
                    return cx.service::<dyn VolumeGrants>()?.grant(
                        cx,
                        &cx.store.view(),
                        node,
                        command,
                    );
                }
            };
            let sources = cx.service::<dyn UploadSources>()?;
            let mut trial = Tx::new(cx.store.view());
            sources.note_missing(&mut trial, node, upload)?;
            if !trial.is_empty() {
                cx.commit(|tx| sources.note_missing(tx, node, upload)).await?;
            }
            sources.source(cx, &cx.store.view(), node, upload, attempt).map(Grant::Source)
        };
        match agent.sender.wait(source).await {
            Ok(Ok(Grant::Source(source))) => {
                self.serve_tunnel(agent, &Target::Upload(source), Reach::Anywhere, &guard).await;
            }
            Ok(Ok(Grant::Store(access))) => {
                // The agent asks again if this does not arrive.
                if agent.sender.send(Data::new(Channel::Output, access.reveal())).await.is_ok() {
                    timeout(&*cx.rt, LAST_WORDS, agent.close(None)).await;
                }
            }
            Ok(Ok(Grant::StoreWithReply(access))) => {
                let exchange = self.exchange(&mut agent, node, wanted, &access);
                let error = timeout(&*cx.rt, REPLY_LIMIT, exchange).await.and_then(Result::err);
                let last = error.map(|error| Control::Error(failure(error)));
                timeout(&*cx.rt, LAST_WORDS, agent.close(last)).await;
            }
            Ok(Ok(_)) => tracing::error!(%node, "a module has granted what the server cannot give"),
            Ok(Err(error)) => {
                let last = Some(Control::Error(failure(error)));
                timeout(&*cx.rt, LAST_WORDS, agent.close(last)).await;
            }
            Err(error) => tracing::debug!(%node, %error, "an agent's request broke off"),
        }
    }

    /// Serves a [`Grant::StoreWithReply`].
    async fn exchange(
        &self,
        agent: &mut Tunnel,
        node: &NodeId,
        wanted: &Wanted,
        access: &SecretBytes,
    ) -> Result<()> {
        let broken =
            |error: palisade_tunnel::Error| Error::new(Code::Unavailable, error.to_string());
        agent.sender.send(Data::new(Channel::Output, access.reveal())).await.map_err(broken)?;
        let answer = agent.next().await.map_err(broken)?;
        let (Some(Message::Data(data)), Wanted::Volume(command)) = (answer, wanted) else {
            return Ok(());
        };

        let (cx, reply) = (&self.context, SecretBytes::new(data.payload().to_vec()));
        let grants = cx.service::<dyn VolumeGrants>()?;
        cx.commit(|tx| grants.accept(cx, tx, node, command, &reply)).await?;
        agent.sender.send(Data::new(Channel::Output, &[])).await.map_err(broken)
    }

    /// Removes the pending request for tunnel `id` of a node that holds `key`.
    pub(crate) fn awaited_tunnel(
        &self,
        node: &NodeId,
        key: &str,
        id: u64,
    ) -> Result<oneshot::Sender<Tunnel>> {
        self.authenticate(&self.context.store.view(), node, key)?;
        let awaited = self.sessions.get(node).and_then(|one| lock(&one.tunnels.0).remove(&id));
        awaited.ok_or_else(|| Error::not_found("tunnel", &id.to_string()))
    }

    /// Connects a client to its target, until either ends or `guard` fails.
    pub(crate) async fn serve_tunnel(
        &self,
        mut client: Tunnel,
        target: &Target,
        reach: Reach,
        guard: &Guard,
    ) {
        let rt = &*self.context.rt;
        let session = self.sessions.get(target.node());
        let over = session.as_ref().map(|session| session.over.clone()).unwrap_or_default();
        let check = || self.check_tunnel(&over).and_then(|()| guard()).map_err(failure);
        let watch = || async {
            loop {
                rt.sleep(CHECK_EVERY).await;
                if let Err(failure) = check() {
                    return failure;
                }
            }
        };
        let ended = {
            let work = async {
                let opening = self.open_tunnel(session, target, reach);
                let agent = client.sender.wait(opening).await?.map_err(failure)?;
                bridge(&mut client, agent, &check).await
            };
            match select(pin!(work), pin!(watch())).await {
                Either::Left((ended, _)) => ended,
                Either::Right((failure, _)) => Err(failure),
            }
        };
        match ended {
            Ok(()) => drop(select(pin!(client.close(None)), pin!(watch())).await),
            Err(failure) => {
                let (to, reason) = (target.path(), &failure.detail);
                tracing::debug!(to, reason, "a tunnel ended early");
                timeout(rt, LAST_WORDS, client.close(Some(Control::Error(failure)))).await;
            }
        }
    }

    /// A replica that is cut off would not learn of a revocation, so it keeps no tunnel.
    fn check_tunnel(&self, session_over: &Stop) -> Result<()> {
        let why = if self.stopping.is_raised() {
            "the replica is stopping"
        } else if self.cut_off.is_set() {
            "the replica is cut off from the quorum"
        } else if session_over.is_raised() {
            "the node's agent has disconnected"
        } else {
            return Ok(());
        };
        Err(Error::new(Code::Unavailable, why).hint("try again"))
    }

    pub(super) async fn open_tunnel(
        &self,
        session: Option<Arc<SessionHandle>>,
        target: &Target,
        reach: Reach,
    ) -> Result<Tunnel> {
        if let Some(session) = session {
            return self.ask_agent(&session, target).await;
        }
        if reach == Reach::Here {
            return Err(
                Error::new(Code::Unavailable, "the node's agent is reconnecting").hint("try again")
            );
        }
        let (replica, address) = relay::holder(self, &self.context.store.view(), target.node())?;
        let path = format!("/internal/tunnels/{}", target.path());
        let opening = async {
            let tls = relay::connect(self, replica, &address).await;
            let tls = tls.map_err(|why| why.to_string())?;
            let host = pki::replica_name(replica);
            Tunnel::connect(tls, &host, &path).await.map_err(|why| why.to_string())
        };
        let opened = timeout(&*self.context.rt, OPEN_LIMIT, opening).await;
        opened
            .unwrap_or_else(|| Err("it does not respond".to_owned()))
            .map_err(|why| relay::unreachable(replica, why))
    }

    async fn ask_agent(&self, session: &SessionHandle, target: &Target) -> Result<Tunnel> {
        let (id, (sender, receiver)) = (self.context.rt.random(), oneshot::channel());
        {
            let mut awaited = lock(&session.tunnels.0);
            awaited.retain(|_, waiting| !waiting.is_closed());
            awaited.insert(id, sender);
        }
        let request = target.request(id);
        let asking = async {
            session.down().send(Down { msg: Some(Msg::TunnelRequest(request)) }).await.ok()?;
            receiver.await.ok()
        };
        timeout(&*self.context.rt, OPEN_LIMIT, asking).await.flatten().ok_or_else(|| {
            let seconds = OPEN_LIMIT.as_secs();
            let detail = format!("the node's agent did not open the tunnel within {seconds} s");
            Error::new(Code::Unavailable, detail).hint("try again, or check the agent's log")
        })
    }
}

/// Relays both ways until one side has closed.
async fn bridge(
    client: &mut Tunnel,
    mut agent: Tunnel,
    check: &(impl Fn() -> Result<(), Failure> + Sync),
) -> Result<(), Failure> {
    let up = async {
        while let Ok(next) = agent.sender.wait(client.receiver.next()).await {
            let Some(message) = next? else { return Ok(()) };
            check()?;
            if agent.sender.send(message).await.is_err() {
                break;
            }
        }
        // The other direction reports the agent's end, after what it sent before.
        while client.receiver.next().await?.is_some() {}
        Ok(())
    };
    let down = async {
        let lost = |why| Failure::new("UNAVAILABLE", format!("the node cannot be reached: {why}"));
        while let Some(message) = client.sender.wait(agent.receiver.next()).await?.map_err(lost)? {
            check()?;
            client.sender.send(message).await?;
        }
        Ok(())
    };
    select(pin!(up), pin!(down)).await.factor_first().0
}

fn failure(error: Error) -> Failure {
    problem::log(&error, "tunnel", "");
    Failure {
        hint: error.hint.clone(),
        ..Failure::new(error.code.as_str(), problem::shown(&error))
    }
}
