//! Logs of instances, wherever the session of their node is.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, BodyStream, Empty, Limited};
use hyper_util::rt::TokioIo;
use palisade_contract::{
    Code, Error, InstanceId, NodeId, Result, method::ByteStream, ports::Agents,
};
use palisade_state::{Rt, View, port::timeout};
use palisade_tunnel::ReadAhead;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::Core;
use crate::{pki, trace};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const HOLDER_CHECK_EVERY: Duration = Duration::from_secs(1);
const PROBLEM_BYTES_MAX: usize = 64 * 1024;

/// The `agents` port: logs through this replica's sessions or another replica.
pub(super) struct Relay(pub(super) Weak<Core>);

impl Agents for Relay {
    fn logs(
        &self,
        view: View,
        node: NodeId,
        instance: InstanceId,
        follow: bool,
        tail_lines: u32,
    ) -> BoxFuture<'static, Result<ByteStream>> {
        let core = self.0.upgrade();
        Box::pin(async move {
            let stopped = || Error::new(Code::Unavailable, "this replica is stopping");
            let core = core.ok_or_else(stopped)?;
            if core.sessions.get(&node).is_some() {
                return core.sessions.open_log(&node, &instance, follow, tail_lines).await;
            }
            let (replica, address) = holder(&core, &view, &node).map_err(|error| match error.code {
                Code::Unavailable => error.hint(
                    "logs are stored on the node; check `palisade node ls`, and try again when it reconnects",
                ),
                _ => error,
            })?;
            let query = format!("?follow={follow}&tail={tail_lines}");
            let path = format!("/internal/logs/{node}/{instance}{query}");
            let bytes = fetch(&core, replica, &address, &path).await?;

            let rt = core.context.rt.clone();
            let has_moved = move || {
                let now = holder(&core, &core.context.store.view(), &node);
                !now.is_ok_and(|(holder, _)| holder == replica)
            };
            Ok(unless_moved(rt, bytes, has_moved))
        })
    }
}

/// Fails a relayed log that is silent once the node's session has left the other replica. If that replica is cut off or
/// has lost power, nothing closes the connection, and the log would look current.
fn unless_moved(
    rt: Rt,
    bytes: ByteStream,
    has_moved: impl Fn() -> bool + Send + 'static,
) -> ByteStream {
    Box::pin(futures::stream::unfold(Some((rt, bytes, has_moved)), async |state| {
        let (rt, mut bytes, has_moved) = state?;
        loop {
            let next = timeout(&*rt, HOLDER_CHECK_EVERY, bytes.next()).await;
            match next {
                Some(chunk) => return Some((chunk?, Some((rt, bytes, has_moved)))),
                None if has_moved() => {
                    let error = Error::new(Code::Unavailable, "the node's session has ended");
                    return Some((Err(error.hint("read the log again")), None));
                }
                None => {}
            }
        }
    }))
}

/// The id and API address of the other replica that holds a node's session.
pub(super) fn holder(core: &Core, view: &View, node: &NodeId) -> Result<(u64, String)> {
    let record = core.context.ports.nodes.get()?.find(view, node.as_str())?;
    let record = record.ok_or_else(|| Error::not_found("node", node.as_str()))?;
    let away = || {
        let detail = format!("node {} is not connected to the control plane", record.name);
        Error::new(Code::Unavailable, detail)
            .hint("check `palisade node ls`, and try again when it is back")
    };
    let replica = record.session.as_ref().ok_or_else(away)?.replica;
    if replica == core.context.store.replica().0 {
        return Err(away());
    }
    let members = core.context.store.status().members;
    let member = members.into_iter().find(|member| member.id.0 == replica);
    Ok((replica, member.ok_or_else(away)?.api_addr))
}

pub(super) fn unreachable(replica: u64, error: impl std::fmt::Display) -> Error {
    Error::new(
        Code::Unavailable,
        format!("replica {replica}, which has the node's session, cannot be reached: {error}"),
    )
    .hint("try again; the agent reconnects to another replica automatically")
}

pub(super) async fn fetch(
    core: &Core,
    replica: u64,
    address: &str,
    path: &str,
) -> Result<ByteStream> {
    let rt = &core.context.rt;
    let connected = timeout(&**rt, CONNECT_TIMEOUT, connect(core, replica, address)).await;
    let stream = match connected {
        Some(connected) => connected.map_err(|error| unreachable(replica, error))?,
        None => return Err(unreachable(replica, "it is not responding")),
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| unreachable(replica, error))?;
    rt.spawn("log-relay", Box::pin(async move { drop(connection.await) }));
    let mut request = Request::get(path)
        .header(header::HOST, pki::replica_name(replica))
        .body(Empty::<Bytes>::new())
        .map_err(Error::internal)?;
    if let Some(trace) = trace::current() {
        trace.put(request.headers_mut());
    }
    let answered = timeout(&**rt, ANSWER_TIMEOUT, sender.send_request(request)).await;
    let response = match answered {
        Some(answered) => answered.map_err(|error| unreachable(replica, error))?,
        None => return Err(unreachable(replica, "it is not responding")),
    };
    let (parts, body) = response.into_parts();
    if parts.status != StatusCode::OK {
        let bytes = Limited::new(body, PROBLEM_BYTES_MAX).collect().await;
        let bytes = bytes.map(http_body_util::Collected::to_bytes).unwrap_or_default();
        return Err(problem(replica, &bytes));
    }
    let frames = BodyStream::new(body).filter_map(move |frame| {
        std::future::ready(match frame {
            Ok(frame) => frame.into_data().ok().map(|data| Ok(data.to_vec())),
            Err(error) => Some(Err(unreachable(replica, error))),
        })
    });
    Ok(Box::pin(frames))
}

pub(super) async fn connect(
    core: &Core,
    replica: u64,
    address: &str,
) -> std::io::Result<tokio_rustls::client::TlsStream<ReadAhead<TcpStream>>> {
    let tcp = palisade_https::names::connect(address).await?;
    tcp.set_nodelay(true)?;
    let name = ServerName::try_from(pki::replica_name(replica)).map_err(std::io::Error::other)?;
    let mut config = (*core.live.client()).clone();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    TlsConnector::from(Arc::new(config)).connect(name, ReadAhead::new(tcp)).await
}

/// The other replica's own error.
fn problem(replica: u64, bytes: &[u8]) -> Error {
    let document: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
    let text = |name: &str| document.get(name).and_then(serde_json::Value::as_str);
    match (text("code").and_then(Code::parse), text("detail")) {
        (Some(code), Some(detail)) if code != Code::Internal => {
            let error = Error::new(code, detail);
            match text("hint") {
                Some(hint) => error.hint(hint),
                None => error,
            }
        }
        _ => unreachable(replica, "it returned an error"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::FutureExt;
    use palisade_state::step::StepRuntime;

    use super::*;

    #[test]
    fn a_silent_relayed_log_fails_once_its_session_has_moved() {
        let (rt, moved) = (StepRuntime::new(1), Arc::new(AtomicBool::new(false)));
        let seen = moved.clone();
        let silent = Box::pin(futures::stream::pending());
        let mut log = unless_moved(rt.clone(), silent, move || seen.load(Ordering::SeqCst));
        for _ in 0..3 {
            assert!(log.next().now_or_never().is_none());
            rt.advance(HOLDER_CHECK_EVERY);
        }

        moved.store(true, Ordering::SeqCst);
        let error = log.next().now_or_never().unwrap().unwrap().unwrap_err();
        assert!(error.retryable, "{error}");
    }
}
