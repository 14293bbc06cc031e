//! `logs --follow` lasts as long as there is something to follow, and somebody to read it.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    process::Stdio,
};

use crate::support::{Dev, until};

fn apply(dev: &Dev, script: &str, more: &str) {
    let spec = format!("name: w\ntask: {{command: [sh, -c, '{script}']}}\n{more}\n");
    dev.palisade(&["workload", "apply", "-f", dev.home.write("w.yaml", spec).to_str().unwrap()])
        .ok();
}

#[test]
fn a_followed_log_ends_with_its_reader_its_workload_or_its_last_instance() {
    let dev = Dev::start();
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
