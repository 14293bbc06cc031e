//! The node's DNS server, and the local addresses of processes.

use std::net::SocketAddr;

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};
use palisade_test_support::has_root;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket},
};

use super::{Agent, endpoint};
use crate::support::{Rig, script, until};

/// The addresses of a name, over UDP or TCP.
async fn lookup(server: SocketAddr, name: &str, is_udp: bool) -> String {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    let (query, mut response) = (query.to_vec().unwrap(), Vec::with_capacity(4096));
    if is_udp {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&query, server).await.unwrap();
        socket.recv_buf(&mut response).await.unwrap();
    } else {
        let mut stream = TcpStream::connect(server).await.unwrap();
        stream.write_u16(query.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&query).await.unwrap();
        response.resize(stream.read_u16().await.unwrap().into(), 0);
        stream.read_exact(&mut response).await.unwrap();
    }
    let response = Message::from_vec(&response).unwrap();
    response.answers.iter().map(|one| one.data.to_string()).collect()
}

#[tokio::test]
async fn dns_waits_for_its_port_and_answers_from_the_stored_plan() {
    let rig = Rig::new();
    let taken = UdpSocket::bind(("127.0.54.1", palisade_test_support::port())).await.unwrap();
    let address = taken.local_addr().unwrap();
    let agent = Agent::start(&rig, |config| config.dns = address.to_string()).await;
    agent
        .reports(&[&format!("PLAN_DNS_UNAVAILABLE: the agent cannot serve DNS at {address}")])
        .await;
    drop(taken);
    let plan = json!({"services": {"web.": {"endpoints": [{"address": "10.0.0.1"}]}}});
    agent.offer(&[], &plan).await;
    agent.reports(&[]).await;
    assert_eq!(lookup(address, "example.org.", true).await, "192.0.2.1");

    agent.offer(&[], &json!("no plan")).await;
    agent.reports(&["PLAN_INVALID"]).await;
    assert_eq!(lookup(address, "web.cluster.palisade.", false).await, "10.0.0.1");
    agent.offer(&[], &plan).await;
    drop(agent);

    let other = Rig::new();
    let (agent, beside) = (Agent::start(&rig, |_| {}).await, Agent::start(&other, |_| {}).await);
    for (agent, expected) in [(agent, "10.0.0.1"), (beside, "")] {
        let address = agent.services.dns_address().unwrap();
        assert_eq!(lookup(address, "web.cluster.palisade.", true).await, expected);
    }
}

async fn read(address: &str) -> Option<String> {
    let mut text = String::new();
    TcpStream::connect(address).await.ok()?.read_to_string(&mut text).await.ok()?;
    Some(text.trim().to_owned())
}

#[tokio::test]
async fn a_process_reaches_every_endpoint_that_accepts_at_one_address() {
    let rig = Rig::new();
    let agent = Agent::start(&rig, |_| {}).await;
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let refuses =
        json!({"address": "127.0.0.1", "ports": {"sql": closed.local_addr().unwrap().port()}});
    let plan = |endpoints| {
        json!({
            "services": {"db.": {"ports": {"sql": 15432}, "endpoints": endpoints}},
            "instances": {"a": {"links": {"my-db": {"service": "db.", "local": true}}}},
        })
    };
    let text = "getent hosts my-db >name; echo $SERVICE_MY_DB_HOST $SERVICE_MY_DB_PORT $SERVICE_MY_DB_PORT_SQL; \
                exec sleep 100";
    let instances = [script("a", text)];
    agent
        .offer(&instances, &plan(json!([endpoint("one").await, refuses, endpoint("two").await])))
        .await;
    until("a start", async || rig.instance_dir("a").join("log").exists().then_some(())).await;
    rig.log_has("a", "\n").await;
    let log = rig.log("a", 0);
    let [host, first, named] = log.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{log}")
    };
    for port in [first, named, "15432"] {
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..3 {
            seen.insert(read(&format!("{host}:{port}")).await.unwrap());
        }
        assert_eq!(Vec::from_iter(seen), ["one", "two"], "{port}");
    }
    if has_root() {
        let name = std::fs::read_to_string(rig.instance_dir("a").join("work/name")).unwrap();
        assert_eq!(name.split_whitespace().next(), Some(host));
        assert!(!std::fs::read_to_string("/etc/hosts").unwrap().contains("my-db"));
    }

    // A connection waits for an endpoint, and the address outlives the agent.
    let address = format!("{host}:{first}");
    agent.offer(&instances, &plan(json!([]))).await;
    let mut waiting = TcpStream::connect(&address).await.unwrap();
    agent.offer(&instances, &plan(json!([endpoint("three").await]))).await;
    assert_eq!(waiting.read_u8().await.unwrap(), b't');
    drop(agent);
    until("the end of the agent", async || read(&address).await.is_none().then_some(())).await;
    let agent = Agent::start(&rig, |_| {}).await;
    assert_eq!(read(&address).await.unwrap(), "three");
    agent.reports(&[]).await;
    agent.offer(&[], &json!({})).await;
    until("a closed address", async || read(&address).await.is_none().then_some(())).await;
}
