//! `palisade up` with buildx and the containerd image store, on this machine and on a node.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use palisade_test_engine::Image;
use palisade_test_support::{Need, skip};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};

use crate::support::{Dev, finish, procs, until};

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
        return skip(Need::Program("a current Docker, with buildx"));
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

const NODE_COMPOSE: &str = "
name: remote
services:
  web:
    build: {context: app, target: '${STAGE:-web}', args: {WORD: argument}, secrets: [token], network: none}
    command: [sh, -c, 'trap exit TERM; sleep 600 & wait']
    x-palisade: {update: {minHealthy: 0s}}
secrets:
  token: {file: token}
";

const NODE_DOCKERFILE: &str = r#"
FROM remote-base AS web
ARG WORD
COPY . /app
RUN --mount=type=secret,id=token --mount=type=cache,target=/cache <<END
cat /app/code >>/cache/seen
echo $WORD $(cat /run/secrets/token) $(ls /app) $(cat /cache/seen) >/result
END

FROM remote-base AS stuck
RUN --mount=type=cache,target=/cache echo "cached: [$(ls /cache)]"; sleep 600
"#;

/// Restarts the first agent with that setting.
fn allow_builds(dev: &Dev) {
    let mut config = palisade_agent::config::Config::load(&dev.dir().join("agent-1")).unwrap();
    let docker = config.drivers.entry("docker".to_owned()).or_default();
    docker.insert("allowBuilds".to_owned(), true.into());
    config.save().unwrap();
    procs::kill(dev.pid("agent-1").unwrap());

    let api = dev.api();
    until("a node that builds", || {
        api.get(0, "/api/compute/uploads/builders").ok().filter(|response| response.status == 200)
    });
}

#[test]
fn up_builds_on_a_node_without_a_local_engine() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    if finish(Command::new("docker").args(["buildx", "version"])).code != 0 {
        return skip(Need::Program("a current Docker, with buildx"));
    }
    engine.import("remote-base", &Image::busybox().file("/purpose", "builds on a node"));

    let dev = Dev::with_engine(&engine.socket());
    let home = &dev.home;
    fs::create_dir(home.path().join("app")).unwrap();
    home.write("compose.yaml", NODE_COMPOSE);
    home.write("token", "secret");
    home.write("app/Dockerfile", NODE_DOCKERFILE);
    home.write("app/.dockerignore", "Dockerfile");
    let up = |code: &str| {
        home.write("app/code", code);
        let mut command = home.command(&["up", "--build-on", "cluster"]);
        command.env("PALISADE_BUILDER", "false");
        command
    };
    finish(&mut up("one")).says(&["docker.allowBuilds"]);

    let no_engine = format!("unix://{}", home.path().join("none.sock").display());
    finish(home.command(&["up"]).env("DOCKER_HOST", no_engine)).says(&["--build-on cluster"]);
    dev.palisade(&["api-token", "create", "ci", "--role", "app:shop", "--out", "ci.token"]).ok();
    finish(up("one").args(["--app", "shop", "--api-token-file", "ci.token"]))
        .says(&["cannot build on a node"]);

    allow_builds(&dev);
    finish(&mut up("one")).ok().says(&["building web on node-1"]);
    let again = finish(&mut up("one")).ok();
    let printed = again.stdout + &again.stderr;
    assert!(printed.contains("unchanged") && !printed.contains("building"), "{printed}");

    // Another app takes the node's only slot, and its client is killed.
    let log = home.path().join("stuck.log");
    let mut other = up("one");
    other.args(["--app", "other"]).env("STAGE", "stuck").stderr(fs::File::create(&log).unwrap());
    let mut client = other.spawn().unwrap();
    until("a build that sees no cache of another app (BUILD-1)", || {
        fs::read_to_string(&log).ok().filter(|output| output.contains("cached: []"))
    });
    client.kill().unwrap();
    client.wait().unwrap();

    finish(&mut up("two")).ok();
    let result = dev.palisade(&["exec", "web", "--", "cat", "/result"]).ok().stdout;
    assert_eq!(result, "argument secret code onetwo\n");
    dev.palisade(&["down"]).ok();
}
