//! The files of instances and bundles, and their reloads.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::Path,
};

use palisade_agent::config::Config;
use serde_json::{Value, json};

use super::Agent;
use crate::support::{Rig, alive, script, until};

async fn holds(path: &Path, text: &str) {
    let what = format!("{text:?} in {}", path.display());
    until(&what, async || (fs::read_to_string(path).ok()? == text).then_some(())).await;
}

#[tokio::test]
async fn an_instance_starts_with_its_files_and_is_reloaded_once_for_each_change() {
    let rig = Rig::new();
    let text =
        "trap 'echo signal >>seen' HUP; cat etc/db.json >>seen; while :; do sleep 0.02; done";
    let instances = [script("a", text)];
    let plan = |content: &str| {
        json!({"instances": {"a": {"files": {
            "files": {"etc/db.json": {"content": content, "mode": 0o640}},
            "reloadCommand": ["sh", "-c", "test ! -e broken && cat etc/db.json >>seen"],
            "reloadSignal": "SIGHUP",
        }}}})
    };
    let work = rig.instance_dir("a").join("work");
    let agent = Agent::start(&rig, |_| {}).await;
    agent.offer(&instances, &plan("1 ")).await;
    holds(&work.join("seen"), "1 ").await;
    let old = fs::File::open(work.join("etc/db.json")).unwrap();
    agent.offer(&instances, &plan("1 ")).await;
    agent.offer(&instances, &plan("2 ")).await;
    holds(&work.join("seen"), "1 2 signal\n").await;
    assert_eq!(std::io::read_to_string(old).unwrap(), "1 ", "it is replaced, not overwritten");
    assert_eq!(fs::metadata(work.join("etc/db.json")).unwrap().mode() & 0o777, 0o640);

    fs::write(work.join("broken"), "").unwrap();
    agent.offer(&instances, &plan("3 ")).await;
    agent
        .reports(&[
            "PLAN_RELOAD_FAILED: instance a: the reload failed, and is retried: `sh` exited",
        ])
        .await;
    drop(agent);
    fs::remove_file(work.join("broken")).unwrap();
    let agent = Agent::start(&rig, |_| {}).await;
    // `PLAN-4`
    holds(&work.join("seen"), "1 2 signal\n3 signal\n").await;
    agent.offer(&[], &json!({})).await;
    let left = || fs::read_dir(rig.dir.path().join("plan")).unwrap().count();
    until("no record", async || (left() == 0).then_some(())).await;
}

fn bundle(files: &[(&Path, &str)], reload: &str) -> Value {
    let file = |(path, content): &(&Path, &str)| {
        (path.display().to_string(), json!({"content": content, "mode": 0o604}))
    };
    json!({"files": serde_json::Map::from_iter(files.iter().map(file)), "reloadCommand": ["sh", "-c", reload]})
}

#[tokio::test]
async fn host_files_follow_their_bundle_across_restarts() {
    let (rig, root) = (Rig::new(), tempfile::tempdir().unwrap());
    let allow = |config: &mut Config| config.file_roots = vec![root.path().to_owned()];
    let (one, two, seen) =
        (root.path().join("a/one"), root.path().join("a/two"), root.path().join("seen"));
    let reload = format!("cd {}; echo $(cat a/* 2>/dev/null). >>seen", root.path().display());
    let mut plan = json!({"bundles": {"b": bundle(&[(&one, "1"), (&two, "2")], &reload)}});
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        plan["bundles"]["b"]["files"][one.to_str().unwrap()]["owner"] = "12345".into();
    }
    let agent = Agent::start(&rig, allow).await;
    agent.offer(&[], &plan).await;
    holds(&seen, "12.\n").await;
    let found = fs::metadata(&one).unwrap();
    assert_eq!((found.mode() & 0o777, found.uid() == 12345), (0o604, is_root));
    let is_owed = || {
        let dir = fs::read_dir(rig.dir.path().join("plan")).unwrap().next().unwrap().unwrap();
        fs::read_to_string(dir.path().join("record.json")).unwrap().contains("true")
    };
    until("the end of the reload", async || (!is_owed()).then_some(())).await;
    drop(agent);

    let agent = Agent::start(&rig, allow).await;
    agent.handle.suspend().await;
    agent.offer(&[], &plan).await;
    agent.offer(&[], &json!({"bundles": {"b": bundle(&[(&two, "2")], &reload)}})).await;
    holds(&seen, "12.\n2.\n").await;
    agent.offer(&[], &json!({})).await;
    holds(&seen, "12.\n2.\n.\n").await;
}

