//! Who has a name that several containers ask for.

use palisade_agent::driver::Driver;
use palisade_history_wire::APP_LABEL;
use palisade_node_config::instance::CONTAINER_NAME_LABEL;
use palisade_test_engine::{BUSYBOX, Engine};

use super::{Node, kill, launch, run_of};
use crate::support::until;

async fn a_name_stays_in_its_app(engine: &Engine) {
    let project = "com.docker.compose.project=my_shop";
    let old =
        engine.run(&["create", "--name", "given", "--label", project, BUSYBOX, "sleep", "600"]);
    let starts =
        [("holder", "my-shop"), ("rival", "blog"), ("heir", "my-shop")].map(|(id, app)| {
            let mut start = run_of(id, BUSYBOX, "sleep 600");
            start.spec.labels.insert(CONTAINER_NAME_LABEL.into(), "given".into());
            start.spec.labels.insert(APP_LABEL.into(), app.into());
            start
        });
    let node = Node::new(engine, "names");
    let driver = node.open().await;
    driver.follow(&Vec::from_iter(starts.iter().map(|start| start.spec.clone())));
    let is_named = async |filter: &str, name: &str| {
        until(name, async || {
            driver.sweep().await.unwrap();
            let names = engine.run(&["ps", "-a", "--filter", filter, "--format", "{{.Names}}"]);
            (names == name).then_some(())
        })
        .await;
    };

    for start in &starts {
        launch(&driver, start).await.unwrap();
        is_named("label=palisade.instance=holder", "given").await;
    }
    is_named(&format!("id={old}"), "given-before-palisade").await;
    let warning = driver.details("rival").await.unwrap().warning.unwrap();
    assert_eq!(warning.code, "CONTAINER_NOT_RENAMED");

    kill(&driver, "holder").await;
    is_named("label=palisade.instance=heir", "given").await;
    kill(&driver, "heir").await;
    is_named("label=palisade.instance=rival", "palisade-rival-rival").await;

    engine.run(&["start", &old]);
    is_named(&format!("id={old}"), "given").await;
    kill(&driver, "rival").await;
    engine.run(&["kill", &old]);
    engine.run(&["rm", "-f", &old]);
}

#[tokio::test]
async fn a_name_stays_in_its_app_on_docker() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    a_name_stays_in_its_app(&engine).await;
}

#[tokio::test]
async fn a_name_stays_in_its_app_on_podman() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    a_name_stays_in_its_app(&engine).await;
}
