//! Init tasks and sidecars in containers, which share a network.

use std::{io::Read, net::TcpStream, sync::Arc};

use palisade_agent::{
    TokioRuntime,
    driver::{Driver, Process, docker::DockerDriver},
};
use palisade_proto::agent::{
    HealthCheck, InstancePhase, InstanceSpec, Port, TcpCheck, health_check::Kind,
};
use palisade_test_engine::{BUSYBOX, Engine};
use serde_json::json;

use super::{Node, in_container};
use crate::{
    companions::{order, serving, set, task},
    support::{Agent, Rig, kill, node, until},
};

/// The sidecar answers on the published port with what it gets from the main task over loopback.
fn tasks(port: u16) -> Vec<InstanceSpec> {
    let side = format!("nc -ll -p 80 -e nc 127.0.0.1 81 & {}", serving("side"));
    let main = format!("nc -ll -p 81 -e hostname & {}", serving("main"));
    let all = [
        ("_network", "network", ""),
        ("prepare", "init", "echo init on $(hostname) >>v/order"),
        ("side", "sidecar", &side),
        ("", "main", &main),
    ];
    let spec = |(name, role, text): (&str, &str, &str)| {
        let mut spec = task(name, role, text);
        in_container(&mut spec, BUSYBOX);
        spec.ports = vec![Port { name: "http".into(), port: port.into() }];
        spec.container.as_mut().unwrap().ports.insert("http".into(), 80);
        let mut settings = json!({"role": role, "host": {"hostname": "shop"}});
        if role == "network" {
            (spec.mounts, spec.stop_signal) = (Vec::new(), "SIGKILL".into());
        } else {
            (settings["networkOf"], settings["follows"]) = ("a._network".into(), true.into());
        }
        let kind = Some(Kind::Tcp(TcpCheck { port: port.into() }));
        spec.health = (role == "main").then(|| HealthCheck { kind, ..HealthCheck::default() });
        set(&mut spec, &settings);
        spec
    };
    all.map(spec).into()
}

async fn answers(port: u16) {
    until("the response of the main task", async || {
        let (mut stream, mut text) = (TcpStream::connect(("127.0.0.1", port)).ok()?, [0; 5]);
        stream.set_read_timeout(Some(std::time::Duration::from_secs(1))).ok()?;
        (stream.read_exact(&mut text).is_ok() && text == *b"shop\n").then_some(())
    })
    .await;
}

async fn process(driver: &DockerDriver, id: &str) -> Process {
    driver.inspect(id).await.unwrap().unwrap().process
}

/// Not through the engine: Podman's request waits for an exit that the agent's restart hides from it.
async fn crash(driver: &DockerDriver, id: &str) {
    let pid = until("the process", async || match process(driver, id).await {
        Process::Running { pid, .. } if pid > 0 => Some(pid),
        _ => None,
    });
    kill(pid.await);
}

async fn tasks_share_a_network(
    engine: &Engine,
    port: u16,
    lose_network: impl AsyncFn(&DockerDriver),
) {
    let (rig, host) = (Rig::new(), Node::new(engine, "companions"));
    let (dir, driver) = (rig.dir.path(), Arc::new(host.open().await));
    let agent = Agent::with_driver(&rig, TokioRuntime::shared(), driver.clone()).await;
    agent.handle.offer(node(1, 1, tasks(port))).await;
    let round = ["init on shop", "side starts", "main starts"];
    order(dir, &round).await;
    answers(port).await;
    agent.reaches("a", InstancePhase::Healthy).await;
    let address = driver.address_of("a").unwrap();
    assert_eq!(driver.instance_at(address).as_deref(), Some("a"));
    let main = process(&driver, "a").await;
    drop((agent, driver));

    let driver = Arc::new(host.open().await);
    let agent = Agent::with_driver(&rig, TokioRuntime::shared(), driver.clone()).await;
    crash(&driver, "a.side").await;
    order(dir, &[&round[..], &["side starts"]].concat()).await;
    answers(port).await;
    assert_eq!(process(&driver, "a").await, main, "a sidecar restarts alone");

    lose_network(&driver).await;
    let stops = ["side starts", "main stops", "side stops"];
    order(dir, &[round, stops, round].concat()).await;
    answers(port).await;
    agent.handle.offer(node(2, 1, vec![])).await;
    agent.forgets("a").await;
    host.sweep_down_to(&driver, 0).await;
}

#[tokio::test]
async fn tasks_share_a_network_and_start_again_in_order_after_the_engine() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    engine.stop();
    engine.start(false);
    let restart = async |_: &DockerDriver| {
        engine.stop();
        engine.start(false);
    };
    tasks_share_a_network(&engine, 20_871, restart).await;
    engine.stop();
    engine.start(true);
}

#[tokio::test]
async fn podman_tasks_share_a_network_and_start_again_without_it() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    let kill = async |driver: &DockerDriver| crash(driver, "a._network").await;
    tasks_share_a_network(&engine, 20_872, kill).await;
}
