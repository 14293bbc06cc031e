//! The cluster network on one node, with a real engine and the kernel's firewall.
//!
//! Each test has an engine of its own, whose namespace is the node. One more namespace is the outside, and another
//! stands for a peer: a veth pair has the name of the WireGuard device.

mod lab;
mod third_party;

use std::sync::Arc;

use palisade_agent::driver::{Driver, Process, docker::DockerDriver};
use palisade_proto::agent::{
    HealthCheck, InstancePhase, InstanceSpec, InstanceStatus, NodeSpec, Port, TcpCheck,
    health_check,
};
use palisade_test_engine::{BUSYBOX, Engine, Kind};
use palisade_test_support::{has_programs, skip};
use serde_json::{Value, json};

use self::lab::{Host, are_closed, ask, exchange, run};
use super::Agent;
use crate::{
    docker::{Node, in_container},
    support::{Rig, kill, node, script, until},
};

const DB: &str = "10.210.1.2:5432";
const VIRTUAL_DB: &str = "10.210.128.1:5432";

struct Lab<'a> {
    agent: Agent,
    driver: Arc<DockerDriver>,
    instances: Vec<InstanceSpec>,
    plan: Value,
    node: Host,
    /// 192.0.2.2 is a stranger, 192.0.2.3 another node, and 169.254.7.7 a link-local host.
    outside: Host,
    /// 10.210.2.2 is another `db`, 10.210.2.3 another tenant's instance, and 10.210.0.2 an ingress node.
    peer: Host,
    rig: Rig,
    _node: Node<'a>,
}

/// A new engine, with this thread in its namespace.
fn engine(kind: Kind) -> Option<Engine> {
    palisade_test_engine::admit(palisade_test_engine::Weight::Cluster);
    if !has_programs(&["nft"]) {
        return None;
    }
    Engine::try_new(kind).map_err(skip).ok().inspect(Engine::enter)
}

fn instance(id: &str, settings: &Value) -> InstanceSpec {
    let mut spec = script(id, "trap exit TERM; sleep 600 & wait");
    in_container(&mut spec, BUSYBOX);
    spec.driver = "docker.v4".into();
    spec.labels.insert("palisade.settings".into(), settings.to_string());
    spec
}

fn publish(spec: &mut InstanceSpec, name: &str, on_node: u32, inner: u32) {
    spec.ports.push(Port { name: name.into(), port: on_node });
    spec.container.as_mut().unwrap().ports.insert(name.into(), inner);
}

/// `web` and `db` are an app, and `db` is on an internal network. `guest` is an isolated tenant's.
fn plan() -> Value {
    let at = |host: u8, profile| json!({"address": format!("10.210.1.{host}"), "profile": profile});
    let member =
        |number: u8, address| json!({"number": number, "address": address, "ready": number == 1});
    let names = json!({"db": "db", "idle": "idle"});
    json!({
        "range": "10.210.0.0/16", "virtualRange": "10.210.128.0/17", "address": "10.210.0.1", "subnets": ["10.210.1.0/24"],
        "instances": {"db": at(2, "db"), "web": at(3, "web"), "guest": at(4, "guest")},
        "profiles": {
            "db": {"accepts": ["app"], "names": names, "internal": true},
            "web": {"accepts": ["app"], "names": names, "acceptsNodes": ["10.210.0.2"], "nodePorts": [80]},
            "guest": {"isolated": true},
        },
        "groups": {"app": ["10.210.1.2", "10.210.1.3", "10.210.2.2"]},
        "services": {
            "db": {"address": "10.210.128.1", "members": [member(1, "10.210.1.2"), member(2, "10.210.2.2")]},
            "idle": {"address": "10.210.128.2"},
        },
        "nodes": ["192.0.2.1", "192.0.2.3"], "ingressHosts": ["0.0.0.0", "192.0.2.3"], "ingressPorts": [443],
    })
}

