//! Commands that are run with the least role that allows their write (`CLI-2`), and what the records say of them.

use serde_json::Value;

use crate::support::{Dev, Out, list, text};

struct Cluster(Dev);

impl Cluster {
    #[track_caller]
    fn admin(&self, line: &str) -> Out {
        let mut command = self.0.home.command(&Vec::from_iter(line.split(' ')));
        crate::support::finish(command.current_dir(self.0.home.path()))
    }

    /// Creates a principal whose only role has these actions, such as `workloads:scale`.
    fn caller(&self, name: &str, actions: &[&str]) {
        let flags = String::from_iter(actions.iter().map(|one| format!(" --action compute:{one}")));
        for line in [
            format!("role create {name}{flags}"),
            format!("principal create {name}"),
            format!("binding create {name} {name}"),
            format!("api-token create {name} --principal {name} --out {name}.token"),
        ] {
            self.admin(&line).ok();
        }
    }

    #[track_caller]
    fn run_as(&self, name: &str, line: &str) -> Out {
        self.admin(&format!("--api-token-file {name}.token {line}"))
    }

    fn records(&self, kind: &str) -> Vec<Value> {
        list(&self.admin(&format!("{kind} ls -o json")).json(), "").to_vec()
    }
}

/// A change that is whole without the wait succeeds, and says that it cannot wait.
fn changes_succeed(cluster: &Cluster) {
    for (number, (action, line)) in [
        ("workloads:scale", "workload scale web 2"),
        ("workloads:write", "workload stop web"),
        ("workloads:write", "workload apply -f web.yaml"),
        ("workloads:remove", "workload rm idle"),
        ("host-config:write", "host-config apply -f hosts.yaml"),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("changer-{number}");
        cluster.caller(&name, &[action]);
        cluster.run_as(&name, line).ok().says(&["cannot wait"]);
    }
    cluster.admin("workload start web").ok();
}

/// Work whose result is the point starts only if the caller may read that, or does not want to.
fn work_is_refused_before_it_starts(cluster: &Cluster) {
    for (number, (action, line)) in [
        ("fleet:run", "fleet run --node node-1 FLAG -- echo hidden-argument"),
        ("instances:operate", "instance restart web-1 FLAG"),
    ]
    .into_iter()
    .enumerate()
    {
        let (name, jobs) = (format!("starter-{number}"), cluster.records("job").len());
        cluster.caller(&name, &[action]);
        cluster.run_as(&name, &line.replace(" FLAG", "")).ends(5).says(&["nothing was started"]);
        assert_eq!(cluster.records("job").len(), jobs, "CLI-2: {line}");
        cluster.run_as(&name, &line.replace("FLAG", "--no-wait")).ok();
    }
}

fn an_app_changes_only_if_its_job_can_be_followed(cluster: &Cluster) {
    let actions =
        ["apps:deploy", "apps:read", "apps:remove", "workloads:write", "workloads:remove"];
    cluster.caller("deployer", &actions);
    let write = |seconds: u32| {
        let task = format!("task: {{command: [sleep, '{seconds}']}}");
        cluster.0.home.write("shop.yaml", format!("name: api\ncount: 0\n{task}\n"));
    };
    for seconds in [1, 2] {
        write(seconds);
        cluster.admin("up -p shop -f shop.yaml").ok();
    }

    write(3);
    let jobs = cluster.records("job").len();
    for line in ["up -p shop -f shop.yaml", "app rollback shop", "down -p shop"] {
        cluster.run_as("deployer", line).ends(5).says(&["nothing was started"]);
        assert_eq!(cluster.records("job").len(), jobs, "CLI-2: {line}");
    }
    cluster.run_as("deployer", "app rollback shop --no-wait").ok();
}

fn the_audit_log_names_the_jobs(cluster: &Cluster) {
    let records = cluster.records("audit");
    let resource = |method: &str| {
        let found = records.iter().find(|one| one["method"] == method && one["outcome"] == "ok");
        text(found.unwrap(), "/resource")
    };
    let run = resource("fleet.run");
    assert!(run.starts_with("fleet/* job/jb_") && run.ends_with(" echo on node-1"), "{run}");
    let restart = resource("instances.restart");
    assert!(restart.contains("/* job/jb_") && restart.ends_with(" web-1"), "{restart}");
}

fn a_request_that_must_fail_is_refused(cluster: &Cluster) {
    cluster.admin("approval policy set _ --require 1=1 --kind node.run").ok();
    cluster.caller("runner", &["fleet:run", "fleet:read"]);
    let run = "fleet run --node node-1 --no-wait -- true";
    cluster.run_as("runner", run).ends(5).says(&["compute:quorum:request"]);

    cluster.admin(run).ok();
    let held = crate::support::until("the approval", || cluster.records("approval").pop());
    let name = &held["tokenNames"][text(&held, "/createdBy")];
    assert!(name.is_string(), "{held}");
    assert!(cluster.records("job").iter().any(|job| job["tokenName"] == *name));
}

#[test]
fn the_exit_code_agrees_with_what_has_happened() {
    let cluster = Cluster(Dev::small());
    let spec = "task: {command: [sleep, '600']}\nupdate: {minHealthy: 0s}\n";
    cluster.0.home.write("web.yaml", format!("name: web\n{spec}"));
    cluster.0.home.write("idle.yaml", format!("name: idle\ncount: 0\n{spec}"));
    cluster.0.home.write("hosts.yaml", "{pool: spare, sysctls: {vm.swappiness: 1}}");
    cluster.admin("workload apply -f web.yaml -f idle.yaml").ok();
    cluster.admin("pool apply spare").ok();

    changes_succeed(&cluster);
    work_is_refused_before_it_starts(&cluster);
    an_app_changes_only_if_its_job_can_be_followed(&cluster);
    the_audit_log_names_the_jobs(&cluster);
    a_request_that_must_fail_is_refused(&cluster);
}
