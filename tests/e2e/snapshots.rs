//! Snapshots of an app on two nodes, with real agents and the program restic.

use std::fs;

use crate::{
    support::{Dev, Out, list, text, until},
    volume_data::has_restic,
};

/// `web` saves a number, and sends it to `db`, which saves it and answers. So their files differ by at most one line.
const APP: &str = r#"
app: shop
---
name: db
placement: {includes: [node-1]}
update: {minHealthy: 0s}
task:
  command: [sh, -c, 'exec 3<>HOME/ask 4<>HOME/answer; while read n <&3; do echo $n >>data/rows; echo >&4; done']
  mounts: [{volume: db, path: data, shared: true}]
---
name: migrate
oneOff: true
after: [db]
task: {command: [sh, -c, 'echo RELEASE >data/schema'], mounts: [{volume: db, path: data, shared: true}]}
---
name: web
after: [migrate]
placement: {includes: [node-2]}
update: {minHealthy: 0s}
task:
  command: [sh, -c, 'exec 3<>HOME/ask 4<>HOME/answer; while sleep .01; do echo 1 >>data/rows; echo 1 >&3; read n <&4; done', RELEASE]
  mounts: [{volume: media, path: data, shared: true}]
"#;

struct Shop(Dev);

impl Shop {
    fn run(&self, line: &str) -> Out {
        self.0.palisade(&line.split(' ').collect::<Vec<_>>())
    }

    fn up(&self, release: &str) {
        let home = &self.0.home;
        home.write(
            "palisade.yaml",
            APP.replace("HOME", home.path().to_str().unwrap()).replace("RELEASE", release),
        );
        self.run("up").ok();
    }

    fn read(&self, volume: &str, file: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        self.run(&format!("volume cp {volume}: {}/out", dir.path().display())).ok();
        fs::read_to_string(dir.path().join("out").join(file)).unwrap_or_default()
    }

    /// The id of the newest snapshot with this cause.
    fn snapshot(&self, cause: &str) -> String {
        let all = self.0.json(&["app", "snapshots"]);
        let found = list(&all, "/snapshots").iter().find(|snapshot| snapshot["cause"] == cause);
        text(found.unwrap_or_else(|| panic!("{all}")), "/id").to_owned()
    }
}

#[test]
fn an_app_on_two_nodes_goes_back_to_one_moment_from_its_nodes_and_from_the_store() {
    if !has_restic() {
        return;
    }
    let shop = Shop(Dev::start());
    let home = shop.0.home.path();
    let made = std::process::Command::new("mkfifo")
        .args(["-m", "666", "ask", "answer"])
        .current_dir(home)
        .status();
    assert!(made.unwrap().success());
    fs::create_dir(home.join("store")).unwrap();
    shop.run(&format!(
        "cluster backups set {}/store --recovery-file recovery.json",
        home.display()
    ))
    .ok();
    shop.up("one");
    until("the first row", || (!shop.read("shop_db", "rows").is_empty()).then_some(()));

    let pid = || shop.0.json(&["instance", "show", "shop-db-1"])["status"]["pid"].as_u64().unwrap();
    let before = pid();
    shop.run("cluster backups now").ok();
    assert_eq!(pid(), before, "a backup stops nothing");
    let backup = shop.snapshot("backup");
    let [rows, files] = ["db", "media"]
        .map(|name| shop.read(&format!("shop_{name}@{backup}"), "rows").lines().count());
    assert!(rows > 0 && (rows..=rows + 1).contains(&files), "UNDO-1: {rows} rows, {files} files");

    shop.up("two");
    shop.run("app rollback --with-data --yes").ok().says(&["app restore shop --to"]);
    assert_eq!(shop.read("shop_db", "schema"), "one\n");
    shop.run(&format!("app restore --to {} --yes", shop.snapshot("restore"))).ok();
    assert_eq!(shop.read("shop_db", "schema"), "two\n");

    // The nodes have the backup's snapshot in the volumes that were replaced.
    for volume in
        list(&shop.0.json(&["volume", "ls"]), "").iter().map(|volume| text(volume, "/name"))
    {
        if volume.contains('~') {
            shop.run(&format!("volume rm {volume}")).ok();
        }
    }
    shop.run(&format!("app restore --to {backup} --yes")).ok();
    assert_eq!(shop.read("shop_db", "schema"), "one\n");

    // A command that chooses the moment by itself names a later one.
    shop.up("three");
    let newer = shop.run("app snapshot -o name").ok().stdout;
    let note = format!("snapshot {} (manual) is newer", newer.trim());
    shop.run("app restore --dry-run").ok().says(&[&note]);
    shop.run("app rollback --with-data --dry-run").ok().says(&[&note]);
}

/// The volume `db` keeps one backup, and `media` two.
const RETAINED: &str = r"
app: shop
---
name: db
update: {minHealthy: 0s}
backup: {consistency: pause, keep: {last: 1, daily: 0, weekly: 0}}
task:
  command: [sh, -c, 'echo $WORD >>data/starts; exec sleep 3600']
  env: {WORD: {secret: word}}
  mounts: [{volume: db, path: data, shared: true}]
---
name: web
update: {minHealthy: 0s}
backup: {consistency: pause, keep: {last: 2, daily: 0, weekly: 0}}
task:
  command: [sh, -c, 'echo >>data/starts; exec sleep 3600']
  mounts: [{volume: media, path: data, shared: true}]
