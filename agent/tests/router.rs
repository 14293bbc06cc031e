//! The daemon and its router: restarts, upgrades, crashes and reboots, with real processes and connections.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt, sync::Arc};

use palisade_agent::{
    TokioRuntime,
    config::Config,
    daemon::{run_with_drivers, stop_router},
    driver::{DriverFactory, ShimCommand, docker::DockerFactory},
};
use palisade_proto::agent::{InstancePhase, NodeSpec};
use palisade_test_engine::{BUSYBOX, which};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

use crate::{
    docker::in_container,
    sessions::{Node, process},
    support::{
        alive,
        gateway::{Ca, Fake, Script},
        kill, node, script, shim, spawn, until,
    },
};

/// A daemon in this process.
struct Daemon {
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

impl Daemon {
    fn start(node: &Node, shim: ShimCommand) -> Self {
        Self::with(node, shim, |_| {})
    }

    fn with(node: &Node, shim: ShimCommand, change: impl FnOnce(&mut Config)) -> Self {
        let ((stop, asked), (done, stopped)) = (oneshot::channel(), oneshot::channel());
        let mut options = node.options();
        options.shim = shim;
        options.config.dns = "off".to_owned();
        change(&mut options.config);
        spawn(async move {
            let docker: [Arc<dyn DriverFactory>; 1] = [Arc::new(DockerFactory)];
            let drivers = if options.config.drivers.is_empty() { &[][..] } else { &docker[..] };
            let stop = async { _ = asked.await };
            run_with_drivers(&TokioRuntime::shared(), options, drivers, stop).await.unwrap();
            let _ = done.send(());
        });
        Self { stop, stopped }
    }

    async fn stop(self) {
        drop(self.stop);
        self.stopped.await.unwrap();
    }
}

/// The same program as another binary. With `fails`, it cannot be a router.
fn other_binary(fails: bool) -> ShimCommand {
    let text = match fails {
        true => r#"case "$*" in *router) echo broken >&2; exit 1; esac; exec "$0" "$@""#,
        false => r#"exec "$0" "$@""#,
    };
    let program = if fails { "sh" } else { "/bin/sh" };
    ShimCommand {
        program: program.into(),
        args: vec!["-c".into(), text.into(), shim().program.into()],
    }
}

/// Waits for a current router other than `old`, and returns its process id.
async fn router(node: &Node, old: u32) -> u32 {
    until("a router", async || {
        let socket = fs::read_link(node.data().join("router/current")).ok()?;
        socket.to_str()?.split_once('-')?.0.parse().ok().filter(|pid| *pid != old)
    })
    .await
}

async fn ended(pid: u32) {
    until("the end of a router", async || (!alive(pid)).then_some(())).await;
}

async fn echo_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut reader, mut writer) = stream.into_split();
            spawn(async move { _ = tokio::io::copy(&mut reader, &mut writer).await });
        }
    });
    port
}

async fn echoes(stream: &mut TcpStream) -> bool {
    stream.write_u8(7).await.is_ok() && stream.read_u8().await.ok() == Some(7)
}

async fn connect(address: SocketAddr) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    echoes(&mut stream).await.then_some(stream)
}

