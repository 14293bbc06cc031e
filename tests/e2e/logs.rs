//! Logs outlast their instances, and `logs --follow` lasts as long as there is something to follow and somebody to read it.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    process::Stdio,
};

use crate::support::{Dev, text, until};

fn apply(dev: &Dev, script: &str, more: &str) {
    let spec = format!("name: w\ntask: {{command: [sh, -c, '{script}']}}\n{more}\n");
    dev.palisade(&["workload", "apply", "-f", dev.home.write("w.yaml", spec).to_str().unwrap()])
        .ok();
}

#[test]
fn a_followed_log_ends_with_its_reader_its_workload_or_its_last_instance() {
    let dev = Dev::small();
    let quickly = "update: {minHealthy: 0s}";
    apply(&dev, "echo old; exec sleep 600", quickly);
    let follow = || dev.home.command(&["workload", "logs", "-f", "w"]);

    let mut piped = follow().stdout(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(piped.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert_eq!(first, "old");
    assert!(until("the end after the pipe closed", || piped.try_wait().unwrap()).success());

    let file = dev.home.path().join("followed");
    let mut following = follow().stdout(File::create(&file).unwrap()).spawn().unwrap();
    let printed = |line: &str| fs::read_to_string(&file).unwrap().contains(line).then_some(());
    until("the old instance's line", || printed("old\n"));
    apply(&dev, "echo new; exec sleep 600", quickly);
    until("the new instance's line", || printed(" | new\n"));
    dev.palisade(&["workload", "rm", "w"]).ok();
    assert!(until("the end after the removal", || following.try_wait().unwrap()).success());

    apply(&dev, "echo done", "restart: {mode: never}");
    assert_eq!(dev.palisade(&["workload", "logs", "-f", "w"]).ok().stdout, "done\n");
    assert_eq!(dev.palisade(&["instance", "logs", "-f", "w-1"]).ok().stdout, "done\n");
}

#[test]
fn logs_outlive_restarts_updates_and_removal_but_not_their_tenant() {
    let dev = Dev::start();
    let run = |line: &str| dev.palisade(&line.split(' ').collect::<Vec<_>>());
    let printed =
        |line: &str, wanted: &str| until(line, || (run(line).stdout == wanted).then_some(()));
    let more = "tenant: shop\nupdate: {minHealthy: 0s}";
    run("tenant create shop").ok();
    apply(&dev, "echo old; exec sleep 600", more);
    printed("workload logs w", "old\n");
    let old = run("-o json instance show w-1").json();
    apply(
        &dev,
        "test -e again && echo second || echo first >&2; touch again; exec sleep 600",
        more,
    );
    printed("instance logs w-2 --previous", "old\n");
    printed(&format!("instance logs {}", text(&old, "/id")), "old\n");
    printed("workload logs w --all", "w-1 | old\nw-2 | first\n");

    let file = dev.home.path().join("followed");
    let mut following = dev.home.command(&["workload", "logs", "w", "-f", "--grep", "s"]);
    let mut following = following.stdout(File::create(&file).unwrap()).spawn().unwrap();
    let all = "w-1 | old\nw-2 | first\nw-2 | second\n";
    run("instance signal w-2 KILL").ok();
    printed("workload logs w --since 1h", all);
    until("the followed line", || (fs::read(&file).unwrap() == all.as_bytes()[10..]).then_some(()));
    following.kill().unwrap();
    following.wait().unwrap();
    run("workload logs w --all").ok().says(&["was killed by signal 9", "started again (run 2)"]);
    printed("workload logs w --previous", "first\n");
    printed("workload logs w --all --tail 1", "w-2 | second\n");

    run("workload rm w").ok();
    printed("workload logs w", all);
    run("tenant create other").ok();
    run("workload logs w --all --tenant other").ends(3);
    run("tenant rm shop").ok();
    until("the end of the tenant", || (run("workload logs w --all").code == 3).then_some(()));
}
