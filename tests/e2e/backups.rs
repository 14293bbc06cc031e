//! From the backup setting to a cluster and its app on new machines, with nothing but the recovery file.

use std::{fs, path::PathBuf, process::Command};

use crate::{
    support::{Out, Replicas, agents::Agent, finish, procs, text, until},
    tokens::{create, join},
    volume_data::has_restic,
};

const APP: &str = "
app: shop
---
name: db
task:
  command: [sleep, '600']
  mounts: [{volume: data, path: data, shared: true}]
update: {minHealthy: 0s}
";

fn run(cluster: &Replicas, line: &str) -> Out {
    cluster.home.palisade(&Vec::from_iter(line.split(' ')))
}

/// A file in the app's volume.
fn rows(cluster: &Replicas) -> PathBuf {
    let volume = run(cluster, "-o json volume show shop_data").json();
    cluster.home.path().join("node/volumes").join(text(&volume, "/id")).join("data/rows")
}

fn deploy_without_backups(cluster: &Replicas) {
    until("a ready node", || run(cluster, "node ls").ok().stdout.contains(" ready ").then_some(()));
    cluster.home.write("palisade.yaml", APP);
    run(cluster, "up").ok().says(&["new volume shop_data has one copy and no backup"]);
    cluster.home.write("palisade.yaml", APP.replace("600", "601"));
    let update = run(cluster, "up").ok();
    assert!(!update.stderr.contains("no backup"), "{update:?}");

    let plain = run(cluster, "doctor").ok().stdout;
    assert!(plain.contains("backup.none") && plain.contains("backup: shop_data"), "{plain}");
    let strict = run(cluster, "doctor --production").ends(1).stdout;
    for words in ["If node dies", "shop-db-1: stays down", "the cluster's state: everything"] {
        assert!(strict.contains(words), "{strict}");
    }
}

/// Another cluster has more backups there than this one keeps.
fn share_the_store(cluster: &Replicas, set: &str) {
    let state = cluster.home.path().join("store/_state");
    let others = Vec::from_iter(
        (1..=31).map(|day| state.join(format!("ln_0-202001{day:02}T000000000Z.backup"))),
    );
    for file in &others {
        fs::write(file, "theirs").unwrap();
    }
    run(cluster, set).ok().says(&["backups of another cluster"]);
    assert!(others.iter().all(|file| file.exists()), "SCHED-1");
}

fn lose_all_machines(cluster: &mut Replicas, agent: Agent) {
    drop(agent);
    cluster.kill(0);

    let node = cluster.home.path().join("node");
    procs::kill_all(&node);
    fs::rename(node, cluster.home.path().join("lost")).unwrap();
    fs::remove_dir_all(cluster.dir(0)).unwrap();
    fs::remove_file(cluster.home.context_file()).unwrap();
}

#[test]
fn the_recovery_file_brings_back_the_cluster_and_its_app() {
    if !has_restic() {
        return;
    }
    let mut cluster = Replicas::start(1);
    let agent = Agent::start(&cluster);
    deploy_without_backups(&cluster);

    let home = cluster.home.path().to_owned();
    let set = format!("cluster backups set {}", home.join("store").display());
    run(&cluster, &set).ends(1).says(&["wrote ", "/recovery/ln_", "has no directory"]);
    run(&cluster, "upload files recovery").ends(2).says(&["has a cluster's recovery keys"]);
    fs::create_dir(home.join("store")).unwrap();
    assert!(!run(&cluster, &set).ok().stderr.contains("another cluster"));

    // A file where release 0.5.0 wrote it is still found.
    let written = fs::read_dir(home.join("recovery")).unwrap().next().unwrap().unwrap().path();
    fs::rename(written.join("palisade-recovery.json"), home.join("palisade-recovery.json"))
        .unwrap();
    share_the_store(&cluster, &set);
    run(&cluster, &format!("{set} --recovery-file other.json")).ends(4).says(&["--new-key"]);
    assert!(!home.join("other.json").exists());

    fs::write(rows(&cluster), "precious").unwrap();
    fs::write(cluster.dir(0).join("pki/backup.key"), [7; 32]).unwrap();
    run(&cluster, "secret rotate-key").ok();
    run(&cluster, "cluster backups set --consistency stop").ok();
    run(&cluster, "cluster backups now").ok().says(&["stops shop-db-1"]);
    assert!(run(&cluster, "doctor --production").ok().stdout.contains("changes since the backup"));

    let file = fs::read(home.join("palisade-recovery.json")).unwrap();
    let file: serde_json::Value = serde_json::from_slice(&file).unwrap();
    let mut restic = Command::new("restic");
    restic.env("RESTIC_PASSWORD", text(&file, "/password"));
    restic.env("RESTIC_REPOSITORY", home.join("store/_cluster/shop_data"));
    let listed = finish(restic.args(["--no-cache", "snapshots", "--json"])).ok();
    assert!(listed.stdout.contains("keep=cluster"), "VOL-9: {listed:?}");

    let backups = fs::read_dir(home.join("store/_state")).unwrap();
    let newest = backups.map(|entry| entry.unwrap().path()).max().unwrap();
    let (key, replica) = (cluster.dir(0).join("pki/backup.key"), cluster.named(1).join(" "));
    let (newest, key) = (newest.display(), key.display());
    run(&cluster, &format!("cluster restore {newest} --key {key} --dir wrong {replica}"))
        .says(&["--recovery-file"]);

    lose_all_machines(&mut cluster, agent);
    let restore = "cluster restore --recovery-file palisade-recovery.json --dir restored --as test";
    run(&cluster, &format!("{restore} {}", cluster.named(1).join(" "))).ok();
    cluster.move_to("restored", 1);
    cluster.start_all();
    run(&cluster, "node readmit node").ok();
    let token = create(&cluster, "second-token", &[]);
    join(&cluster, "node", &token.file, &token.pin).ok();
    let _agent = Agent::run(&cluster, "node", &[]);
    Agent::comes_back(&cluster);

    run(&cluster, "app restore shop").ok().says(&["backup of shop_data", "the newest backups"]);
    assert_eq!(fs::read_to_string(rows(&cluster)).unwrap(), "precious");
    run(&cluster, "down").ok();
}

