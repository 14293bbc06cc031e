//! DNS and local addresses over real sockets on loopback.

use std::{collections::BTreeSet, future::ready};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::A},
};
use serde_json::{Value, json};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream, UdpSocket},
};

use super::*;

fn open(plan: Value) -> (Discovery, Status) {
    let plan = serde_json::from_value(plan).unwrap();
    let discovery = Discovery::open(plan, Arc::new(|_| Box::pin(ready(None))));
    let status = discovery.status().borrow().clone();
    (discovery, status)
}

async fn ask(server: SocketAddr, name: &str, kind: RecordType) -> Message {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&query.to_vec().unwrap(), server).await.unwrap();
    let mut response = Vec::with_capacity(512);
    socket.recv_buf(&mut response).await.unwrap();
    Message::from_vec(&response).unwrap()
}

/// A resolver that gives every query this code, and with `NoError` an address.
async fn resolver(code: ResponseCode) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (address, mut buffer) = (socket.local_addr().unwrap(), [0; 512]);
    tokio::spawn(async move {
        while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
            let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
            message.metadata.response_code = code;
            if code == ResponseCode::NoError {
                let name = message.queries[0].name.clone();
                message.add_answer(Record::from_rdata(name, 0, RData::A(A::new(192, 0, 2, 1))));
            }
            socket.send_to(&message.to_vec().unwrap(), peer).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn a_client_that_asks_for_both_families_gets_each_address_first() {
    let endpoints = json!([{"address": "10.0.0.1"}, {"address": "10.0.0.2"}]);
    let (_discovery, status) = open(json!({
        "dns": "127.0.55.1:0", "services": {"web.": {"endpoints": endpoints}}, "names": {"": {"web": "web."}},
    }));
    let (server, mut first) = (status.dns.unwrap(), BTreeSet::new());
    for _ in 0..64 {
        let response = ask(server, "web.cluster.palisade.", RecordType::A).await;
        first.insert(response.answers[0].data.to_string());
        ask(server, "web.cluster.palisade.", RecordType::AAAA).await;
    }
    assert_eq!(first.len(), 2);
}

#[tokio::test]
async fn a_resolver_that_fails_or_refuses_is_passed_over() {
    use ResponseCode::{NXDomain, NoError, NotImp, Refused, ServFail};
    for (codes, expected) in [
        (&[ServFail, Refused, NotImp, NoError][..], NoError),
        (&[NXDomain, NoError], NXDomain),
        (&[ServFail, Refused], Refused),
    ] {
        let upstreams = futures::future::join_all(codes.iter().copied().map(resolver)).await;
        let (_discovery, status) = open(json!({"dns": "127.0.55.2:0", "dnsUpstreams": upstreams}));
        let response = ask(status.dns.unwrap(), "shop.example.", RecordType::A).await;
        assert_eq!(response.metadata.response_code, expected, "{codes:?}");
    }
}

fn member(tenant: &str, address: &str) -> Value {
    json!({"tenant": tenant, "workload": "app", "addresses": {"db": address}, "links": {"db": {"service": "db"}}})
}

#[tokio::test]
async fn an_instance_is_refused_while_another_program_has_its_local_port() {
    let other = TcpListener::bind(("127.0.55.3", local_port(""))).await.unwrap();
    let members = json!({"a": member("shop", "127.0.55.3"), "b": member("shop", "127.0.55.4")});
    let plan = json!({"dns": "off", "members": members});
    let (discovery, status) = open(plan.clone());
    assert_eq!(Vec::from_iter(status.refused.keys()), ["a"], "PLAN-6");
    assert!(status.problems[0].message.contains("127.0.55.3:61000"));
    drop(other);
    discovery.follow(serde_json::from_value(plan).unwrap());
    discovery.status().wait_for(|status| status.refused.is_empty()).await.unwrap();
}

#[tokio::test]
async fn a_usual_port_is_not_left_to_another_tenant() {
    let holder = TcpListener::bind("127.0.55.5:0").await.unwrap();
    let port = holder.local_addr().unwrap().port();
    for (tenant, is_refused) in [("lab", true), ("shop", false), ("", false)] {
        let (discovery, status) = open(json!({
            "dns": "off", "ports": {port.to_string(): [tenant]}, "members": {"a": member("shop", "127.0.55.5")},
            "services": {"db": {"tenant": "shop", "ports": {"sql": port}}},
        }));
        assert_eq!(status.refused.contains_key("a"), is_refused, "{tenant}: {status:?}");
        discovery.inner.sockets.close();
        discovery.stop_listening();
        discovery.finished().await;
    }
}

#[tokio::test]
async fn an_address_that_two_tenants_have_leads_nowhere() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ports = json!({"sql": server.local_addr().unwrap().port()});
    let (_discovery, status) = open(json!({
        "dns": "off", "services": {"db": {"endpoints": [{"address": "127.0.0.1", "ports": ports}]}},
        "members": {"a": member("lab", "127.0.55.6"), "b": member("shop", "127.0.55.6")},
    }));
    assert!(status.problems[0].message.contains("another link or port has that address"));
    let mut client = TcpStream::connect(("127.0.55.6", local_port(""))).await.unwrap();
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn a_local_address_is_closed_to_other_tenants_users() {
    let server = TcpListener::bind("127.0.56.1:0").await.unwrap();
    let ports = json!({"sql": server.local_addr().unwrap().port()});
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = server.accept().await {
            tokio::io::AsyncWriteExt::write_all(&mut stream, b"x").await.unwrap();
        }
    });
    let caller = rustix::process::geteuid().as_raw();
    for (address, owner, isolated, is_served) in [
        ("127.0.55.7", None, [caller, caller + 1], false),
        ("127.0.55.8", Some(caller), [caller, caller + 1], true),
        ("127.0.55.9", None, [caller + 1, caller + 2], true),
        ("127.0.55.10", Some(caller + 1), [caller + 1, caller + 2], caller == 0),
    ] {
        let mut member = member("shop", address);
        member["user"] = json!(owner);
        let _open = open(json!({
            "dns": "off", "services": {"db": {"endpoints": [{"address": "127.0.56.1", "ports": ports}]}},
            "members": {"a": member}, "tenantsOnNode": ["lab", "shop"], "isolatedUsers": isolated,
        }));
        let mut client = TcpStream::connect((address, local_port(""))).await.unwrap();
        assert_eq!(
            client.read(&mut [0]).await.unwrap(),
            usize::from(is_served),
            "PLAN-7: {address}"
        );
    }
}

