//! A restart keeps the container's files, and a successor gets the data of its image's `VOLUME`.

use palisade_agent::driver::{Driver, Start, docker::DockerDriver};
use palisade_proto::agent::{Port, Resources};
use palisade_test_engine::{BUSYBOX, Engine, Image};
use serde_json::json;

use super::{Node, end, finish, kill, launch, output, run_of};
use crate::{companions::set, support::until};

/// Exits with the number of runs that its container has had.
const COUNT: &str = "echo >>/runs; cat /conf; exit $(wc -l </runs)";

async fn next(driver: &DockerDriver, start: &mut Start) -> i32 {
    start.spec.files.insert("conf".into(), format!("{}\n", start.run).into());
    launch(driver, start).await.unwrap();
    start.run += 1;
    end(driver, &start.spec.id).await.code
}

async fn files_last_until_the_container_changes(engine: &Engine, port: u32) {
    let node = Node::new(engine, "restarts");
    let (driver, mut start) = (node.open().await, run_of("counts", BUSYBOX, COUNT));
    start.spec.ports =
        (port..port + 3).map(|port| Port { name: format!("p{port}"), port }).collect();
    start.spec.resources = Some(Resources {
        memory_limit_bytes: 64 << 20,
        cpu_limit_milli: 1500,
        ..Resources::default()
    });
    assert_eq!(next(&driver, &mut start).await, 1);
    driver.sweep().await.unwrap();
    drop(driver);
    let driver = node.open().await;
    start.spec.spec_version += 1;
    assert_eq!(next(&driver, &mut start).await, 2);
    start.spec.env.insert("RELEASE".into(), "2".into());
    assert_eq!(next(&driver, &mut start).await, 1);
    set(&mut start.spec, &json!({"container": {"freshOnRestart": true}}));
    assert_eq!(next(&driver, &mut start).await, 1);
    node.sweep_down_to(&driver, 0).await;
    assert_eq!(output(&driver, "counts"), "1\n2\n3\n4\n");
}

async fn a_sidecar_keeps_its_files_when_its_network_restarts(engine: &Engine) {
    let node = Node::new(engine, "joined");
    let driver = node.open().await;
    let (mut network, mut side) =
        (run_of("j._network", BUSYBOX, ""), run_of("j.side", BUSYBOX, COUNT));
    set(&mut side.spec, &json!({"role": "sidecar", "networkOf": "j._network"}));
    for (hostname, runs) in [("one", 1), ("one", 2), ("two", 1)] {
        set(&mut network.spec, &json!({"role": "network", "host": {"hostname": hostname}}));
        launch(&driver, &network).await.unwrap();
        assert_eq!(next(&driver, &mut side).await, runs);
        kill(&driver, "j._network").await;
        network.run += 1;
    }
    driver.remove("j._network").await.unwrap();
    driver.remove("j.side").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
}

async fn a_successor_gets_the_data_and_a_moved_tag_is_found(engine: &Engine) {
    let (tag, image) = ("127.0.0.1:5000/heir:1", Image::busybox().change("VOLUME /state"));
    engine.import(tag, &image);
    let node = Node::new(engine, "heirs");
    let driver = node.open().await;
    launch(&driver, &run_of("elder", tag, "echo order >/state/a; echo up; sleep 600"))
        .await
        .unwrap();
    until("the write", async || (output(&driver, "elder") == "up\n").then_some(())).await;
    let digest = driver.details("elder").await.unwrap().image_digest;
    assert_eq!(driver.moved_tag(tag, &digest).await, Ok(None));
    engine.import(tag, &image.change("ENV RELEASE=2"));
    let moved = driver.moved_tag(tag, &digest).await.unwrap().unwrap();

    let mut heir = run_of("heir", tag, "cat /state/a; rm /state/a; echo $RELEASE");
    super::container(&mut heir).digest = moved;
    set(&mut heir.spec, &json!({"container": {"imageVolumesOf": "elder"}}));
    assert_eq!(driver.start(heir.clone()).await.unwrap_err().code, "IMAGE_VOLUME_IN_USE");
    kill(&driver, "elder").await;
    driver.remove("elder").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
    assert_eq!(finish(&driver, &heir).await, "order\n2\n");
    assert_eq!(driver.conditions(), []);
    driver.remove("heir").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
    assert!(!engine.run(&["volume", "ls", "-q"]).contains("palisade-elder"));
}

async fn check(engine: &Engine, port: u32) {
    tokio::join!(
        files_last_until_the_container_changes(engine, port),
        a_sidecar_keeps_its_files_when_its_network_restarts(engine),
        a_successor_gets_the_data_and_a_moved_tag_is_found(engine),
    );
}

#[tokio::test]
async fn docker_keeps_files_and_data() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    check(&engine, 20_931).await;
}

#[tokio::test]
async fn podman_keeps_files_and_data() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    check(&engine, 20_935).await;
}
