//! `app run`, the flags of `exec`, and `cp`.

use std::{
    fs::{self, File},
    os::unix::fs::{PermissionsExt, symlink},
};

use palisade_test_engine::{Engine, Image};
use palisade_test_support::has_root;

use crate::support::{Dev, Out, finish, list, until};

const COMPOSE: &str = "
name: shop
services:
  web:
    image: one-offs
    pull_policy: never
    entrypoint: [env, VIA=entrypoint]
    command: [sh, -c, 'trap exit TERM; echo served >/tmp/index.html; httpd -f -p 80 -h /tmp & wait']
    environment: {COLOR: red, SIZE: small}
    expose: [80]
    tmpfs: [/memory, /app/cache]
    volumes: ['data:/data', /scratch]
    x-palisade: {update: {minHealthy: 0s}}
  tool:
    image: one-offs
    pull_policy: never
    profiles: [tools]
    command: [sh, -c, 'cat /data/note; wget -qO- web']
    volumes: ['data:/data']
volumes: {data: {}}
";

fn palisade(dev: &Dev, line: &str) -> Out {
    dev.home.palisade(&shlex::split(line).unwrap())
}

#[track_caller]
fn prints(dev: &Dev, line: &str, expected: &str) {
    assert_eq!(palisade(dev, line).ok().stdout.trim_end(), expected, "{line}");
}

fn with_input(dev: &Dev, line: &str, input: impl AsRef<[u8]>) -> Out {
    let input = File::open(dev.home.write("input", input)).unwrap();
    finish(dev.home.command(&shlex::split(line).unwrap()).stdin(input))
}

#[test]
fn a_service_on_docker_takes_commands_and_files() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let dev = shop(&engine);
    let script = "cat >note; touch /scratch/new; echo $VIA $COLOR $SIZE; wget -qO- web; echo oops >&2; exit 7";
    let ran = with_input(
        &dev,
        &format!("app run --rm -e SIZE=big -w /data web sh -c '{script}'"),
        "hello",
    );
    assert_eq!(ran.ends(7).says(&["oops"]).stdout, "entrypoint red big\nserved\n");
    prints(&dev, "exec web sh -c 'cat /data/note; ls /scratch'", "hello");
    prints(&dev, "app run tool", "helloserved");
    prints(&dev, "app run -u nobody --entrypoint id web -u", "65534");
    until("only the service's volumes", || {
        (list(&dev.json(&["volume", "ls"]), "").len() == 2).then_some(())
    });
    palisade(&dev, "run web ls -l").ends(2).says(&["palisade app run"]);
    compose_controls_it(&dev);
    palisade(&dev, "down --volumes").ok();
}

fn compose_controls_it(dev: &Dev) {
    let ran =
        with_input(dev, "compose run --rm -v ./app:/x:ro web sh -c 'cat; ls /x; exit 3'", "in ");
    assert_eq!(ran.ends(3).stdout, "in cache\n");

    palisade(dev, "compose exec -d web no-such-program").says(&["cannot start the command"]);
    let script = "until [ -e /tmp/go ]; do sleep 0.1; done; touch /tmp/done";
    prints(dev, &format!("compose exec -d --index 1 web sh -c '{script}'"), "");
    palisade(dev, "instance exec web -- touch /tmp/go").ok();
    until("the detached command", || {
        palisade(dev, "compose exec -T web ls /tmp").stdout.contains("done").then_some(())
    });

    prints(dev, "compose kill web", "");
    let status = dev.json(&["instance", "show", "web"])["status"].take();
    assert_eq!(status["phase"], "stopped");
    assert!(status["lastExit"]["signal"] == 9 || status["lastExit"]["code"] == 137, "{status}");
    prints(dev, "compose start", "");
    prints(dev, "compose exec web cat /data/note", "hello");
}

#[test]
fn a_service_on_podman_takes_commands_and_files() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    palisade(&shop(&engine), "down --volumes").ok();
}

/// Deploys the app, and checks what differs between engines.
fn shop(engine: &Engine) -> Dev {
    engine.import("one-offs", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());
    dev.home.write("compose.yaml", COMPOSE);
    palisade(&dev, "up").ok();
    let line = "exec -u nobody -e SIZE=big -w /tmp web sh -c 'echo $(id -u) $COLOR $SIZE $PWD'";
    prints(&dev, line, "65534 red big /tmp");
    palisade(&dev, "cp compose.yaml web:/memory/").ok();
    prints(&dev, "exec web ls /memory", "compose.yaml");
    palisade(&dev, "exec web touch /app/cache/out").ok();
    palisade(&dev, "cp web:/app .").ok();
    let cache = dev.home.path().join("app/cache");
    fs::rename(cache.join("out"), cache.join("in")).unwrap();
    palisade(&dev, "cp app web:/").ok();
    prints(&dev, "exec web ls /app/cache", "in\nout");
    palisade(&dev, "exec web rm /bin/tar").ok();
    palisade(&dev, "cp compose.yaml web:/app").ok();
    files_are_copied(&dev, "web:/data");
    dev
}

