//! Pulls, credentials, digests and image collection.

use futures::future::join_all;
use palisade_agent::driver::{Driver, SecretValue, Start};
use palisade_proto::agent::{PullPolicy, SecretUse};
use palisade_test_engine::{
    CREDENTIALS, Engine, Image, PRIVATE_REGISTRY, REGISTRY, SPARE_REGISTRY,
};
use tokio::net::TcpListener;

use super::{Node, container, end, finish, launch, run_of};

fn push(engine: &Engine, name: &str, content: &str) -> String {
    let name = format!("{REGISTRY}/{name}");
    engine.push(&name, &Image::busybox().file("/version", content));
    name
}

fn has(engine: &Engine, image: &str) -> bool {
    engine.command().args(["image", "inspect", image]).output().unwrap().status.success()
}

fn with_login(mut start: Start, tenant: &str, login: &str) -> Start {
    container(&mut start).pull_secret = "pull=".into();
    let secret = SecretUse { tenant: tenant.into(), name: "login".into(), revision: 1 };
    start.spec.secret_env.insert("pull=".into(), secret);
    start.secrets.insert("pull=".into(), SecretValue::new(login.into()));
    start
}

async fn tags_and_digests(engine: &Engine) {
    let node = Node::new(engine, "digests");
    let driver = node.open().await;
    let image = push(engine, "moving:1", "one");
    let run = |id: &str| run_of(id, &image, "cat /version; echo");
    let mut never = run("never");
    container(&mut never).set_pull(PullPolicy::PullNever);
    assert_eq!(launch(&driver, &never).await.unwrap_err().code, "IMAGE_NOT_FOUND");
    let typo = launch(&driver, &run_of("typo", &format!("{image}x"), "true")).await.unwrap_err();
    assert_eq!(typo.code, "IMAGE_NOT_FOUND", "{typo}");

    let both = [run("first"), run("second")];
    assert_eq!(join_all(both.iter().map(|one| finish(&driver, one))).await, ["one\n", "one\n"]);
    let log = engine.log("registry-5000");
    // A push asks for the manifest too, before it is there.
    let is_pull = |line: &&str| line.contains(" /v2/moving/manifests/1 HTTP/1.1\" 200 ");
    assert_eq!(log.lines().filter(is_pull).count(), 1, "one pull is shared: {log}");
    let digest = driver.details("first").await.unwrap().image_digest;
    assert!(digest.starts_with(&format!("{REGISTRY}/moving@sha256:")), "{digest}");

    push(engine, "moving:1", "two");
    let mut always = run("always");
    container(&mut always).set_pull(PullPolicy::PullAlways);
    assert_eq!(finish(&driver, &always).await, "two\n");
    always.spec.id = "pinned".into();
    container(&mut always).digest.clone_from(&digest);
    assert_eq!(finish(&driver, &always).await, "one\n");
    assert_eq!(driver.details("pinned").await.unwrap().image_digest, digest);
}

#[tokio::test]
async fn docker_pulls_once_and_a_digest_wins_over_a_tag() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    tags_and_digests(&engine).await;
}

#[tokio::test]
async fn podman_pulls_once_and_a_digest_wins_over_a_tag() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    tags_and_digests(&engine).await;
}

async fn local_images(engine: &Engine) {
    let node = Node::new(engine, "built");
    let driver = node.open().await;
    let name = format!("{REGISTRY}/built:1");
    let run = |id: &str, digest: &str| {
        let mut start = run_of(id, &name, "cat /version; echo");
        container(&mut start).digest = digest.to_owned();
        start
    };
    engine.import(&name, &Image::busybox().file("/version", "one"));
    finish(&driver, &run("built", "")).await;
    let digest = driver.details("built").await.unwrap().image_digest;
    engine.import(&name, &Image::busybox().file("/version", "two"));
    assert_eq!(finish(&driver, &run("pinned", &digest)).await, "one\n");

    let other = run("other", &format!("sha256:{}", "0".repeat(64)));
    assert_eq!(launch(&driver, &other).await.unwrap_err().code, "IMAGE_DIGEST_MISMATCH");
    assert!(!engine.log("registry-5000").contains("/v2/built/"), "nothing is pulled");
}

