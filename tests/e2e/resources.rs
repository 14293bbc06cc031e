//! Resource plugins, pinning and resizing, with a real agent.

use std::{fs, os::unix::fs::symlink};

use crate::support::{Replicas, Slot, agents::Agent, example, skipped, text, until};

#[test]
fn an_instance_gets_its_device_and_its_cores_and_is_resized_as_it_runs() {
    let mut cluster = Replicas::prepare(1, Some(Slot::take()));
    let plugins = cluster.dir(0).join("resource-plugins");
    fs::create_dir(&plugins).unwrap();
    symlink(example("resource-plugins/gpu"), plugins.join("gpu")).unwrap();
    cluster.start_all();
    let _agent = Agent::start(&cluster);
    Agent::comes_back(&cluster);
    let run = |line: &str| cluster.home.palisade(&line.split(' ').collect::<Vec<_>>());
    let node = text(&run("-o json node ls").json(), "/0/name").to_owned();
    let gpus = r#"gpu={"prod_count_map":{"a10":1,"a100":1}}"#;
    run(&format!("node set {node} --label zone=a --resource {gpus}")).ok();
    cluster.home.write("gpu.yaml", fs::read(example("gpu.yaml")).unwrap());
    run("workload apply -f gpu.yaml").ok();
    until("the log", || run("instance logs train-1").stdout.contains("on GPU 1").then_some(()));
    run("workload scale train 2 --no-wait").ok();
    until("the reason", || run("pool pending default").stdout.contains("gpu").then_some(()));
    let pending = run("pool pending default").ok().stdout;
    assert!(pending.lines().any(|line| line.starts_with("train ")), "{pending}");
    assert!(run(&format!("node fix {node}")).ok().stdout.contains("unchanged"));

    let apply = |cpumem: &str| {
        let spec = "name: web\ntask: {command: [sleep, '600']}\nplacement: {labels: {zone: a}}";
        cluster.home.write("web.yaml", format!("{spec}\nresources: {{cpumem: {{{cpumem}}}}}"));
        run("workload apply -f web.yaml").ok();
    };
    let of = |name: &str, file: &str| {
        let pid = Agent::pids(&cluster.home).into_iter().find(|one| one.0 == name).unwrap().1;
        (pid, fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap())
    };
    let cpus = |name: &str| {
        let status = of(name, "status").1;
        status
            .lines()
            .find_map(|line| line.strip_prefix("Cpus_allowed_list:"))
            .unwrap()
            .trim()
            .to_owned()
    };
    let all = cpus("train-1");
    if !all.contains(['-', ',']) || !of("train-1", "cgroup").1.contains("/palisade/") {
        return skipped("pinning needs two CPUs and cgroups");
    }
    apply("cpu-request: 0.5, cpu-bind: true, memory-limit: 64M");
    let (pid, _) = of("web-1", "status");
    assert!(cpus("web-1").parse::<u32>().is_ok(), "{}", cpus("web-1"));
    apply("cpu-request: 1, cpu-bind: true, memory-limit: 128M");
    assert_eq!(of("web-1", "status").0, pid);
    until("the others to leave the core", || (cpus("train-1") != all).then_some(()));
    until("the new limit", || {
        let groups = of("web-1", "cgroup").1;
        let limit = |line: &str| {
            let (controller, path) = line.split_once(':')?.1.split_once(':')?;
            let file = if controller.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
            fs::read_to_string(format!("/sys/fs/cgroup/{controller}{path}/{file}")).ok()
        };
        groups.lines().filter_map(limit).any(|bytes| bytes.trim() == "134217728").then_some(())
    });
    run("workload rm web").ok();
    until("the core's return", || (cpus("train-1") == all).then_some(()));
    run("workload rm train").ok();
    // A replica that is killed cannot end the calls that it has begun.
    cluster.stop(0);
}