fn files_are_copied(dev: &Dev, there: &str) {
    let local = |name: &str| dev.home.path().join(name);
    let cp = |line: &str| palisade(dev, &format!("cp {}", line.replace('@', there)));
    fs::create_dir_all(local("tree/sub")).unwrap();
    let content = "x".repeat(2 << 20);
    dev.home.write("tree/sub/a b", &content);
    symlink("sub", local("tree/link")).unwrap();
    for line in [
        "tree @",
        "tree/. @/tree/link",
        "'tree/sub/a b' @/one",
        "@/tree new",
        "@/tree/link/. new",
        "@/one two",
    ] {
        cp(line).ok();
    }
    let archive = dev.home.command(&["cp", &format!("{there}/one"), "-"]).output().unwrap();
    with_input(dev, &format!("cp - {there}/tree"), archive.stdout).ok();
    cp("@/tree/one new").ok();
    for name in ["new/sub/sub/a b", "new/a b", "two", "new/one"] {
        assert!(fs::read_to_string(local(name)).unwrap() == content, "{name}");
    }
    assert!(local("new/link").is_symlink());
    cp("@/none .").ends(3).says(&["does not exist"]);
    cp("two @/none/two").ends(3).says(&["no directory"]);
    cp("tree @/one").ends(4).says(&["not a directory"]);
}

#[test]
fn an_isolated_tenant_gets_everything_but_another_user() {
    if !has_root() {
        return;
    }
    let dev = Dev::small();
    fs::set_permissions(dev.home.path(), fs::Permissions::from_mode(0o711)).unwrap();
    palisade(&dev, "tenant create acme").ok();
    let spec =
        "{name: web, task: {command: [sleep, '600'], env: {A: a}}, update: {minHealthy: 0s}}";
    dev.home.write("web.yaml", spec);
    palisade(&dev, "up -f web.yaml --app shop --tenant acme").ok();
    let show = "sh -c 'echo $A $B $PWD'";
    prints(&dev, &format!("instance exec -e B=b -w /usr shop-web-1 -- {show}"), "a b /usr");
    prints(
        &dev,
        &format!("app run --app shop --tenant acme -e B=b -w /usr web {show}"),
        "a b /usr",
    );
    palisade(&dev, "app run --app shop --tenant acme web no-such-program").ends(127);
    palisade(&dev, "exec -u root shop-web id").ends(5).says(&["isolated"]);
    palisade(&dev, "app run --app shop --tenant acme -u root web id")
        .ends(2)
        .says(&["unprivileged"]);
    files_are_copied(&dev, "shop-web:.");

    let own: u32 = palisade(&dev, "exec shop-web id -u").ok().stdout.trim().parse().unwrap();
    palisade(&dev, "tenant set-isolation acme off").ok();
    palisade(&dev, "up -f web.yaml --app open --tenant acme").ok();
    palisade(&dev, "exec -u 4321 open-web id").ends(1).says(&["--workdir /"]);
    prints(&dev, "exec -u 4321 -w / open-web id -u", "4321");
    palisade(&dev, &format!("exec -u {} open-web id", own + 1)).ends(5).says(&["another tenant"]);
    palisade(&dev, "exec -u a/b open-web id").ends(2);
}

#[test]
fn logs_prints_the_last_run_of_an_apps_schedule() {
    let dev = Dev::small();
    let spec = "{name: tick, schedule: {cron: '* * * * * *'}, steps: [{name: a, task: {command: [echo, tock]}}]}";
    dev.home.write("palisade.yaml", spec);
    palisade(&dev, "up --app shop").ok();
    until("its output", || {
        palisade(&dev, "logs --follow --app shop tick").stdout.contains("tock").then_some(())
    });
}

#[test]
fn a_command_before_any_up_starts_only_what_it_depends_on() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("one-offs", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());
    let image = "image: one-offs, pull_policy: never";
    let db = format!("{image}, command: sleep 600, stop_grace_period: 10m");
    let services = format!("db: {{{db}}}, other: {{{db}}}, tool: {{{image}, depends_on: [db]}}");
    dev.home.write("compose.yaml", format!("{{name: part, services: {{{services}}}}}"));

    prints(&dev, "compose run tool echo ran", "ran");
    prints(&dev, "workload ls -o name", "workload/part-db");
    palisade(&dev, "stop -t 1").ok();
    palisade(&dev, "down").ok();
}
