//! `DOCKER-4` The data in an image's `VOLUME`.

use std::fs;

use palisade_agent::driver::{Driver, Start};
use palisade_test_engine::{Engine, Image};
use serde_json::json;

use super::{Node, end, finish, kill, launch, output, run_of};
use crate::{companions::set, support::until};

const IMAGE: &str = "127.0.0.1:5000/keeper:1";

fn import(engine: &Engine) {
    let image = Image::busybox().file("/state/seed", "seed\n");
    engine.import(IMAGE, &image.change("VOLUME /state/").change("VOLUME /empty"));
}

fn volumes(engine: &Engine) -> Vec<String> {
    engine.run(&["volume", "ls", "-q"]).lines().map(str::to_owned).collect()
}

async fn data_outlives_runs_and_its_instance(engine: &Engine) {
    import(engine);
    let node = Node::new(engine, "volumes");
    let driver = node.open().await;
    let first = run_of("db", IMAGE, "echo order >/state/orders; echo up; exec sleep 600");
    launch(&driver, &first).await.unwrap();
    until("the write", async || (output(&driver, "db") == "up\n").then_some(())).await;
    assert_eq!(driver.details("db").await.unwrap().image_volumes, ["/empty", "/state"]);
    kill(&driver, "db").await;
    driver.sweep().await.unwrap();
    drop(driver);

    let driver = node.open().await;
    let second = Start { run: 2, ..run_of("db", IMAGE, "cat /state/seed /state/orders") };
    assert_eq!(finish(&driver, &second).await, "up\nseed\norder\n");
    assert_eq!(driver.conditions(), []);

    // It leaves no data: only directories, another owner, and the mount point of a file.
    let mut idle = run_of(
        "idle",
        IMAGE,
        "mkdir /state/d /empty/d; chown nobody /state/seed; ! ls /state/orders",
    );
    idle.spec.working_dir = "/state".into();
    idle.spec.files.insert("conf".into(), b"text".to_vec());
    finish(&driver, &idle).await;
    assert_eq!(volumes(engine).len(), 4);
    driver.remove("idle").await.unwrap();
    driver.remove("db").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
    drop(driver);

    let (driver, kept) = (node.open().await, volumes(engine));
    assert_eq!(kept.len(), 1, "{kept:?}");
    let message = driver.conditions().remove(0).message;
    assert!(message.ends_with(&format!("{} (/state of web)", kept[0])), "{message}");
    engine.run(&["volume", "rm", &kept[0]]);
    driver.sweep().await.unwrap();
    assert_eq!(driver.conditions(), []);
}

/// With the container and the record that release 0.2.0 makes.
async fn an_anonymous_volume_is_adopted(engine: &Engine) {
    let node = Node::new(engine, "adopts");
    let name = "palisade-old-old";
    let labels =
        ["palisade.node=adopts", "palisade.instance=old", "palisade.container=palisade-old-old"];
    let mut args = vec!["run", "-d", "--name", name];
    args.extend(labels.iter().flat_map(|label| ["--label", label]));
    let container =
        engine.run(&[&args[..], &[IMAGE, "sh", "-c", "echo order >/state/orders"]].concat());
    engine.run(&["wait", name]);
    let dir = node.context.dir.join("instances/old");
    fs::create_dir_all(&dir).unwrap();
    let record =
        json!({"id": "old", "run": 1, "container": container, "pid": 1, "socket": engine.socket()});
    fs::write(dir.join("record.json"), record.to_string()).unwrap();

    let driver = node.open().await;
    end(&driver, "old").await;
    let second = Start { run: 2, ..run_of("old", IMAGE, "cat /state/orders; rm /state/orders") };
    assert_eq!(finish(&driver, &second).await, "order\n");
    driver.remove("old").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
    assert_eq!((volumes(engine), driver.conditions()), (vec![], vec![]));
}

async fn a_pruned_volume_stops_the_start(engine: &Engine) {
    let node = Node::new(engine, "pruned");
    let (driver, mut start) = (node.open().await, run_of("pruned", IMAGE, "cat /state/seed"));
    set(&mut start.spec, &json!({"container": {"keepsImageVolumes": true}}));
    finish(&driver, &start).await;
    driver.remove_exited().await.unwrap();
    let names = volumes(engine);
    engine.run(&["volume", "rm", &names[0], &names[1]]);
    driver.sweep().await.unwrap();
    start.run = 2;
    for _ in &names {
        let refusal = launch(&driver, &start).await.unwrap_err();
        assert_eq!(refusal.code, "VOLUME_MISSING");
        let advice = refusal.message.split('`').nth(1).unwrap();
        engine.run(&Vec::from_iter(advice.split(' ').skip(1)));
    }
    assert_eq!(finish(&driver, &start).await, "seed\nseed\n");
    driver.remove_exited().await.unwrap();
    engine.run(&["volume", "rm", &names[0], &names[1]]);
}

#[tokio::test]
async fn docker_keeps_what_was_written_to_a_volume_of_the_image() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    data_outlives_runs_and_its_instance(&engine).await;
    an_anonymous_volume_is_adopted(&engine).await;
    a_pruned_volume_stops_the_start(&engine).await;
}

#[tokio::test]
async fn podman_keeps_what_was_written_to_a_volume_of_the_image() {
    let Some(engine) = palisade_test_engine::podman_alone() else { return };
    data_outlives_runs_and_its_instance(&engine).await;
    an_anonymous_volume_is_adopted(&engine).await;
    a_pruned_volume_stops_the_start(&engine).await;
}
