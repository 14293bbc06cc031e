//! `palisade why` finds a crash and its last lines after two deploys and a restart of the agent.

use crate::support::{Dev, list, procs, skipped, text, until};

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
        let has_lines = |entry: &&serde_json::Value| entry.get("lines").is_some();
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
        return skipped("a memory limit needs cgroups");
    }
    assert!(page.contains("was killed for lack of memory"), "{page}");
    assert!(page.contains("Its memory limit was 32 MiB."), "{page}");
}
