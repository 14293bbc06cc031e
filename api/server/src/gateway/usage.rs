//! Usage on demand: asked of agents through their sessions, and never stored.

use std::{
    collections::BTreeMap,
    sync::{Mutex, Weak},
    time::Duration,
};

use futures::{
    StreamExt, TryStreamExt,
    future::{BoxFuture, join, join_all},
};
use palisade_contract::{
    NodeId,
    access::{ResourceUsage, UsageReport, UsageReports, UsageSource},
};
use palisade_proto::agent::{self as wire, Down, down::Msg};
use palisade_state::{View, port::timeout};
use tokio::sync::oneshot;

use super::{Core, relay, sessions::lock};

/// How long an agent may take.
const AGENT_LIMIT: Duration = Duration::from_secs(4);
/// How long another replica may take. Clients wait 8 s.
const REPLICA_LIMIT: Duration = Duration::from_secs(6);
/// Node ids in one request to another replica; they must fit in its path.
const NODES_PER_REQUEST: usize = 200;

/// The callers that wait for a report of one agent.
#[derive(Default)]
pub(super) struct Awaited(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    last_id: u64,
    callers: Vec<(u64, oneshot::Sender<UsageReport>)>,
}

impl Awaited {
    fn add(&self) -> (u64, oneshot::Receiver<UsageReport>) {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = lock(&self.0);
        let id = waiting.last_id + 1;
        waiting.last_id = id;
        waiting.callers.retain(|(_, caller)| !caller.is_closed());
        waiting.callers.push((id, sender));
        (id, receiver)
    }

    pub(super) fn received(&self, report: &wire::UsageReport) {
        let instances = report.instances.iter().map(|(id, one)| (id.clone(), from_wire(one)));
        let node = report.node.as_ref().map(from_wire).unwrap_or_default();
        let converted = UsageReport { node, instances: instances.collect() };
        for (_, caller) in lock(&self.0).callers.extract_if(.., |(id, _)| *id <= report.id) {
            // The caller may have given up.
            let _ = caller.send(converted.clone());
        }
    }
}

fn from_wire(wire: &wire::Usage) -> ResourceUsage {
    let mut usage = ResourceUsage::default();
    usage.cpu_milli = wire.cpu_milli;
    usage.memory_bytes = wire.memory_bytes;
    usage.received_bytes_per_second = wire.received_bytes_per_second;
    usage.sent_bytes_per_second = wire.sent_bytes_per_second;
    usage.read_bytes_per_second = wire.read_bytes_per_second;
    usage.written_bytes_per_second = wire.written_bytes_per_second;
    usage
}

/// The service that modules use.
pub(super) struct Source(pub(super) Weak<Core>);

impl UsageSource for Source {
    fn usage(&self, view: View, nodes: Vec<NodeId>) -> BoxFuture<'static, UsageReports> {
        let core = self.0.upgrade();
        Box::pin(async move {
            let Some(core) = core else { return all_failed(&nodes, "the replica is stopping") };
            let (mut here, mut elsewhere) = (vec![], BTreeMap::<_, Vec<NodeId>>::new());
            for node in nodes {
                match relay::holder(&core, &view, &node) {
                    Ok(replica) if core.sessions.get(&node).is_none() => {
                        elsewhere.entry(replica).or_default().push(node);
                    }
                    _ => here.push(node),
                }
            }
            let mut requests = vec![];
            for ((replica, address), nodes) in &elsewhere {
                for batch in nodes.chunks(NODES_PER_REQUEST) {
                    requests.push(remote(&core, *replica, address, batch));
                }
            }
            let (mut reports, relayed) = join(local(&core, here), join_all(requests)).await;
            reports.extend(relayed.into_iter().flatten());
            reports
        })
    }
}

fn all_failed(nodes: &[NodeId], why: &str) -> UsageReports {
    nodes.iter().map(|node| (node.clone(), Err(why.to_owned()))).collect()
}

/// Asks nodes whose sessions are on this replica.
pub(crate) async fn local(core: &Core, nodes: Vec<NodeId>) -> UsageReports {
    let one = |node: NodeId| async move {
        let report = ask(core, &node).await;
        (node, report)
    };
    join_all(nodes.into_iter().map(one)).await.into_iter().collect()
}

async fn ask(core: &Core, node: &NodeId) -> Result<UsageReport, String> {
    let session = core.sessions.get(node).ok_or("its agent is not connected")?;
    let (id, report) = session.usage.add();
    let asking = async {
        let request = Down { msg: Some(Msg::UsageRequest(wire::UsageRequest { id })) };
        session.down().send(request).await.ok()?;
        report.await.ok()
    };
    let report = timeout(&*core.context.rt, AGENT_LIMIT, asking).await.flatten();
    report.ok_or_else(|| format!("its agent sent nothing within {} s", AGENT_LIMIT.as_secs()))
}

async fn remote(core: &Core, replica: u64, address: &str, nodes: &[NodeId]) -> UsageReports {
    let ids: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
    let path = format!("/internal/usage/{}", ids.join(","));
    let fetching = async {
        let body = relay::fetch(core, replica, address, &path).await?.boxed().try_concat().await?;
        serde_json::from_slice(&body).map_err(|why| relay::unreachable(replica, why))
    };
    let fetched = timeout(&*core.context.rt, REPLICA_LIMIT, fetching).await;
    fetched
        .unwrap_or_else(|| Err(relay::unreachable(replica, "it does not respond")))
        .unwrap_or_else(|error| all_failed(nodes, &error.detail))
}
