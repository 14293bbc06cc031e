//! An engine that goes away and comes back.

use std::{collections::BTreeMap, fs, net::TcpListener, sync::Arc};

use palisade_agent::{
    driver::{Cause, Driver, DriverContext, SharedDriver, SignalName, docker::DockerDriver},
    health::{NetProber, Probe, Prober},
};
use palisade_proto::agent::{TcpCheck, health_check::Kind};
use palisade_test_engine::{BUSYBOX, Engine};

use super::{Node, end, kill, launch, output, run_of};
use crate::support::until;

/// Starts the instance `stays`, and restarts the engine under it.
async fn outlive_the_engine(engine: &Engine, driver: &DockerDriver) {
    let text =
        "trap 'echo hup' HUP; trap 'exit 0' TERM; echo up; while :; do sleep 1 & wait $!; done";
    launch(driver, &run_of("stays", BUSYBOX, text)).await.unwrap();
    let logged = async |text: &str| {
        until(text, async || (output(driver, "stays") == text).then_some(())).await
    };
    logged("up\n").await;
    let process = async || driver.inspect("stays").await.unwrap().unwrap().process;
    let (before, details) = (process().await, driver.details("stays").await.unwrap());

    engine.stop();
    driver.details_changed("stays", &details).await;
    assert_eq!(driver.details("stays").await.unwrap().warning.unwrap().code, "ENGINE_UNAVAILABLE");
    assert!(!driver.is_available());
    assert!(driver.is_pending(&driver.start(run_of("new", BUSYBOX, "true")).await.unwrap_err()));
    assert_eq!(process().await, before, "DOCKER-2");

    engine.start(true);
    until("the engine", async || driver.is_available().then_some(())).await;
    assert_eq!(driver.signal("stays", SignalName::Hup).await, Ok(true));
    logged("up\nhup\n").await;
    assert_eq!((process().await, driver.details("stays").await.unwrap()), (before, details));
}

#[tokio::test]
async fn an_engine_that_hangs_confirms_nothing_and_ends_nothing() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    let node = Node::new(&engine, "hang");
    let driver = node.open().await;
    launch(&driver, &run_of("stays", BUSYBOX, "exec sleep 600")).await.unwrap();
    let before = driver.details("stays").await.unwrap();
    let paused = engine.pause();
    until("the hang", async || driver.details("stays").await.unwrap().is_unconfirmed.then_some(()))
        .await;
    assert!(!driver.is_available());
    assert_eq!(driver.conditions()[0].code, "ENGINE_UNAVAILABLE");
    drop(paused);
    until("the engine", async || driver.is_available().then_some(())).await;
    assert_eq!(driver.details("stays").await.unwrap(), before);
    kill(&driver, "stays").await;
}

#[tokio::test]
async fn an_outage_of_podman_is_a_warning() {
    let Some(engine) = palisade_test_engine::podman_alone() else { return };
    let node = Node::new(&engine, "outage");
    let driver = node.open().await;
    outlive_the_engine(&engine, &driver).await;
    kill(&driver, "stays").await;
}

#[tokio::test]
async fn an_outage_of_docker_is_a_warning_and_ends_only_what_it_stopped() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    let node = Node::new(&engine, "outage");
    let driver = node.open().await;
    outlive_the_engine(&engine, &driver).await;

    // Without live restore the engine stops the container, which is not the workload's failure or success.
    engine.stop();
    until("the outage", async || (!driver.is_available()).then_some(())).await;
    engine.start(false);
    assert_eq!(end(&driver, "stays").await.cause, Cause::Rebooted);
    engine.stop();
    engine.start(true);
}

#[tokio::test]
async fn a_container_whose_start_was_not_confirmed_is_not_healthy() {
    // Like the proxy of an engine that died, it takes connections and keeps them open.
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = proxy.local_addr().unwrap().port();
    let dir = tempfile::tempdir().unwrap();
    for (id, pid) in [("confirmed", 7), ("unconfirmed", 0)] {
        let record = serde_json::json!({"id": id, "run": 1, "container": id, "pid": pid, "ports": [[port, 80]]});
        let instance = dir.path().join("instances").join(id);
        fs::create_dir_all(&instance).unwrap();
        fs::write(instance.join("record.json"), record.to_string()).unwrap();
    }
    let mut context = DriverContext::default();
    context.dir = dir.path().to_owned();
    context.settings.insert("socket".into(), dir.path().join("absent").to_str().unwrap().into());
    let driver: SharedDriver = Arc::new(DockerDriver::open(context).await.unwrap());
    let prober = NetProber::new("", Arc::new(BTreeMap::from([("docker".to_owned(), driver)])));
    let probe = |id: &str| {
        let kind = Kind::Tcp(TcpCheck { port: port.into() });
        prober.probe(Probe { id: id.into(), driver: "docker".into(), kind })
    };
    assert_eq!(probe("confirmed").await, Ok(()));
    assert_eq!(probe("unconfirmed").await, Err("its start has not been confirmed".to_owned()));
}