#[tokio::test]
async fn docker_finds_a_local_image_after_its_tag_has_moved() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    local_images(&engine).await;
}

#[tokio::test]
async fn podman_finds_a_local_image_after_its_tag_has_moved() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    local_images(&engine).await;
}

async fn private_images(engine: &Engine) {
    let node = Node::new(engine, "private");
    let driver = node.open().await;
    push(engine, "private:1", "private");
    let run = |id: &str| run_of(id, &format!("{PRIVATE_REGISTRY}/private:1"), "env");
    let refused = launch(&driver, &run("denied")).await.unwrap_err();
    assert_eq!(refused.code, "IMAGE_PULL_DENIED", "{refused}");
    let env = finish(&driver, &with_login(run("owner"), "acme", CREDENTIALS)).await;
    assert!(env.contains("PALISADE_NODE") && !env.contains("sesame"), "{env}");
    // The node has the image now, which gives others no right to it.
    for start in [run("anonymous"), with_login(run("wrong"), "other", "tester:canary")] {
        let refused = launch(&driver, &start).await.unwrap_err();
        assert_eq!(refused.code, "IMAGE_PULL_DENIED", "{refused}");
        assert!(!refused.message.contains("canary"));
    }
}

#[tokio::test]
async fn docker_gives_a_private_image_only_to_those_with_credentials() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    private_images(&engine).await;
}

#[tokio::test]
async fn podman_gives_a_private_image_only_to_those_with_credentials() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    private_images(&engine).await;
}

#[tokio::test]
async fn a_registry_that_hangs_or_fails_halfway_fails_every_waiter() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "hangs").with("pullStallSeconds", 3);
    let driver = node.open().await;
    let _silent = TcpListener::bind(SPARE_REGISTRY).await.unwrap();
    let both = ["a", "b"].map(|id| run_of(id, &format!("{SPARE_REGISTRY}/hangs:1"), "true"));
    let pending = driver.start(both[0].clone()).await.unwrap_err();
    assert_eq!(pending.message, format!("pulling {SPARE_REGISTRY}/hangs:1"));
    for result in join_all(both.iter().map(|one| launch(&driver, one))).await {
        assert_eq!(result.unwrap_err().code, "IMAGE_PULL_STALLED");
    }

    // The engine has sent the status 200 by the time that it misses a layer.
    let image = push(&engine, "broken:1", "broken");
    let registry = engine.socket().with_file_name("registry");
    std::fs::remove_dir_all(registry.join("docker/registry/v2/repositories/broken/_layers"))
        .unwrap();
    let node = Node::new(&engine, "broken");
    let failed = launch(&node.open().await, &run_of("c", &image, "true")).await.unwrap_err();
    assert_eq!(failed.code, "IMAGE_PULL_FAILED", "{failed}");
}

#[tokio::test]
async fn only_unused_images_that_this_node_pulled_are_collected() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "collects");
    let driver = node.open().await;
    let [unused, used] = ["unused", "used"].map(|name| push(&engine, &format!("{name}:1"), name));
    let local = format!("{REGISTRY}/local:1");
    engine.import(&local, &Image::busybox().change(r#"CMD ["echo", "of the image"]"#));
    let mut plain = run_of("local", &local, "");
    plain.spec.command.clear();
    container(&mut plain).entrypoint_len = 0;
    assert_eq!(finish(&driver, &plain).await, "of the image\n");
    finish(&driver, &run_of("unused", &unused, "true")).await;
    driver.remove_exited().await.unwrap();
    launch(&driver, &run_of("used", &used, "sleep 600")).await.unwrap();
    driver.sweep().await.unwrap();
    assert!(has(&engine, &unused), "it is not old yet");

    drop(driver);
    let node = node.with("imageKeepSeconds", 0);
    let driver = node.open().await;
    driver.sweep().await.unwrap();
    assert_eq!([&unused, &used, &local].map(|image| has(&engine, image)), [false, true, true]);
    driver.kill("used").await.unwrap();
    end(&driver, "used").await;
    driver.remove("used").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
    assert!(!has(&engine, &used));
}