async fn has_condition(gateway: &Fake, part: &str) {
    until(part, async || {
        let all = gateway.status()?.conditions;
        all.iter().any(|one| format!("{}: {}", one.code, one.message).contains(part)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_survives_an_agent_restart_and_a_router_upgrade() {
    let endpoint = json!({"address": "127.0.0.1", "ports": {"sql": echo_server().await}});
    let plan = json!({
        "services": {"db.": {"endpoints": [endpoint]}},
        "instances": {"a": {"links": {"db": {"service": "db.", "local": true}}}},
    });
    let app = script("a", "echo $SERVICE_DB_HOST:$SERVICE_DB_PORT >address; exec sleep 100");
    let spec = NodeSpec { plan: plan.to_string().into(), ..node(1, 1, vec![app]) };
    let ca = Ca::new();
    let gateway = Fake::start(&ca, Script { spec: Some(spec), ..Script::default() }).await;
    let one = Node::joined(&gateway, &ca).await;
    let mut killed = process(&one);
    let address: SocketAddr = until("an address", async || {
        fs::read_to_string(one.data().join("instances/a/work/address")).ok()?.trim().parse().ok()
    })
    .await;
    let (mut held, first) = (connect(address).await.unwrap(), router(&one, 0).await);
    killed.kill().unwrap();
    killed.wait().unwrap();
    assert!(echoes(&mut held).await && connect(address).await.is_some());

    let daemon = Daemon::start(&one, other_binary(true));
    has_condition(&gateway, "the previous one keeps serving: broken").await;
    assert_eq!(router(&one, 0).await, first, "ROUTER-1");
    daemon.stop().await;

    let daemon = Daemon::start(&one, other_binary(false));
    let second = until("the handover", async || {
        assert!(connect(address).await.is_some(), "ROUTER-1");
        let socket = fs::read_link(one.data().join("router/current")).unwrap();
        (!socket.to_str()?.starts_with(&format!("{first}-"))).then_some(())?;
        Some(router(&one, first).await)
    })
    .await;
    assert!(echoes(&mut held).await && alive(first));
    drop(held);
    ended(first).await;

    kill(second);
    let third = router(&one, second).await;
    until("service after a crash", async || connect(address).await).await;
    daemon.stop().await;

    gateway.script(|script| script.spec = Some(node(2, 2, vec![])));
    let daemon = Daemon::start(&one, other_binary(false));
    ended(third).await;
    assert!(connect(address).await.is_none());
    daemon.stop().await;
}

#[tokio::test]
async fn a_container_finds_its_links_without_an_agent_and_after_a_router_upgrade() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    let endpoint = json!({"address": "127.0.0.1", "ports": {"sql": echo_server().await}});
    let plan = json!({
        "services": {"db.": {"ports": {"sql": 5432}, "endpoints": [endpoint]}},
        "instances": {"a": {"links": {"db": {"service": "db.", "local": true}}}},
    });
    let mut app = script("a", "trap exit TERM; while :; do sleep 0.05; done");
    in_container(&mut app, BUSYBOX);
    let spec = NodeSpec { plan: plan.to_string().into(), ..node(1, 1, vec![app]) };
    let ca = Ca::new();
    let gateway = Fake::start(&ca, Script { spec: Some(spec), ..Script::default() }).await;
    let one = Node::joined(&gateway, &ca).await;
    let start = |shim| {
        let docker = json!({"docker": {"socket": engine.socket()}});
        Daemon::with(&one, shim, |config| config.drivers = serde_json::from_value(docker).unwrap())
    };
    let has = async |phases: &[InstancePhase]| {
        let now = || Some(Vec::from_iter(gateway.status()?.instances.iter().map(|it| it.phase())));
        until(&format!("{phases:?}"), async || (now()? == phases).then_some(())).await;
    };
    let daemon = start(shim());
    has(&[InstancePhase::Healthy]).await;
    let container = engine.run(&["ps", "-q", "--filter", "label=palisade.node=n1"]);
    let connects = async || {
        let mut exec = tokio::process::Command::from(engine.command());
        exec.args(["exec", &container, "sh", "-c", "echo hello | nc db 5432"]);
        exec.output().await.unwrap().stdout == b"hello\n"
    };
    assert!(connects().await);
    let first = router(&one, 0).await;
    daemon.stop().await;
    assert!(connects().await);

    let daemon = start(other_binary(false));
    let second = router(&one, first).await;
    ended(first).await;
    assert!(connects().await);
    daemon.stop().await;

    gateway.script(|script| script.spec = Some(node(2, 2, vec![])));
    let daemon = start(other_binary(false));
    has(&[]).await;
    ended(second).await;
    daemon.stop().await;
    let rules = std::process::Command::new(which("iptables-save").unwrap()).output().unwrap();
    assert!(rules.status.success() && !String::from_utf8_lossy(&rules.stdout).contains("PALISADE"));
}

/// An ingress node with one TCP route, on an address of its own.
struct Edge {
    gateway: Fake,
    node: Node,
    address: SocketAddr,
}

impl Edge {
    async fn new(host: &str) -> Self {
        let settings = json!({"address": host, "httpPort": 18080, "httpsPort": 18443});
        let sections = json!({"hostConfig": {"ingress": settings}}).to_string().into();
        let (ca, spec) = (Ca::new(), Some(NodeSpec { sections, ..node(1, 1, vec![]) }));
        let gateway = Fake::start(&ca, Script { spec, ..Script::default() }).await;
        let node = Node::joined(&gateway, &ca).await;
        let edge = Self { gateway, node, address: format!("{host}:15432").parse().unwrap() };
        edge.gateway.route(json!({"reset": true, "more": true}));
        edge.route("old", &[]).await;
        edge
    }

    async fn route(&self, instance: &str, draining: &[&str]) {
        let ports = json!({"sql": echo_server().await});
        self.gateway.route(json!({"backends": {"/db": {
            "routes": [{"tcp": self.address.port(), "port": "sql"}],
            "targets": [{"instance": instance, "address": "127.0.0.1", "ports": ports, "weight": 1}],
            "draining": draining,
        }}}));
    }

    async fn reports(&self, field: &str, expected: Value) {
        until(&format!("{field}: {expected}"), async || {
            self.gateway.seen(|seen| seen.report[field] == expected).then_some(())
        })
        .await;
    }
}

/// A loopback address that no other test, and no other run of this one, has.
fn own_host(number: u8) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{number}.{high}.{low}")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_is_not_drained_while_the_old_router_uses_it() {
    let edge = Edge::new(&own_host(56)).await;
    let daemon = Daemon::start(&edge.node, shim());
    let mut held = until("a route", async || connect(edge.address).await).await;
    edge.reports("listening", json!(true)).await;
    let first = router(&edge.node, 0).await;
    daemon.stop().await;

    let daemon = Daemon::start(&edge.node, other_binary(false));
    router(&edge.node, first).await;
    edge.route("new", &["old", "idle"]).await;
    edge.reports("drained", json!({"/db": ["idle"]})).await;
    assert!(echoes(&mut held).await, "ROUTER-2");
    drop(held);
    edge.reports("drained", json!({"/db": ["idle", "old"]})).await;
    ended(first).await;
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ingress_serves_from_disk_and_deletes_its_table_when_it_is_disabled() {
    let edge = Edge::new(&own_host(57)).await;
    let (dir, daemon) = (edge.node.data().join("router"), Daemon::start(&edge.node, shim()));
    until("a route", async || connect(edge.address).await).await;
    daemon.stop().await;
    assert_eq!(stop_router(&edge.node.data()).await.unwrap(), 1);
    let mode = |name: &str| fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["", "plan.json", "ingress.jsonl"].map(mode), [0o700, 0o600, 0o600]);

    // The control plane sends no routes.
    edge.gateway.script(|script| script.routes.clear());
    let metrics = SocketAddr::new(edge.address.ip(), 19100);
    let daemon =
        Daemon::with(&edge.node, shim(), |config| config.metrics_address = metrics.to_string());
    until("a route from the disk", async || connect(edge.address).await).await;
    until("the metrics of the ingress", async || {
        let (mut stream, mut text) = (TcpStream::connect(metrics).await.ok()?, String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.ok()?;
        stream.read_to_string(&mut text).await.ok()?;
        (text.contains("palisade_ingress_") && text.contains("collector=\"ingress\"} 1"))
            .then_some(())
    })
    .await;
    let pid = router(&edge.node, 0).await;
    daemon.stop().await;

    edge.gateway.script(|script| script.spec = Some(node(2, 2, vec![])));
    let daemon = Daemon::start(&edge.node, shim());
    ended(pid).await;
    assert!(!dir.join("ingress.jsonl").exists() && !dir.join("plan.json").exists());
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ingress_keeps_its_ports_through_a_reboot_while_the_new_ones_are_taken() {
    let (host, edge) = (own_host(60), Edge::new(&own_host(60)).await);
    let _taken = TcpListener::bind((&*host, 18444)).await.unwrap();
    for (number, port) in [(1, 18443), (2, 18444), (3, 18444)] {
        let mark = number.to_string();
        let settings =
            json!({"address": host, "httpPort": 18080, "httpsPort": port, "acmeThumbprint": mark});
        let sections = json!({"hostConfig": {"ingress": settings}}).to_string().into();
        let spec = NodeSpec { sections, ..node(number, number, vec![]) };
        edge.gateway.script(|script| script.spec = Some(spec));
        let daemon = Daemon::start(&edge.node, shim());
        until("the settings", async || {
            edge.gateway
                .seen(|seen| seen.report["settings"]["acmeThumbprint"] == mark)
                .then_some(())
        })
        .await;
        TcpStream::connect((&*host, 18443)).await.unwrap();
        daemon.stop().await;
        stop_router(&edge.node.data()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_router_that_cannot_start_is_reported() {
    let edge = Edge::new(&own_host(58)).await;
    let daemon = Daemon::start(&edge.node, other_binary(true));
    has_condition(&edge.gateway, "PLAN_ROUTER_UNAVAILABLE: the router cannot start: broken").await;
    until("a problem in the report", async || {
        edge.gateway
            .seen(|seen| seen.report["problems"].to_string().contains("broken"))
            .then_some(())
    })
    .await;
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_router_ends_when_its_directory_is_removed() {
    let edge = Edge::new(&own_host(59)).await;
    let daemon = Daemon::start(&edge.node, shim());
    let pid = router(&edge.node, 0).await;
    daemon.stop().await;
    fs::rename(edge.node.data().join("router"), edge.node.data().join("removed")).unwrap();
    ended(pid).await;
}
