//! An agent that follows plans: real sockets, files, processes and containers.

mod cluster;
mod containers;
mod files;
mod network;

use std::{collections::BTreeMap, net::UdpSocket, sync::Arc};

use hickory_proto::{
    op::Message,
    rr::{RData, Record, rdata::A},
};
use palisade_agent::{
    TokioRuntime,
    config::Config,
    discovery::Services,
    driver::{ProcessDriver, SharedDriver, content::Content},
    engine::{Engine, Handle, Parts},
    health::NetProber,
    spec::FileSpecStore,
};
use palisade_proto::agent::{InstanceSpec, NodeSpec};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt, net::TcpListener, task::AbortHandle};

use crate::support::{Rig, node, shim, spawn, until};

/// An engine with services. Dropping it ends it as SIGKILL ends an agent.
struct Agent {
    handle: Handle,
    services: Services,
    tasks: [AbortHandle; 2],
}

impl Agent {
    async fn start(rig: &Rig, change: impl FnOnce(&mut Config)) -> Self {
        let driver = ProcessDriver::new(rig.dir.path().join("instances"), shim());
        Self::over(rig, Arc::new(driver), change).await
    }

    /// It forwards only to a resolver of its own, which answers every query with 192.0.2.1.
    async fn over(rig: &Rig, driver: SharedDriver, change: impl FnOnce(&mut Config)) -> Self {
        let resolver = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut config = Config::new(rig.dir.path());
        config.dns_upstreams = vec![resolver.local_addr().unwrap()];
        change(&mut config);
        let drivers = Arc::new(BTreeMap::from([(driver.name().to_owned(), driver)]));
        let content = Content::new(&config, "127.0.0.1", drivers.clone());
        let services = Services::open(&config, "127.0.0.1", drivers.clone());
        let parts = Parts {
            rt: TokioRuntime::shared(),
            drivers: drivers.clone(),
            store: Arc::new(FileSpecStore::new(rig.dir.path().join("nodespec.bin"))),
            prober: Arc::new(NetProber::new("127.0.0.1", drivers)),
            node: "node-1".into(),
        };
        let (engine, handle) = Engine::open(parts).await.unwrap();
        let engine = engine.with_content(content).with_services(services.clone());
        Self { handle, services, tasks: [spawn(engine.run()), spawn(resolve(resolver))] }
    }

    /// Returns once the plan is in force.
    async fn offer(&self, instances: &[InstanceSpec], plan: &Value) {
        let generation = self.handle.snapshot().await.generation + 1;
        let plan = plan.as_str().map_or_else(|| plan.to_string(), str::to_owned).into_bytes();
        self.handle.offer(NodeSpec { plan, ..node(generation, 1, instances.to_vec()) }).await;
        assert_eq!(self.handle.snapshot().await.generation, generation);
    }

    /// Waits until these are all conditions, each given by a part of `CODE: message`.
    async fn reports(&self, parts: &[&str]) {
        until(&format!("the conditions {parts:?}"), async || {
            let mut found = self.handle.snapshot().await.status.conditions;
            found.retain(|one| crate::support::is_problem(&one.code));
            let found: Vec<_> =
                found.iter().map(|one| format!("{}: {}", one.code, one.message)).collect();
            let has = |part: &&str| found.iter().any(|text| text.contains(part));
            (found.len() == parts.len() && parts.iter().all(has)).then_some(())
        })
        .await;
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

async fn resolve(socket: UdpSocket) {
    socket.set_nonblocking(true).unwrap();
    let (socket, mut buffer) = (tokio::net::UdpSocket::from_std(socket).unwrap(), [0; 512]);
    while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
        let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
        let name = message.queries[0].name.clone();
        message.add_answer(Record::from_rdata(name, 0, RData::A(A::new(192, 0, 2, 1))));
        socket.send_to(&message.to_vec().unwrap(), peer).await.unwrap();
    }
}

/// Starts a server that sends `text` to each client, and returns it as an endpoint with the port `sql`.
async fn endpoint(text: &'static str) -> Value {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.write_all(format!("{text}\n").as_bytes()).await.unwrap();
        }
    });
    json!({"instance": text, "address": "127.0.0.1", "ports": {"sql": port}})
}
