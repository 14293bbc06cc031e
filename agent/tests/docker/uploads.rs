//! Images that are loaded from uploads.

use std::{fs, process::Command};

use palisade_agent::{driver::Driver, uploads::Uploads};
use palisade_node_config::uploads::UploadId;
use palisade_test_engine::{Engine, Image};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Node, container, finish, launch, run_of};

/// Puts a blob of tenant `a` on the node, and returns its digest.
fn store(node: &Node, blob: &[u8]) -> String {
    let (dir, hash) = (node.context.dir.join("uploads/a.blobs"), hex::encode(Sha256::digest(blob)));
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(&hash), blob).unwrap();
    format!("sha256:{hash}")
}

fn config(architecture: &str, layers: &[&String]) -> Value {
    json!({
        "architecture": architecture, "os": "linux", "config": { "Env": ["PATH=/bin"] },
        "rootfs": { "type": "layers", "diff_ids": layers },
    })
}

async fn loads_for_one_tenant(engine: &Engine) {
    let mut node = Node::new(engine, "uploads").with("imageKeepSeconds", 0);
    node.context.uploads = Some(Uploads::new(&node.context.dir));
    let files = Image::busybox().file("/version", "uploaded\n");
    let layer = store(
        &node,
        &Command::new("tar").arg("-cC").arg(files.root()).arg(".").output().unwrap().stdout,
    );
    let own = palisade_node_config::uploads::image_architecture(std::env::consts::ARCH);
    let digest = store(&node, config(own, &[&layer]).to_string().as_bytes());
    let foreign = store(&node, config("mips", &[&layer]).to_string().as_bytes());
    let run = |id: &str, digest: &str, tenant: &str| {
        let image = UploadId::wire_image(&format!("palisade.local/web@{digest}"), tenant);
        run_of(id, &image, "cat /version")
    };
    let driver = node.open().await;
    assert_eq!(finish(&driver, &run("own", &digest, "a")).await, "uploaded\n");
    let reported = driver.details("own").await.unwrap().image_digest;
    assert_eq!(reported, format!("palisade.local/web@{digest}"));
    let refused = launch(&driver, &run("foreign", &foreign, "a")).await.unwrap_err();
    assert_eq!(refused.code, "IMAGE_WRONG_PLATFORM", "{refused}");

    let refused = launch(&driver, &run("other", &digest, "b")).await.unwrap_err();
    assert_eq!(refused.code, "UPLOAD_UNAVAILABLE", "{refused}");
    let mut by_id = run_of("by-id", "127.0.0.1:5000/absent:1", "true");
    container(&mut by_id).digest.clone_from(&digest);
    launch(&driver, &by_id).await.unwrap_err();

    let tag = format!("palisade.local/tenant/a:{}", &digest["sha256:".len()..]);
    let has_it =
        || engine.command().args(["image", "inspect", &tag]).output().unwrap().status.success();
    assert!(has_it());
    driver.remove_exited().await.unwrap();
    crate::support::until("the removal of the image", async || {
        driver.sweep().await.unwrap();
        (!has_it()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn docker_loads_an_upload_for_its_tenant_only() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    loads_for_one_tenant(&engine).await;
}

#[tokio::test]
async fn podman_loads_an_upload_for_its_tenant_only() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    loads_for_one_tenant(&engine).await;
}