impl<'a> Lab<'a> {
    async fn new(engine: &'a Engine) -> Self {
        let (outside, peer) = (Host::behind("uplink"), Host::behind("palisade-wg"));
        run(
            "ip address add 192.0.2.1/24 dev uplink; ip route add default via 192.0.2.2; iptables -P FORWARD DROP",
        );
        run(
            "ip address add 10.210.0.1/32 dev palisade-wg; ip route add 10.210.0.0/16 dev palisade-wg mtu 1300",
        );
        outside.run(
            "ip address add 192.0.2.2/24 dev eth0; ip address add 192.0.2.3/24 dev eth0; \
             ip address add 169.254.7.7/32 dev eth0; ip route add default via 192.0.2.1",
        );
        peer.run(
            "ip address add 10.210.2.2/24 dev eth0; ip address add 10.210.2.3/24 dev eth0; \
             ip address add 10.210.0.2/32 dev eth0; ip route add default via 10.210.0.1 dev eth0 onlink",
        );
        let (rig, own, node) = (Rig::new(), Node::new(engine, "network"), Host::this());
        outside.serve("outside", 80);
        peer.serve("db-2", 5432);
        node.serve("node", 8000);
        node.serve("ingress", 443);
        outside.serve("ingress", 443);
        let driver = Arc::new(own.open().await);
        let agent = Agent::over(&rig, driver.clone(), |_| {}).await;
        Self {
            agent,
            driver,
            instances: Vec::new(),
            plan: Value::Null,
            node,
            outside,
            peer,
            rig,
            _node: own,
        }
    }

    async fn offer(&self) {
        let generation = self.agent.handle.snapshot().await.generation + 1;
        let host_config =
            if self.plan.is_null() { json!({}) } else { json!({"network": self.plan}) };
        let sections = json!({"hostConfig": host_config}).to_string().into_bytes();
        self.agent
            .handle
            .offer(NodeSpec { sections, ..node(generation, 1, self.instances.clone()) })
            .await;
    }

    async fn status(&self, id: &str, what: &str, is_it: impl Fn(&InstanceStatus) -> bool) {
        let mut last = None;
        until(&format!("{id}: {what}"), async || {
            let all = self.agent.handle.snapshot().await.status.instances;
            let status = all.into_iter().find(|one| one.id == id)?;
            if last.replace(status.message.clone()).as_ref() != Some(&status.message) {
                eprintln!("{id}: {:?} {}", status.phase(), status.message);
            }
            is_it(&status).then_some(())
        })
        .await;
    }

    /// The namespace of an instance, once it runs in another process than `not`.
    async fn host(&self, id: &str, not: u32) -> Host {
        self.status(id, "running", |status| ![0, not].contains(&status.pid)).await;
        Host::of(self.pid(id).await)
    }

    async fn pid(&self, id: &str) -> u32 {
        match self.driver.inspect(id).await.unwrap().unwrap().process {
            Process::Running { pid, .. } => pid,
            other => panic!("{id} is {other:?}"),
        }
    }

    async fn shell(&self, id: &str, text: &str) -> String {
        let command = ["sh", "-c", text].map(String::from).to_vec();
        let ended =
            until("the engine", async || self.driver.exec_output(id, command.clone()).await.ok())
                .await;
        String::from_utf8(ended.1).unwrap().trim().to_owned()
    }

    async fn restart_agent(&mut self) {
        self.agent.tasks.iter().for_each(tokio::task::AbortHandle::abort);
        self.agent.services.close().await;
        self.agent = Agent::over(&self.rig, self.driver.clone(), |_| {}).await;
    }

    /// Starts the instances of [`plan`], and returns `db`, `web` and `guest`.
    async fn start_app(&mut self) -> [Host; 3] {
        self.instances =
            ["db", "web", "guest"].map(|id| instance(id, &json!({"clusterNetwork": true}))).into();
        self.instances[0].container.as_mut().unwrap().ports.insert("sql".into(), 5432);
        let kind = Some(health_check::Kind::Tcp(TcpCheck { port: 5432 }));
        self.instances[0].health =
            Some(HealthCheck { kind, interval_ms: 100, ..HealthCheck::default() });
        publish(&mut self.instances[1], "http", 8080, 80);
        self.offer().await;
        self.status("db", "RULE-3", |status| status.message.contains("waiting for its address"))
            .await;
        assert!(!run("nft list tables").contains("palisade"), "without a plan, nothing is touched");
        self.plan = plan();
        self.offer().await;
        let hosts =
            [self.host("db", 0).await, self.host("web", 0).await, self.host("guest", 0).await];
        for (host, name, port) in
            [(0, "db-1", 5432), (1, "web", 80), (1, "admin", 81), (2, "guest", 80)]
        {
            hosts[host].serve(name, port);
        }
        hosts
    }