";

/// The command in backticks that starts with these words, without the program's name.
fn suggested(out: &Out, start: &str) -> String {
    let all = format!("{}{}", out.stdout, out.stderr);
    let mut commands = all.split('`').filter_map(|quoted| quoted.strip_prefix("palisade "));
    commands
        .find(|command| command.starts_with(start))
        .unwrap_or_else(|| panic!("{all}"))
        .to_owned()
}

#[test]
fn the_hints_lead_to_an_apps_data_in_the_trash() {
    if !has_restic() {
        return;
    }
    let shop = Shop(Dev::small());
    let store = shop.0.home.path().join("store");
    fs::create_dir(&store).unwrap();
    let app = "
app: shop
---
name: db
update: {minHealthy: 0s}
task:
  command: [sh, -c, 'test -s data/first || echo WORD >data/first; exec sleep 3600']
  mounts: [{volume: db, path: data, shared: true}]
";
    let up = |word: &str| {
        shop.0.home.write("palisade.yaml", app.replace("WORD", word));
        let out = shop.run("up").ok();
        until("the file", || (!shop.read("shop_db", "first").is_empty()).then_some(()));
        out
    };
    up("old");
    let local = shop.run("app snapshot -o name").ok().stdout.trim().to_owned();

    let down = shop.run("down --volumes").ok();
    assert!(down.stderr.contains(&format!("the trash gets snapshot {local}")), "{down:?}");
    let missing = shop.run("app restore shop").ends(3);
    assert_eq!(suggested(&missing, "volume undelete"), "volume undelete shop_db");

    let undelete = suggested(&up("new"), "volume undelete");
    let refused = shop.run(&format!("app restore --to {local}")).ends(3);
    assert_eq!(suggested(&refused, "volume undelete"), undelete);
    let undeleted = shop.run(&undelete).ok();
    shop.run(&format!("app restore --to {local} --dry-run")).ok();
    shop.run(&suggested(&undeleted, "volume switch")).ok();
    assert_eq!(shop.read("shop_db", "first"), "old\n");

    shop.run(&format!("cluster backups set {} --recovery-file recovery.json", store.display()))
        .ok();
    shop.run("cluster backups now").ok();
    for snapshot in list(&shop.0.json(&["app", "snapshots"]), "/snapshots") {
        if snapshot["cause"] == "backup" {
            shop.run(&format!("app rm-snapshot {} --backups", text(snapshot, "/id"))).ok();
        }
    }
    shop.run("app restore").ends(3).says(&["app snapshots shop --deleted", "--to ID"]);
}

/// Each file and directory with its modification time, so that a lock which came and went shows too.
fn listing(store: &std::path::Path) -> Vec<u8> {
    std::process::Command::new("find")
        .arg(store)
        .args(["-printf", "%p %T@\n"])
        .output()
        .unwrap()
        .stdout
}

#[test]
#[ignore = "runs restic dozens of times; .ci/nightly runs it"]
fn backups_start_at_once_expire_whole_and_bring_an_app_to_another_cluster() {
    if !has_restic() {
        return;
    }
    let outside = tempfile::tempdir().unwrap();
    let (store, file) = (outside.path().join("store"), outside.path().join("recovery.json"));
    fs::create_dir(&store).unwrap();
    let cluster_with = |word: &str| {
        let shop = Shop(Dev::small());
        shop.0.home.write("word", word);
        shop.run("secret set word --from-file word").ok();
        shop
    };

    let old = cluster_with("old");
    old.run(&format!("cluster backups set {} --recovery-file {}", store.display(), file.display()))
        .ok();
    old.0.home.write("palisade.yaml", RETAINED);
    old.run("up").ok();
    until("the first backup", || {
        list(&old.0.json(&["app", "snapshots"]), "/snapshots").first().map(|_| ())
    });
    let first = old.snapshot("backup");
    for _ in 0..2 {
        old.run("app snapshot --backup").ok();
        for volume in ["shop_db", "shop_media"] {
            let known = old.0.json(&["volume", "backups", volume]);
            let kept =
                list(&known, "/backups").iter().filter(|backup| backup["trashedUntil"].is_null());
            assert_eq!(kept.count(), 2, "UNDO-5: {volume}");
        }
    }
    old.run(&format!("app restore --to {first} --dry-run")).ok();
    old.run(&format!("app rm-snapshot {first} --backups --purge")).ok();
    drop(old);

    let (new, before) = (cluster_with("new"), listing(&store));
    let restore = format!("app restore shop --recovery-file {}", file.display());
    new.run(&format!("{restore} --to {first}")).ends(1).says(&["no such backup"]);
    new.run(&format!(
        "volume-store set own --url {} --password-file word --no-wait",
        new.0.home.path().display()
    ))
    .ok();
    new.run(&restore).ok().says(&["secret word has another value"]);
    until("the second start", || (new.read("shop_db", "starts") == "old\nold\n").then_some(()));
    until("the end of the reserved volumes", || {
        (!new.run("volume ls").ok().stdout.contains('~')).then_some(())
    });
    assert!(listing(&store) == before, "UNDO-4");
    assert_eq!(list(&new.0.json(&["volume-store", "ls"]), "").len(), 1);
    until("the end of the source", || {
        (!new.run("secret ls").ok().stdout.contains("backup-")).then_some(())
    });
}
