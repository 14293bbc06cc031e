//! Builds and seeds, from `palisade up` to a real engine.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::PathBuf,
    process::Command,
};

use palisade_test_engine::Image;

use crate::support::{Dev, finish, list, text, until};

const COMPOSE: &str = "
name: shop
services:
  web:
    build: app
    command: [sh, -c, 'trap exit TERM; sleep 600 & wait']
    volumes: ['./data:/data', './motd:/motd:ro']
    x-palisade: {update: {minHealthy: 0s}}
";

#[test]
fn up_sends_only_what_has_changed_and_keeps_what_the_service_wrote() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("uploads-base", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());
    let home = &dev.home;
    ["app", "data"].into_iter().for_each(|dir| fs::create_dir(home.path().join(dir)).unwrap());
    home.write("compose.yaml", COMPOSE);
    home.write("app/Dockerfile", "FROM uploads-base\nCOPY code /code\n");
    home.write("app/code", "one\n");
    home.write("motd", "hello\n");
    let long = format!("data/{}", "n".repeat(200));
    let file = home.write(&long, "seeded\n");
    chown(&file, Some(999), Some(998)).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    symlink(format!("/{long}"), home.path().join("data/link")).unwrap();
    let run = |args: &[&str]| {
        finish(
            home.command(args).env("DOCKER_HOST", format!("unix://{}", engine.socket().display())),
        )
    };
    let up = || run(&["up"]).ok();
    let script = "cat /code /motd /data/link; stat -Lc '%u:%g %a' /data/link";
    let seen = || dev.palisade(&["exec", "web", "--", "sh", "-c", script]).ok().stdout;
    let instance = || text(&dev.json(&["instance", "ls"]), "/0/id").to_owned();

    up().says(&["sent shop-web: 2 new layers", "copied into the volume shop_dir-data"]);
    assert_eq!(seen(), "one\nhello\nseeded\n999:998 640\n");
    let uploads = dev.json(&["upload", "ls"]);
    assert!(list(&uploads, "").iter().all(|one| list(one, "/nodes").len() == 2), "{uploads}");

    let first = instance();
    home.write(&long, "seeded\n");
    let again = up();
    assert!(!again.stderr.contains("sent "), "{}", again.stderr);
    assert_eq!(instance(), first);

    let inside = |script| dev.palisade(&["exec", "web", "--", "sh", "-c", script]).ok().stdout;
    inside("echo order >/data/orders");
    home.write("app/code", "two\n");
    home.write("motd", "goodbye\n");
    home.write(&long, "changed\n");
    up().says(&["sent shop-web: 1 new layer,", "shop_dir-data: 1 changed, 0 deleted"]);
    assert_eq!(seen(), "two\ngoodbye\nchanged\n999:998 640\n");
    dev.palisade(&["app", "rollback"]).ok();
    assert_eq!(seen(), "one\nhello\nseeded\n999:998 640\n");

    let migration = "{services: {web: {depends_on: {job: {condition: service_completed_successfully}}}, \
                     job: {build: app, command: [grep, seeded, /data/link], volumes: ['./data:/data']}}}";
    let file = home.write("compose.override.yaml", migration);
    run(&["up"]).ends(1);
    until("the files from before the migration", || seen().contains("seeded").then_some(()));
    fs::remove_file(file).unwrap();

    home.write("data/orders", "none\n");
    run(&["up"]).ends(4).says(&["both you and the service have changed orders"]);
    dev.palisade(&["down", "--volumes"]).ok().says(&["shop_dir-data is kept"]);
    finish(Command::new("git").arg("init").arg(home.path())).ok();
    home.write(".gitignore", "/data/link\n");
    fs::remove_file(home.path().join("data/link")).unwrap();
    run(&["up"]).ends(4).says(&["lacks link, which Git ignores"]);
    home.write(".gitignore", "/data\n");
    run(&["up"]).ends(4).says(&["--local-data ./data"]);
    run(&["up", "--local-data", "data"]).ok();
    up();
    fs::remove_dir_all(home.path().join("data")).unwrap();
    up();
    assert_eq!(inside("cat /data/orders /data/link"), "order\nseeded\n");
    dev.palisade(&["down"]).ok();
}

