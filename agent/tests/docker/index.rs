//! Tags that have an index of images for several architectures.

use std::{
    io::{self, Write},
    net::TcpStream,
};

use palisade_agent::driver::Driver;
use palisade_node_config::uploads::image_architecture;
use palisade_test_engine::{Engine, Image, REGISTRY};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Node, finish, run_of};

const IMAGE: &str = "application/vnd.oci.image.manifest.v1+json";
const IMAGE_OF_DOCKER: &str = "application/vnd.docker.distribution.manifest.v2+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";

fn manifest(method: &str, repository: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(REGISTRY).unwrap();
    let headers = format!(
        "Accept: {IMAGE}, {IMAGE_OF_DOCKER}\r\nContent-Type: {INDEX}\r\nContent-Length: {}",
        body.len()
    );
    write!(stream, "{method} /v2/{repository}/manifests/1 HTTP/1.0\r\n{headers}\r\n\r\n{body}")
        .unwrap();
    let response = io::read_to_string(stream).unwrap();
    assert!(response.starts_with("HTTP/1.0 20"), "{response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn digest(text: &str) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(text)))
}

async fn pins_the_index(engine: &Engine) {
    let [both, single] = ["both", "single"].map(|name| format!("{REGISTRY}/{name}"));
    let tags = [&both, &single].map(|name| format!("{name}:1"));
    engine.import(&tags[0], &Image::busybox().file("/version", "index"));
    engine.run(&["tag", &tags[0], &tags[1]]);
    tags.iter().for_each(|tag| _ = engine.run(&["push", tag]));
    engine.run(&["rmi", &tags[0], &tags[1]]);
    let own = manifest("GET", "both", "");
    let entry = json!({
        "mediaType": serde_json::from_str::<Value>(&own).unwrap()["mediaType"], "digest": digest(&own), "size": own.len(),
        "platform": {"os": "linux", "architecture": image_architecture(std::env::consts::ARCH)},
    });
    // Engines sort digests, so the index must not come first.
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [entry]});
    let padded = (0..1000).map(|spaces| format!("{index}{}", " ".repeat(spaces)));
    let index = padded.max_by_key(|text| digest(text)).unwrap();
    manifest("PUT", "both", &index);
    engine.run(&["pull", &format!("{both}@{}", digest(&own))]);

    let node = Node::new(engine, "index");
    let driver = node.open().await;
    for (id, name, pinned) in
        [("both", both, index), ("single", single, manifest("GET", "single", ""))]
    {
        finish(&driver, &run_of(id, &format!("{name}:1"), "true")).await;
        assert_eq!(
            driver.details(id).await.unwrap().image_digest,
            format!("{name}@{}", digest(&pinned))
        );
    }
}

#[tokio::test]
async fn docker_pins_the_index_of_a_tag() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    pins_the_index(&engine).await;
}

#[tokio::test]
async fn podman_pins_the_index_of_a_tag() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    pins_the_index(&engine).await;
}