#[tokio::test]
async fn an_endpoint_that_is_silent_is_left_out_while_another_accepts() {
    let live = TcpListener::bind("127.0.57.1:0").await.unwrap();
    // A listener whose queue is full ignores new connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.57.2:0".parse().unwrap()).unwrap();
    let silent = socket.listen(0).unwrap();
    let _queued = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
    let endpoints = [&live, &silent].map(|listener| {
        let address = listener.local_addr().unwrap();
        json!({"address": address.ip(), "ports": {"http": address.port()}})
    });
    let (discovery, status) = open(json!({
        "dns": "127.0.57.3:0", "services": {"web.": {"endpoints": endpoints}}, "names": {"": {"web": "web."}},
    }));
    let comes_to_have = async |kind, count| {
        for _ in 0..50 {
            let found = ask(status.dns.unwrap(), "web.cluster.palisade.", kind).await.answers;
            if found.len() == count {
                return found[0].data.to_string();
            }
            let inner = &discovery.inner;
            inner.reach.probe_all(&inner.plan(), Duration::from_millis(50)).await;
        }
        panic!("the name never has {count} records");
    };
    assert_eq!(comes_to_have(RecordType::A, 1).await, "127.0.57.1");
    assert!(comes_to_have(RecordType::SRV, 1).await.contains("127-0-57-1"));
    drop(live);
    comes_to_have(RecordType::A, 2).await;
}
