//! `app clone`, `app permit` and `app verify`.
//!
//! `.ci/nightly` plants a defect for each invariant of clones, and looks for its id in the message of a failed assertion.

use serde_json::json;

use crate::{
    support::{Dev, until},
    volume_data::has_restic,
};

#[test]
fn a_clone_has_its_own_copy_of_the_data_and_no_schedule_until_that_is_permitted() {
    let dev = Dev::small();
    let task = |script: &str| json!({"command": ["sh", "-c", script], "mounts": [{"volume": "data", "path": "data", "shared": true}]});
    let members = [
        json!({"name": "db", "task": task("exec sleep 999")}),
        json!({"name": "scrub", "oneOff": {"onlyIn": "clone"}, "task": task("echo scrubbed >>data/rows")}),
        json!({"name": "mail", "schedule": {"cron": "@yearly"}, "steps": [{"name": "run", "task": {"command": ["true"]}}]}),
    ];
    let path =
        dev.home.write("shop.yaml", members.map(|member| format!("---\n{member}\n")).concat());
    let up = |app| dev.palisade(&["up", "--app", app, "-f", path.to_str().unwrap()]).ok();
    let shell = |app, script| {
        dev.palisade(&["exec", "--app", app, "db", "--", "sh", "-c", script]).ok().stdout
    };
    let has_schedule = || dev.palisade(&["schedule", "ls"]).ok().stdout.contains("copy-mail");
    up("shop");
    shell("shop", "echo order >>data/rows");
    assert_eq!(shell("shop", "cat data/rows"), "order\n", "CLONE-3");

    dev.palisade(&["app", "clone", "shop", "copy"])
        .ends(4)
        .says(&["is not in a container", "--permit network"]);
    dev.palisade(&["app", "clone", "shop", "copy", "--permit", "network"]).ok();
    assert_eq!(shell("shop", "cat data/rows"), "order\n", "CLONE-1");
    up("copy");
    assert!(!has_schedule(), "CLONE-2");
    dev.palisade(&["app", "permit", "copy", "schedules"]).ok();
    assert!(has_schedule());
    assert_eq!(shell("copy", "cat data/rows"), "order\nscrubbed\n");

    shell("shop", "echo later >>data/rows");
    dev.palisade(&["app", "clone", "shop", "copy"]).ends(4).says(&["shop copy --refresh"]);
    dev.palisade(&["app", "clone", "shop", "copy", "--refresh"]).ok();
    assert_eq!(shell("copy", "cat data/rows"), "order\nlater\nscrubbed\n");
    assert!(has_schedule());

    dev.palisade(&["down", "--app", "copy", "--volumes"]).ok();
    assert_eq!(shell("shop", "cat data/rows"), "order\nlater\n");
}

#[test]
#[ignore = "runs restic several times; .ci/nightly runs it"]
fn the_test_of_a_backup_leaves_no_clone_and_no_data() {
    if !has_restic() {
        return;
    }
    let dev = Dev::small();
    let run = |line: &str| dev.palisade(&Vec::from_iter(line.split(' '))).ok().stdout;
    let store = dev.home.path().join("store");
    std::fs::create_dir(&store).unwrap();
    run(&format!("cluster backups set {} --recovery-file recovery.json", store.display()));

    let mounts = json!([{"volume": "data", "path": "data", "shared": true}]);
    let task = json!({"command": ["sh", "-c", "echo order >>data/rows; exec sleep 999"], "mounts": mounts});
    let db = json!({"name": "db", "task": task, "update": {"minHealthy": "0s"}});
    dev.home.write("palisade.yaml", format!("app: shop\n---\n{db}\n"));
    run("up");
    run("cluster backups now");

    run("app verify shop --permit network");
    assert!(!run("app ls").contains("verify-"), "CLONE-4");
    until("the volume's deletion", || (!run("volume ls").contains("verify-")).then_some(()));
    assert!(!run("volume ls --deleted").contains("verify-"), "CLONE-4");
}
