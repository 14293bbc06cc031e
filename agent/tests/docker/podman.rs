//! Where Podman's defaults and API differ from Docker's.

use std::{fs, net::IpAddr};

use palisade_agent::driver::Driver;
use palisade_proto::agent::{PullPolicy, Resources};
use palisade_test_engine::{BUSYBOX, Image};
use serde_json::json;

use super::{Node, container, finish, kill, launch, run_of};
use crate::{companions::set, support::until};

#[tokio::test]
async fn an_images_health_check_is_found() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    let (name, text) = ("localhost/sick:1", "FROM scratch\nCOPY . /\nHEALTHCHECK CMD [\"false\"]");
    let image = Image::busybox().file("/Dockerfile", text);
    let mut build = engine.command();
    build.env("DOCKER_BUILDKIT", "0").args(["build", "-t", name]).arg(image.root());
    let built = build.output().unwrap();
    assert!(built.status.success(), "{built:?}");
    let node = Node::new(&engine, "sick");
    let (driver, mut start) = (node.open().await, run_of("sick", name, "true"));
    set(&mut start.spec, &json!({"container": {"imageHealthCheck": true}}));
    finish(&driver, &start).await;
    let details = format!("{:?}", driver.details("sick").await.unwrap());
    assert!(details.contains(r#"command: ["false"]"#), "{details}");
}

#[tokio::test]
async fn the_node_has_an_address_and_any_user_binds_port_80() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    let node = Node::new(&engine, "gateway");
    let text = "httpd -p 80 2>&1; awk '/the-node/ {print $1}' /etc/hosts";
    let mut start = run_of("gateway", BUSYBOX, text);
    start.spec.user = "nobody".into();
    set(&mut start.spec, &json!({"host": {"extraHosts": {"the-node": "host-gateway"}}}));
    let seen = finish(&node.open().await, &start).await;
    assert!(seen.trim().parse::<IpAddr>().is_ok_and(|one| !one.is_loopback()), "{seen}");
}

#[tokio::test]
async fn a_name_without_a_registry_finds_an_image_that_was_built_on_the_node() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    engine.import("localhost/short:1", &Image::busybox().file("/version", "short"));
    let node = Node::new(&engine, "short");
    let (driver, mut start) = (node.open().await, run_of("short", "docker.io/short:1", "true"));
    container(&mut start).set_pull(PullPolicy::PullNever);
    assert_eq!(launch(&driver, &start).await.unwrap_err().code, "IMAGE_NOT_FOUND");
    container(&mut start).image = "short:1".into();
    finish(&driver, &start).await;
    let digest = driver.details("short").await.unwrap().image_digest;
    assert_eq!(driver.moved_tag("short:1", &digest).await, Ok(None));
    engine.import("localhost/short:1", &Image::busybox().file("/version", "shorter"));
    assert!(driver.moved_tag("short:1", &digest).await.unwrap().is_some());
    let pulled = format!("docker.io/library/short@sha256:{}", "a".repeat(64));
    assert_eq!(driver.moved_tag("short:1", &pulled).await, Ok(None));
}

#[tokio::test]
async fn a_running_container_grows_and_shrinks_again() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    let node = Node::new(&engine, "grows");
    let (driver, mut start) = (node.open().await, run_of("grows", BUSYBOX, "exec sleep 600"));
    let size = |memory_limit_bytes| Some(Resources { memory_limit_bytes, ..Resources::default() });
    start.spec.resources = size(30 << 20);
    launch(&driver, &start).await.unwrap();
    for bytes in [90 << 20, 30 << 20] {
        start.spec.resources = size(bytes);
        driver.resize(&start.spec).unwrap().await.unwrap();
        let text = format!(
            "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes | grep -x {bytes}"
        );
        assert_eq!(driver.exec("grows", vec!["sh".into(), "-c".into(), text]).await, Ok(0));
    }
    kill(&driver, "grows").await;
}

/// `DOCKER-2`
#[tokio::test]
async fn a_node_changes_its_engine_only_when_no_container_runs() {
    let Some(docker) = palisade_test_engine::docker() else { return };
    let Some(podman) = palisade_test_engine::podman() else { return };
    let node = Node::new(&podman, "switch");
    let old = node.context.dir.with_file_name("socket");
    std::os::unix::fs::symlink(podman.socket(), &old).unwrap();
    let node = node.with("socket", old.to_str().unwrap());
    launch(&node.open().await, &run_of("switch", BUSYBOX, "exec sleep 600")).await.unwrap();
    let says = |driver: &dyn Driver, text: &str| {
        driver.conditions().iter().any(|one| one.message.contains(text))
    };

    let node = node.with("socket", docker.socket().to_str().unwrap());
    let driver = node.open().await;
    assert_eq!(driver.exec("switch", vec!["true".into()]).await, Ok(0));
    assert!(says(&driver, "still uses"));
    drop(driver);

    fs::remove_file(&old).unwrap();
    let driver = node.open_without_waiting().await;
    until("the refusal", async || says(&driver, "still runs").then_some(())).await;
    assert!(!driver.is_available());
    drop(driver);

    // The same engine at another path.
    let node = node.with("socket", podman.socket().to_str().unwrap());
    kill(&node.open().await, "switch").await;
    let node = node.with("socket", docker.socket().to_str().unwrap());
    assert!(!says(&node.open().await, "still"));
}