    /// `RULE-1`
    async fn only_what_is_allowed_passes(&self, [db, web, guest]: &[Host; 3]) {
        let (outside, peer) = (&self.outside, &self.peer);
        for (from, to, answer) in [
            (web, DB, "db-1 from 10.210.1.3"),
            (web, VIRTUAL_DB, "db-1 from 10.210.1.3"),
            (db, VIRTUAL_DB, "db-1"),
            (db, "10.210.2.2:5432", "db-2 from 10.210.1.2"),
            (web, "192.0.2.2:80", "outside from 192.0.2.1"),
            (web, "169.254.7.7:80", "outside"),
            (web, "192.0.2.1:8000", "node"),
            (web, "192.0.2.1:8080", "web"),
            (guest, "192.0.2.2:80", "outside from 192.0.2.1"),
            (guest, "192.0.2.1:443", "ingress"),
            (guest, "192.0.2.3:443", "ingress"),
            (peer, DB, "db-1 from 10.210.2.2"),
            (peer, "10.210.0.2>10.210.1.3:80", "web from 10.210.0.2"),
            (outside, "192.0.2.1:8080", "web from 192.0.2.2"),
            (&self.node, "127.0.0.1:8080", "web"),
            (&self.node, "10.210.2.2:5432", "db-2 from 10.210.0.1"),
        ] {
            from.reaches(to, answer).await;
        }
        are_closed(&[
            ("a neighbour", guest, DB),
            ("a neighbour", guest, VIRTUAL_DB),
            ("a neighbour", web, "10.210.1.4:80"),
            ("no ready member", web, "10.210.128.2:80"),
            ("isolated", guest, "192.0.2.1:8000"),
            ("isolated", guest, "10.210.1.1:8000"),
            ("isolated", guest, "192.0.2.1:8080"),
            ("isolated", guest, "192.0.2.3:80"),
            ("isolated", guest, "169.254.7.7:80"),
            ("internal", db, "192.0.2.2:80"),
            ("internal", db, "192.0.2.1:8000"),
            ("internal", db, "192.0.2.1:443"),
            ("another tenant", peer, "10.210.2.3>10.210.1.2:5432"),
            ("not the route's port", peer, "10.210.0.2>10.210.1.3:81"),
            ("the node, through the tunnel", peer, "10.210.0.1:8000"),
            ("the outside, through the tunnel", peer, "192.0.2.2:80"),
            ("not through the tunnel", outside, DB),
            ("not through the tunnel", outside, "10.210.1.3:80"),
        ])
        .await;
    }

    async fn names_resolve(&self, [db, web, guest]: &[Host; 3]) {
        let server = self.shell("web", "sed -n 's/^nameserver //p' /etc/resolv.conf").await;
        for (from, name, expected) in [
            (web, "db.", "10.210.128.1"),
            (web, "tasks.db.", "10.210.1.2 10.210.2.2"),
            (web, "db-2.", "10.210.2.2"),
            (guest, "db.", "192.0.2.1"),
            (db, "db.", "10.210.128.1"),
            (db, "example.org.", "NXDomain"),
        ] {
            for server in [&server, "127.0.0.11"] {
                let found = until(name, async || from.look_up(server, name).await).await;
                assert_eq!(found, expected, "{name} at {server}");
            }
        }
    }

    /// `RULE-2`: `guest` takes the addresses of `web`, which `db` accepts.
    async fn a_borrowed_address_is_dropped(&self, [db, web, guest]: &[Host; 3]) {
        until("bound ports", async || {
            (!run("nft list set bridge palisade unbound").contains("elements")).then_some(())
        })
        .await;
        let receiver = db.udp("0.0.0.0:9");
        guest.run(
            "ip link set eth0 address 02:42:0a:d2:01:03; ip address add 10.210.1.3/32 dev eth0; \
             ip neighbour replace 10.210.1.2 lladdr 02:42:0a:d2:01:02 dev eth0",
        );
        guest.udp("10.210.1.3:0").send_to(b"guest", "10.210.1.2:9").await.unwrap();
        guest.run(
            "ip link set eth0 address 02:42:0a:d2:01:04; ip address del 10.210.1.3/32 dev eth0",
        );
        web.udp("0.0.0.0:0").send_to(b"web", "10.210.1.2:9").await.unwrap();
        let mut first = Vec::with_capacity(8);
        until("a datagram", async || receiver.try_recv_buf(&mut first).ok()).await;
        assert_eq!(first, b"web");
    }