#[test]
fn an_edit_sends_its_changes_and_is_ready_before_the_service_stops() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("edits-base", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());
    let home = &dev.home;
    // The service stops only once the test has created `go`, which lets the test look at the node in between.
    let compose = "
name: shop
services:
  web:
    image: edits-base
    pull_policy: never
    command: [sh, -c, 'trap \"touch /code/stopping; until [ -e /code/go ]; do sleep 0.1; done; exit\" TERM; sleep 600 & wait']
    stop_grace_period: 2m
    volumes: ['./code:/code', './static:/static:ro']
    x-palisade: {update: {minHealthy: 0s}}
";
    home.write("compose.yaml", compose);
    let edit = |text: &str| ["code", "static"].map(|dir| home.write(&format!("{dir}/page"), text));
    for dir in ["code", "static"] {
        fs::create_dir(home.path().join(dir)).unwrap();
        home.write(&format!("{dir}/large"), dir.repeat(1 << 19));
    }
    edit("one\n");
    dev.palisade(&["up"]).ok();
    let seen =
        || dev.palisade(&["exec", "web", "--", "cat", "/code/page", "/static/page"]).ok().stdout;
    let find = |pattern: &str| {
        let mut find = Command::new("find");
        find.arg(home.path()).args(["-ignore_readdir_race", "-path", pattern]);
        finish(&mut find).stdout.lines().map(PathBuf::from).collect::<Vec<_>>()
    };

    edit("two\n");
    let sent = dev.palisade(&["up", "--no-wait"]).ok();
    for name in ["shop-dir-code", "shop-static"] {
        let line = sent.stderr.lines().find(|line| line.starts_with(&format!("sent {name}: ")));
        let is_small = |line: &str| line.contains("B of ") && !line.contains("MiB of ");
        assert!(line.is_some_and(is_small), "{}", sent.stderr);
    }
    let stopping = until("the service to be stopped", || find("*/data/stopping").pop());
    assert_eq!(
        find("*/incoming/files/*"),
        [stopping.parent().unwrap().with_file_name("incoming/files/page")]
    );
    assert_eq!(find("*/staged/*/page").len(), 1);
    assert_eq!(fs::read_to_string(stopping.with_file_name("page")).unwrap(), "one\n");

    fs::write(stopping.with_file_name("go"), "").unwrap();
    until("the prepared copy to be taken", || find("*/staged/*/page").is_empty().then_some(()));
    dev.palisade(&["up"]).ok();
    assert_eq!(seen(), "two\ntwo\n");
    dev.palisade(&["app", "rollback"]).ok();
    assert_eq!(seen(), "one\none\n");
    dev.palisade(&["down"]).ok();
}

#[test]
fn a_folders_name_does_not_lead_to_another_projects_app() {
    let dev = Dev::small();
    let at = |dir: &str| dev.home.path().join(dir);
    for dir in ["shop/docker", "wiki/docker"] {
        fs::create_dir_all(at(dir)).unwrap();
        fs::write(at(dir).join("palisade.yaml"), "{name: db, count: 0, task: {command: ['true']}}")
            .unwrap();
    }
    dev.palisade(&["up", "-f", "shop/docker"]).ok();
    for command in ["up", "down"] {
        dev.palisade(&[command, "-f", "wiki/docker"])
            .ends(4)
            .says(&["shop/docker", "--app docker"]);
    }
    let elsewhere = |args: &[&str]| finish(dev.home.command(args).current_dir(at("wiki/docker")));
    elsewhere(&["app", "rollback"]).ends(4).says(&["another project"]);
    elsewhere(&["exec", "db", "--", "true"]).ends(3).says(&["another project"]);
    if fs::metadata(at("shop")).unwrap().created().is_ok() {
        fs::rename(at("shop/docker"), at("shop/live")).unwrap();
        dev.palisade(&["up", "-f", "shop/live"])
            .ends(4)
            .says(&["up --app docker", "up --app live"]);
    }
    dev.palisade(&["up", "-f", "wiki/docker", "--app", "wiki"]).ok();
}