#[test]
fn a_backup_outside_the_schedule_also_saves_the_specs_that_a_rebuild_needs() {
    if !has_restic() {
        return;
    }
    let cluster = Replicas::start(1);
    let _agent = Agent::start(&cluster);
    until("a ready node", || {
        run(&cluster, "node ls").ok().stdout.contains(" ready ").then_some(())
    });
    let store = cluster.home.path().join("store");
    fs::create_dir(&store).unwrap();
    run(&cluster, &format!("cluster backups set {}", store.display())).ok();
    let has_state_backups = |wanted: usize| {
        let names = fs::read_dir(store.join("_state")).unwrap().map(|entry| entry.unwrap().path());
        let backups = names.filter(|path| path.extension().is_some_and(|end| end == "backup"));
        (backups.count() == wanted).then_some(())
    };

    cluster.home.write("palisade.yaml", APP);
    run(&cluster, "up").ok();
    until("the state to follow the volume's first backup", || has_state_backups(2));

    cluster.home.write("palisade.yaml", APP.replace("600", "601"));
    run(&cluster, "up").ok();
    run(&cluster, "app snapshot shop --backup").ok();
    until("the state to follow a backup by hand", || has_state_backups(3));
    run(&cluster, "down").ok();
}

/// Deploys an app that has no volume, and mounts sent files with this content. Returns their blob on the node.
fn deploy_files(cluster: &Replicas, content: &str, more: &str) -> PathBuf {
    cluster.home.write("index.html", content);
    let digest = run(cluster, "upload files index.html").ok().stdout.trim().to_owned();
    let mount = format!("{{path: /index.html, seed: '{digest}', readOnly: true}}");
    let task = format!("{{image: 'web:1', mounts: [{mount}]}}");
    let app = format!("app: site\n---\nname: web\ncount: 0\ndriver: docker\ntask: {task}\n{more}");
    cluster.home.write("palisade.yaml", app);
    run(cluster, "up").ok();
    cluster.home.path().join("node/uploads/.blobs").join(digest.trim_start_matches("sha256:"))
}

#[test]
fn a_restore_brings_back_sent_files_or_fails() {
    if !has_restic() {
        return;
    }
    let cluster = Replicas::start(1);
    let _agent = Agent::start(&cluster);
    until("a ready node", || {
        run(&cluster, "node ls").ok().stdout.contains(" ready ").then_some(())
    });
    let store = cluster.home.path().join("store");
    fs::create_dir(&store).unwrap();
    run(&cluster, &format!("cluster backups set {}", store.display())).ok();

    let blob = deploy_files(&cluster, "saved", "");
    for _ in 0..2 {
        run(&cluster, "cluster backups now").ok();
    }
    let snapshots = fs::read_dir(store.join("_cluster/_palisade.uploads/snapshots")).unwrap();
    assert_eq!(snapshots.count(), 1);
    assert!(!run(&cluster, "volume-store show default").ok().stdout.contains(".uploads"));

    let content = fs::read(&blob).unwrap();
    fs::remove_file(&blob).unwrap();
    run(&cluster, "app restore site").ok();
    assert_eq!(fs::read(&blob).unwrap(), content);

    deploy_files(&cluster, "later", "");
    let digest = format!("sha256:{}", blob.file_name().unwrap().display());
    run(&cluster, &format!("upload rm {digest} --force")).ok();
    run(&cluster, "app rollback site --to 1").ok();
    assert!(run(&cluster, "upload ls -o json").ok().stdout.contains(&digest));

    fs::remove_file(deploy_files(&cluster, "never saved", "")).unwrap();
    run(&cluster, "app restore site").ends(1).says(&["not in a backup", "palisade up"]);
    run(&cluster, "cluster backups now").ends(1).says(&["sent files failed"]);

    let db = "---\n{name: db, task: {command: [sleep, '600'], mounts: [{volume: data, path: data}]}, update: {minHealthy: 0s}}";
    let blob = deploy_files(&cluster, "of a snapshot", db);
    let id = run(&cluster, "app snapshot --backup -o name").ok().stdout;
    let digest = format!("sha256:{}", blob.file_name().unwrap().display());
    run(&cluster, &format!("upload rm {digest} --force")).ok();
    run(&cluster, &format!("app restore --to {}", id.trim())).ok();
    assert!(run(&cluster, "upload ls -o json").ok().stdout.contains(&digest));
    run(&cluster, "down").ok();
}