    /// The tunnel's route is missing while its device is replaced. The outside then gets what the node lets out.
    async fn nothing_for_a_peer_leaves_in_plain_text(&self, web: &Host) {
        let (server, wire) = (web.udp("0.0.0.0:7"), self.outside.udp("0.0.0.0:7"));
        self.peer.udp("10.210.2.2:7").send_to(b"?", "10.210.1.3:7").await.unwrap();
        until("the request", async || server.try_recv(&mut [0; 8]).ok()).await;
        self.outside.run("ip address add 10.210.2.2/32 dev lo");
        run("ip route add 10.210.2.2/32 via 192.0.2.2");
        server.send_to(b"reply", "10.210.2.2:7").await.unwrap();
        web.udp("0.0.0.0:0").send_to(b"request", "10.210.2.2:7").await.unwrap();
        server.send_to(b"public", "192.0.2.2:7").await.unwrap();
        let mut first = Vec::with_capacity(8);
        until("a datagram", async || wire.try_recv_buf(&mut first).ok()).await;
        assert_eq!(String::from_utf8_lossy(&first), "public");
        run("ip route delete 10.210.2.2/32");
        self.outside.run("ip address delete 10.210.2.2/32 dev lo");
    }

    async fn traffic_follows_the_plan(&mut self, web: &Host) {
        let (udp, mut open) =
            (web.udp("0.0.0.0:0"), until("db", async || web.connect(VIRTUAL_DB).await).await);
        let udp_gets = async |name: &str| {
            let answer = async || {
                ask(&udp, VIRTUAL_DB, b"?").await.filter(|it| it.starts_with(name.as_bytes()))
            };
            until(&format!("{name} over UDP"), answer).await;
        };
        udp_gets("db-1").await;
        self.plan["services"]["db"]["members"][1]["ready"] = true.into();
        self.offer().await;
        web.reaches(VIRTUAL_DB, "db-2 from 10.210.1.3").await;
        web.reaches(VIRTUAL_DB, "db-1").await;
        self.plan["services"]["db"]["members"][0]["ready"] = false.into();
        self.offer().await;
        udp_gets("db-2").await;
        self.restart_agent().await;
        // The new agent has replaced the tables once it acts on a plan.
        self.plan["services"] = plan()["services"].take();
        self.offer().await;
        udp_gets("db-1").await;
        assert!(
            until("the open connection", async || exchange(&mut open).await)
                .await
                .starts_with("db-1")
        );

        self.plan["groups"]["app"] = json!([]);
        self.offer().await;
        until("the end of its permission", async || {
            exchange(&mut open).await.is_none().then_some(())
        })
        .await;
        self.plan = plan();
        self.offer().await;
    }

    async fn nothing_stays_behind(&mut self) {
        self.instances.clear();
        self.plan = Value::Null;
        self.offer().await;
        until("no table", async || (!run("nft list tables").contains("palisade")).then_some(()))
            .await;
        assert!(!run("ip link").contains("palbr") && !run("iptables-save").contains("palbr"));
    }
}

async fn an_app_works_and_is_closed(lab: &mut Lab<'_>) -> [Host; 3] {
    std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0").unwrap();
    let hosts = lab.start_app().await;
    lab.only_what_is_allowed_passes(&hosts).await;
    lab.names_resolve(&hosts).await;
    lab.status("db", "healthy", |status| status.phase() == InstancePhase::Healthy).await;
    assert_eq!(
        lab.shell("db", "echo $PORT $PORT_SQL ${HOST_PORT_SQL-none}").await,
        "5432 5432 none"
    );
    let _open = until("the peer's db", async || hosts[1].connect("10.210.2.2:5432").await).await;
    let sockets = hosts[1].run("ss --tcp --info dst 10.210.2.2");
    assert!(sockets.contains(" mss:1248 "), "the route's MTU, less the headers: {sockets}");
    for published in ["192.0.2.1:8080", "127.0.0.1:8080"] {
        until(published, async || lab.node.lets_a_user_connect(published).await.then_some(()))
            .await;
    }
    assert!(!lab.node.lets_a_user_connect(DB).await);
    lab.nothing_for_a_peer_leaves_in_plain_text(&hosts[1]).await;
    lab.a_borrowed_address_is_dropped(&hosts).await;
    lab.traffic_follows_the_plan(&hosts[1]).await;

    // The next run has another port, and the same address.
    let pid = lab.pid("db").await;
    kill(pid);
    let [before, web, guest] = hosts;
    let db = lab.host("db", pid).await;
    // Podman keeps the namespace, and so the test's server, if the start comes before its own clean-up.
    if db != before {
        db.serve("db-1", 5432);
    }
    web.reaches(VIRTUAL_DB, "db-1").await;
    [db, web, guest]
}

