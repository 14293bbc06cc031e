//! `app clone` and `app permit`.

use serde_json::json;

use crate::support::Dev;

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

    dev.palisade(&["app", "clone", "shop", "copy"])
        .ends(4)
        .says(&["is not in a container", "--permit network"]);
    dev.palisade(&["app", "clone", "shop", "copy", "--permit", "network"]).ok();
    up("copy");
    assert!(!has_schedule());
    dev.palisade(&["app", "permit", "copy", "schedules"]).ok();
    assert!(has_schedule());

    assert_eq!(shell("copy", "cat data/rows"), "order\nscrubbed\n");
    dev.palisade(&["down", "--app", "copy", "--volumes"]).ok();
    assert_eq!(shell("shop", "cat data/rows"), "order\n");
}
