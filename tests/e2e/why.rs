//! `palisade why` finds a crash and its last lines after two deploys and a restart of the agent.

use palisade_test_support::{Need, skip};

use crate::{
    disks::Site,
    support::{Dev, Replicas, list, procs, text, until},
};

#[test]
fn the_cause_of_a_crash_outlives_its_instance_and_its_agent() {
    let dev = Dev::small();
    let apply = |script: &str, flags: &[&str]| {
        let spec = format!(
            "name: web\ntask: {{command: [sh, -c, '{script}']}}\nupdate: {{minHealthy: 0s}}\n\
             resources: {{cpumem: {{memory-limit: 32MiB}}}}\n"
        );
        let file = dev.home.write("web.yaml", spec);
        dev.palisade(&[&["workload", "apply", "-f", file.to_str().unwrap()], flags].concat()).ok();
    };
    let crash = || {
        let timeline = dev.json(&["why", "web"]);
        let has_lines = |entry: &&serde_json::Value| !list(entry, "/lines").is_empty();
        list(&timeline, "/entries").iter().find(has_lines).cloned()
    };
    apply(
        "echo cache is full; head -c 100000000 /dev/zero | tail >/dev/null; exit 3",
        &["--no-wait"],
    );
    let agent = text(&until("the crash", crash), "/node").replace("node-", "agent-");
    apply("echo two; exec sleep 600", &[]);
    apply("echo three; exec sleep 600", &[]);
    let pid = dev.pid(&agent).unwrap();
    procs::kill(pid);
    dev.replaced(&agent, pid);

    let page = until("the last lines after the restart", || {
        let page = dev.palisade(&["why", "web"]).ok().stdout;
        page.contains("| cache is full").then_some(page)
    });
    assert!(page.contains("deployed version 3 of web: it changed task.command."), "{page}");
    assert!(page.contains("web-1 was placed on node-"), "{page}");
    let init = "name: db\ntask: {command: [sleep, '600']}\ninit: [{name: prep, command: [sh, -c, 'echo no schema; exit 4']}]";
    dev.home.write("db.yaml", init);
    dev.palisade(&["workload", "apply", "-f", "db.yaml", "--no-wait"]).ok();
    until("the init task's last lines", || {
        let page = dev.palisade(&["why", "db"]).ok().stdout;
        (page.contains("task prep, which exited with code 4") && page.contains("| no schema"))
            .then_some(())
    });
    if page.contains("exited with code 3") {
        return skip(Need::Machine("cgroups that the tests may create"));
    }
    assert!(page.contains("was killed for lack of memory"), "{page}");
    assert!(page.contains("Its memory limit was 32 MiB."), "{page}");
}

#[test]
fn why_and_logs_take_any_name_and_show_failures_that_end_no_run() {
    let site = Site(Replicas::start(1));
    let _a = site.node("a");
    let apply = |command: &str, spec: &str| {
        site.0.home.write("spec.yaml", spec);
        site.run(&format!("{command} -f spec.yaml"))
    };
    let (start, idle) = ("workload apply --no-wait", "task: {command: [sleep, '600']}");
    apply(
        start,
        &format!(
            "name: db\n{idle}\ninit: [{{name: prep, command: [sh, -c, 'echo no schema; exit 4']}}]"
        ),
    )
    .ok();
    let check = "health: {exec: {command: [sh, -c, 'echo pool $((6*7)); exit 1']}, interval: 1s}";
    apply(start, &format!("name: sick\n{idle}\n{check}")).ok();
    let sidecar = "sidecars: [{name: proxy, command: [sh, -c, 'echo relaying; exec sleep 600'], resources: {cpumem: {memory-limit: 16MiB}}}]";
    let task = "task: {command: [sh, -c, 'head -c 100m /dev/zero | tail >/dev/null; echo worker $?; exec sleep 600']}";
    apply(
        "up --app shop",
        &format!("name: web\n{task}\n{sidecar}\nresources: {{cpumem: {{memory-limit: 48MiB}}}}"),
    )
    .ok();
    let nightly = "name: nightly\nschedule: {cron: '0 3 1 1 *'}\nsteps: [{name: a, task: {command: [sh, -c, 'echo no bucket; exit 1']}}]";
    apply("job submit", nightly).ok();
    apply("job submit --now", nightly).ends(1);
    apply("job submit", "name: busy\nsteps: [{name: a, count: 40, task: {command: ['true']}}]")
        .ok();
    let kept = || std::fs::read_dir(site.0.home.path().join("a/instances")).unwrap().count();
    until("the removal of the oldest tasks", || (kept() < 40).then_some(()));

    for (line, words) in [
        ("workload logs db", "no schema"),
        ("logs prep", "no schema"),
        ("why prep", "| no schema"),
        ("logs proxy", "relaying"),
        ("logs nightly", "no bucket"),
        ("why nightly", "| no bucket"),
        ("why sick", "pool 42"),
        ("why shop", "Now: App shop is"),
    ] {
        site.shows(line, words);
    }
    if site.shows("logs shop", "worker").contains("worker 137") {
        site.shows("why shop", "lost a process for lack of memory");
    } else {
        skip(Need::Machine("cgroups that the tests may create"));
    }
    site.run("down --app shop").ok();
    site.run("workload rm db sick").ok();
}