#[tokio::test]
async fn on_docker() {
    let Some(engine) = engine(Kind::Docker) else { return };
    let mut lab = Lab::new(&engine).await;
    let hosts = an_app_works_and_is_closed(&mut lab).await;

    // The engine adds its own rules again when it restarts.
    run("nft flush ruleset");
    until("the rules", async || run("nft list tables").contains("bridge palisade").then_some(()))
        .await;
    run("iptables -P FORWARD DROP");
    hosts[1].reaches("192.0.2.2:80", "outside").await;
    engine.stop();
    engine.start(true);
    run("iptables -P FORWARD DROP");
    lab.only_what_is_allowed_passes(&hosts).await;
    lab.names_resolve(&hosts).await;
    lab.nothing_stays_behind().await;
    assert!(!engine.run(&["network", "ls"]).contains("palbr"));
}

#[tokio::test]
async fn on_podman() {
    let Some(engine) = engine(Kind::Podman) else { return };
    let mut lab = Lab::new(&engine).await;
    let [_, web, _] = an_app_works_and_is_closed(&mut lab).await;

    // Like `podman network reload`, this gives running containers other ports, and changes the firewall.
    for line in run("ip -o link show type veth").lines().filter(|one| one.contains("master palbr"))
    {
        let (index, port) = line.split('@').next().unwrap().split_once(": ").unwrap();
        run(&format!("ip link set {port} down; ip link set {port} name again{index} up"));
    }
    run("nft add table inet reloaded");
    web.reaches(VIRTUAL_DB, "db-1").await;
    lab.nothing_stays_behind().await;
}

#[tokio::test]
async fn a_private_port_is_closed_to_strangers_and_an_overlap_starts_nothing() {
    let Some(engine) = engine(Kind::Docker) else { return };
    let mut lab = Lab::new(&engine).await;
    let mut db = instance("old", &json!({"privatePorts": ["sql"]}));
    publish(&mut db, "sql", 15432, 5432);
    publish(&mut db, "http", 8080, 80);
    (lab.instances, lab.plan) = (vec![db], json!({"nodes": ["192.0.2.3", "localhost"]}));
    lab.offer().await;
    let host = lab.host("old", 0).await;
    host.serve("sql", 5432);
    host.serve("http", 80);
    lab.outside.reaches("192.0.2.1:8080", "http").await;
    lab.outside.reaches("192.0.2.3>192.0.2.1:15432", "sql").await;
    lab.node.reaches("192.0.2.1:15432", "sql").await;
    host.reaches("192.0.2.1:15432", "sql").await;
    let direct = format!("{}:5432", lab.driver.address_of("old").unwrap());
    are_closed(&[("private", &lab.outside, "192.0.2.1:15432"), ("private", &lab.outside, &direct)])
        .await;

    // This node has a loopback address, and another agent on its machine may need the network.
    lab.plan = plan();
    (lab.instances, lab.plan["instances"]) = (Vec::new(), json!({}));
    lab.offer().await;
    until("no table", async || (!run("nft list tables").contains("palisade")).then_some(())).await;

    run("ip link delete palisade-wg; ip route add 10.210.7.0/24 dev uplink");
    (lab.instances, lab.plan) = (vec![instance("db", &json!({"clusterNetwork": true}))], plan());
    lab.offer().await;
    lab.status("db", "RULE-3", |status| status.message.contains("10.210.7.0/24")).await;
    until("no table", async || (!run("nft list tables").contains("palisade")).then_some(())).await;
    run("ip route delete 10.210.7.0/24");
    lab.host("db", 0).await;
}
