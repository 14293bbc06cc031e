//! The conformance suite, run against each built-in driver and engine.

use std::sync::Arc;

use palisade_agent::driver::{ProcessDriver, SharedDriver, conformance};
use palisade_test_engine::{BUSYBOX, Engine};

use crate::{
    docker::{Node, in_container},
    support::{Rig, shim},
};

#[tokio::test]
async fn the_process_driver_conforms() {
    let rig = Rig::new();
    let root = rig.dir.path().join("instances");
    let open = async || Arc::new(ProcessDriver::new(&root, shim())) as SharedDriver;
    conformance::run(open, |_| {}).await;
}

async fn containers_conform(engine: &Engine, node: &str) {
    let node = Node::new(engine, node);
    let open = async || Arc::new(node.open().await) as SharedDriver;
    conformance::run(open, |spec| in_container(spec, BUSYBOX)).await;
    assert_eq!(node.containers(), 0);
}

#[tokio::test]
async fn the_docker_driver_conforms_on_docker() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    containers_conform(&engine, "conformance").await;
}

#[tokio::test]
async fn the_docker_driver_conforms_on_podman() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    containers_conform(&engine, "conformance").await;
}
