//! `palisade up` with buildx and the containerd image store.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use palisade_test_engine::Image;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};

use crate::support::{Dev, finish, lacks_tool, skipped};

const COMPOSE: &str = "
name: built
services:
  web:
    build: app
    command: [sh, -c, 'trap exit TERM; sleep 600 & wait']
    x-palisade: {update: {minHealthy: 0s}}
";

/// Lets another image take the tag as soon as the build has ended.
const OVERTAKEN: &str = r#"#!/bin/sh
docker "$@" || exit
[ "$1 $2" != "build --iidfile" ] || docker tag builders-base built-web
"#;

#[test]
fn up_deploys_what_buildx_has_built() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let host = format!("unix://{}", engine.socket().display());
    let docker =
        |args: &[&str]| finish(Command::new("docker").args(args).env("DOCKER_HOST", &host));
    let has_store = docker(&["info"]).ok().stdout.contains("io.containerd.snapshotter");
    if !has_store || docker(&["buildx", "version"]).code != 0 {
        let tools = "buildx and the containerd image store; run it through .ci/docker-unstable";
        lacks_tool(tools);
        return skipped(&format!("it needs {tools}"));
    }

    let dev = Dev::with_engine(&engine.socket());
    let (home, context) = (&dev.home, dev.home.path().join("app"));
    fs::create_dir(&context).unwrap();
    home.write("compose.yaml", COMPOSE);
    let up = |code: &str, variables: &[(&str, &str)]| {
        home.write("app/code", code);
        finish(home.command(&["up"]).env("DOCKER_HOST", &host).envs(variables.iter().copied()))
    };
    let running = || dev.palisade(&["exec", "web", "--", "cat", "/code"]).ok().stdout;

    // The store keeps an imported layer as it is. Its extra file makes sure that the engine has no other form of it.
    let base = Image::busybox().file("/compression", "zstd");
    let layer = Command::new("tar").arg("-C").arg(base.root()).args(["-c", "."]).output().unwrap();
    let layer = compress_to_vec(&layer.stdout[..], CompressionLevel::Uncompressed);
    docker(&["import", home.write("layer.tar.zst", layer).to_str().unwrap(), "builders-base"]).ok();
    home.write("app/Dockerfile", "FROM builders-base\nCOPY code /code\n");
    up("one", &[]).ok();
    assert_eq!(running(), "one");
    let saved = docker(&["save", "built-web"]).ok().stdout;
    assert!(saved.contains("tar.zstd") || saved.contains("tar+zstd"), "no layer has that type");

    // With this variable, the engine's own builder needs `--load` as the others do.
    up("two", &[("BUILDX_NO_DEFAULT_LOAD", "1")]).ok();
    assert_eq!(running(), "two");

    let builder = home.write("builder", OVERTAKEN);
    fs::set_permissions(&builder, fs::Permissions::from_mode(0o755)).unwrap();
    let overtaken = up("three", &[("PALISADE_BUILDER", builder.to_str().unwrap())]);
    // Buildx 0.36 and later report an id that needs no tag.
    if overtaken.code == 0 {
        assert_eq!(running(), "three");
    } else {
        overtaken.says(&["does not name the image that was just built"]);
        assert_eq!(running(), "two");
    }
    dev.palisade(&["down"]).ok();
}