#[tokio::test]
async fn a_replaced_host_file_is_restored_also_after_it_has_moved_to_another_bundle() {
    let (rig, root) = (Rig::new(), tempfile::tempdir().unwrap());
    let [old, same, new] = ["old", "same", "new"].map(|name| root.path().join(name));
    fs::write(&old, "precious").unwrap();
    fs::write(&same, "1").unwrap();
    fs::set_permissions(&old, fs::Permissions::from_mode(0o600)).unwrap();
    fs::set_permissions(&same, fs::Permissions::from_mode(0o604)).unwrap();
    let agent = Agent::start(&rig, |config| config.file_roots = vec![root.path().to_owned()]).await;
    for (name, text) in [("a", "1"), ("b", "2")] {
        let files = bundle(&[(&old, text), (&same, "1"), (&new, text)], "true");
        agent.offer(&[], &json!({"bundles": {name: files}})).await;
        holds(&old, text).await;
        holds(&new, text).await;
    }
    agent.offer(&[], &json!({})).await;
    holds(&old, "precious").await;
    let left = || fs::read_dir(root.path()).unwrap().count();
    until("only the originals", async || (left() == 2).then_some(())).await;
    assert_eq!(fs::metadata(&old).unwrap().mode() & 0o777, 0o600, "PLAN-5");
    assert_eq!(fs::read_to_string(&same).unwrap(), "1");
}

#[tokio::test]
async fn refused_paths_and_stuck_reloads_are_conditions_and_hold_up_nothing_else() {
    let (rig, top) = (Rig::new(), tempfile::tempdir().unwrap());
    let at = |name: &str| top.path().join(name);
    for name in ["root", "outside"] {
        fs::create_dir(at(name)).unwrap();
    }
    symlink(at("outside"), at("root/link")).unwrap();
    symlink(at("outside/file"), at("root/file")).unwrap();
    let agent = Agent::start(&rig, |config| {
        config.file_roots = vec![at("root"), rig.dir.path().to_owned()];
        config.reload_timeout_seconds = 1;
    })
    .await;
    let hang = format!("sleep 100 & echo $! >>{}; wait", at("pids").display());
    let plan = json!({"bundles": {
        "outside": bundle(&[(&at("root/first"), "x"), (&at("outside/a"), "x")], "true"),
        "dots": bundle(&[(&at("root/../outside/b"), "x")], "true"),
        "link": bundle(&[(&at("root/link/c"), "x")], "true"),
        "data": bundle(&[(&rig.dir.path().join("config.json"), "x")], "true"),
        "hangs": bundle(&[(&at("root/d"), "x")], &hang),
        "good": bundle(&[(&at("root/file"), "x")], "true"),
    }});
    agent.offer(&[], &plan).await;
    let expected = [
        "--allow-file-root",
        "not a plain path",
        "link is a symbolic link",
        "data directory",
        "killed after 1 s",
    ];
    agent.reports(&expected).await;
    holds(&at("root/file"), "x").await;
    assert_eq!(fs::read_dir(at("outside")).unwrap().count(), 0, "PLAN-3");
    assert!(!at("root/first").exists(), "a bundle is written whole or not at all");
    let pid = fs::read_to_string(at("pids")).unwrap().lines().next().unwrap().parse().unwrap();
    until("the end of the command's child", async || (!alive(pid)).then_some(())).await;
    agent.offer(&[], &json!({})).await;
    agent.reports(&[]).await;
    assert!(!at("root/d").exists());
}
