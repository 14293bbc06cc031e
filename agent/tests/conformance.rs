//! The conformance suite, run against each built-in driver and engine, and against a third party's driver.

use std::sync::Arc;

use palisade_agent::driver::{ProcessDriver, SharedDriver, conformance};
use palisade_test_engine::{BUSYBOX, Engine};

use crate::{
    docker::{Node, in_container},
    support::{
        Rig,
        sandbox::{self, Sandbox},
        shim,
    },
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
    conformance::run_network(open().await, |spec| in_container(spec, BUSYBOX)).await;
    node.sweep_down_to(&node.open().await, 0).await;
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

#[tokio::test]
async fn a_third_party_driver_with_its_own_network_conforms() {
    let Some(_network) = sandbox::enter_network() else { return };
    let rig = Rig::new();
    let open = async || Arc::new(Sandbox::new(rig.dir.path())) as SharedDriver;
    conformance::run(open, sandbox::add_image).await;
    conformance::run_network(open().await, sandbox::add_image).await;
}
