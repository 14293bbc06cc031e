//! `ROLL-5`: a failed update gives its places back to the last good version.

use palisade_capacity::service::Scaling;
use palisade_contract::{
    Context, NodeId, Result,
    node::{Exit, InstancePhase},
};
use palisade_instances::{upkeep::VolumeJobs, volumes::VolumeRow};
use palisade_state::{Tx, View};
use serde_json::{Value, json};

use super::{
    World,
    cluster::{Cluster, spec},
    web,
};

fn stop_first() -> Value {
    json!({"count": 1, "update": {"maxSurge": 0, "maxUnavailable": 1, "healthDeadline": "8s"}})
}

#[test]
fn the_old_version_returns_however_it_gave_up_its_place() {
    let port = json!([{"name": "http", "port": 8080}]);
    for (settings, count) in [
        (stop_first(), 1),
        (json!({"count": 1, "ports": port}), 1),
        (json!({"count": 1, "ports": port, "update": {"maxUnavailable": 1}}), 1),
        (json!({"count": 1, "mode": "perNode"}), 1),
        (json!({"update": {"maxSurge": 0, "maxUnavailable": 2}}), 3),
        (json!({"update": {"maxUnavailable": 1}}), 3),
    ] {
        let cluster = Cluster::new(&["a"]);
        cluster.apply(spec("v1", &settings));
        cluster.apply(spec("missing", &settings));
        cluster.pass(5);
        assert_eq!(
            (cluster.world.ready(), cluster.state()),
            (count, "halted".into()),
            "{settings}"
        );
        cluster.world.books_balance();
    }
}

#[test]
fn it_returns_after_each_kind_of_failure_and_a_fix_then_rolls_out() {
    let (cluster, mut settings) = (Cluster::new(&["a"]), stop_first());
    cluster.apply(spec("v1", &settings));
    for program in ["crash", "hang", "fail"] {
        settings["restart"] = json!({"mode": if program == "fail" { "never" } else { "always" }});
        cluster.apply(spec(program, &settings));
        assert_eq!(cluster.programs(), [program]);
        cluster.pass(10);
        assert_eq!(cluster.programs(), ["v1"], "{program}");
    }
    cluster.apply(spec("v2", &settings));
    cluster.pass(11);
    assert_eq!((cluster.programs(), cluster.state()), (vec!["v2".into()], "complete".into()));
}

/// Says that every pool autoscales, and rents nothing.
struct NeverGrows;

impl Scaling for NeverGrows {
    fn explain(&self, _: &View, _: &str) -> Result<Option<String>> {
        Ok(Some(String::new()))
    }
}

#[test]
fn it_returns_if_the_pool_does_not_grow_for_the_new_version() {
    let (cluster, mut settings) = (Cluster::new(&["a"]), stop_first());
    cluster.world.bench.context.provide::<dyn Scaling>(std::sync::Arc::new(NeverGrows)).unwrap();
    cluster.apply(spec("v1", &settings));
    settings["placement"] = json!({"labels": {"disk": "none"}});
    cluster.apply(spec("v2", &settings));
    assert_eq!(cluster.world.ready(), 0);
    cluster.pass(10);
    assert_eq!((cluster.programs(), cluster.state()), (vec!["v1".into()], "halted".into()));
}

#[test]
fn finished_work_is_not_repeated_when_its_next_version_fails() {
    let (cluster, mut settings) = (Cluster::new(&["a"]), stop_first());
    settings["restart"] = json!({"mode": "never"});
    for program in ["v1", "done", "fail"] {
        cluster.apply(spec(program, &settings));
        cluster.pass(6);
    }
    assert_eq!((cluster.programs(), cluster.state()), (vec!["fail".into()], "halted".into()));
}

#[test]
fn auto_revert_keeps_a_scale_made_during_an_earlier_paused_rollout() {
    let cluster = Cluster::running(&json!({}));
    cluster.apply(spec("v2", &json!({})));
    cluster.act("pause");
    cluster.call("scale", &json!({"count": 4})).unwrap();
    cluster.apply(spec("missing", &json!({"count": 4, "update": {"autoRevert": true}})));
    cluster.pass(30);
    assert_eq!(cluster.programs(), ["v1"; 4]);
}

#[test]
fn an_exit_that_an_agent_reports_of_an_earlier_generation_is_no_failure() {
    let world = World::new(&["a"]);
    world.apply(web(1));
    world.settle(&["a"]);
    let mut status = world.status_of("a");
    world.call("workloads.restart", json!({"workload": "web"})).unwrap();
    world.settle(&[]);
    for (code, expected) in
        [("EXIT_CODE", "web-1 a pending"), ("IMAGE_NOT_FOUND", "web-1 a failed")]
    {
        let old = &mut status.instances[0];
        (old.phase, old.pid, old.code) = (InstancePhase::Failed, 0, code.to_owned());
        old.last_exit = Some(Exit { code: 1, signal: 0, at_ms: 1, out_of_memory: false });
        world.report_as("a", &status);
        assert_eq!(world.lines(), [expected]);
    }
}

/// Accepts every store for backups.
struct AnyStore;

impl VolumeJobs for AnyStore {
    fn start_move(&self, _: &Context, _: &mut Tx, _: &VolumeRow, _: &NodeId) -> Result<()> {
        Ok(())
    }

    fn backed_up(&self, _: &View, _: &str) -> Result<Vec<String>> {
        Ok(vec!["web-1.data".to_owned()])
    }

    fn check_store(&self, _: &View, _: Option<&str>) -> Result<()> {
        Ok(())
    }
}

fn with_store() -> Cluster {
    let cluster = Cluster::new(&["a"]);
    super::volumes::upgrade(&cluster.world, "a");
    cluster.world.bench.context.provide::<dyn VolumeJobs>(std::sync::Arc::new(AnyStore)).unwrap();
    cluster
}

/// A spec that reverts by itself, and keeps the `last` backups of its volumes.
fn keeping(program: &str, volumes: &[&str], last: Option<u32>) -> Value {
    let mut spec = spec(program, &json!({"count": 1, "update": {"autoRevert": true}}));
    let mount = |name: &&str| json!({"volume": name, "path": name, "shared": name.contains('_')});
    spec["task"]["mounts"] = volumes.iter().map(mount).collect();
    spec["backup"] = json!(last.map(|last| json!({"keep": {"last": last}})));
    spec
}

/// The workload `web` after these specs were applied in turn.
fn after(specs: &[Value]) -> Value {
    let cluster = with_store();
    for spec in specs {
        cluster.apply(spec.clone());
        cluster.pass(60);
    }
    cluster.act("get")
}

#[test]
fn a_deploy_writes_the_defaults_of_a_backup_into_its_spec() {
    let cluster = with_store();
    cluster.apply(keeping("v1", &["data"], Some(1)));
    let keep = json!({"last": 1, "hourly": 0, "daily": 7, "weekly": 4, "monthly": 0});
    assert_eq!(cluster.act("get")["spec"]["backup"], json!({"consistency": "pause", "keep": keep}));
}

#[test]
fn auto_revert_does_not_resume_pruning() {
    let web = after(&[keeping("v1", &["data"], Some(1)), keeping("missing", &["data"], None)]);
    assert_eq!(web["spec"]["task"]["command"][0], "v1");
    assert_eq!(web["spec"]["backup"], Value::Null);
}

#[test]
fn auto_revert_does_not_leave_a_shared_volume_to_lower_rules() {
    let (mut other, shared) = (keeping("v1", &["web_files"], Some(1)), ["web_files"]);
    (other["name"], other["count"]) = (json!("worker"), json!(0));
    for (before, program) in [(&shared[..], "v1"), (&[], "missing")] {
        let web = after(&[
            other.clone(),
            keeping("v1", before, None),
            keeping("missing", &shared, Some(30)),
        ]);
        assert_eq!(web["spec"]["backup"]["keep"]["last"], 30);
        assert_eq!(web["spec"]["task"]["command"][0], program);
        assert_eq!(web.to_string().contains("would delete backups"), before.is_empty(), "{web}");
    }
}

#[test]
fn the_plan_for_many_shared_volumes_reads_the_workloads_once() {
    use crate::{effects::lost_backups, relocation::SCANS};
    let cluster = with_store();
    let [before, after] = [30, 1].map(|last| {
        serde_json::from_value(keeping("v1", &["a_a", "a_b", "a_c"], Some(last))).unwrap()
    });
    let bench = &cluster.world.bench;
    SCANS.set(0);
    let lost = lost_backups(&bench.context, &bench.view(), &[(Some(&before), Some(&after))]);
    assert_eq!((lost.unwrap().len(), SCANS.get()), (3, 1));
}

#[test]
fn auto_revert_does_not_keep_fewer_backups() {
    let web = after(&[keeping("v1", &["data"], Some(1)), keeping("missing", &["data"], Some(30))]);
    let spec = &web["spec"];
    assert_eq!(spec["task"]["command"][0], "v1");
    assert_eq!(spec["backup"]["keep"]["last"], 30);
}

fn reader(program: &str) -> Value {
    let mut spec = spec(program, &json!({"count": 1}));
    spec["task"]["image"] = json!("web:1");
    spec["task"]["mounts"] = json!([{"hostPath": "/srv", "path": "/srv", "readOnly": true}]);
    spec["update"] = json!({"maxUnavailable": 1, "maxSurge": 1, "healthDeadline": "8s"});
    spec
}

/// A cluster in which `first` reads a host path on node `b`, and node `a` is empty.
fn reading_on_b(first: Value) -> Cluster {
    let cluster = Cluster::new(&["a", "b"]);
    for name in ["a", "b"] {
        cluster.world.change_node(name, |node| {
            node.facts.drivers.extend(["docker", "docker.v2", "docker.v4"].map(str::to_owned));
            node.schedulable = name == "b";
        });
    }
    cluster.apply(first);
    cluster.world.change_node("a", |node| node.schedulable = true);
    cluster
}

#[track_caller]
fn assert_all_on_b(cluster: &Cluster) {
    let is_at_home = |instance: &Value| instance["nodeName"] == "b";
    let world = &cluster.world;
    assert!(world.instances().iter().all(is_at_home), "SAFE-2: {:?}", world.lines());
}

#[test]
fn the_old_version_returns_to_the_node_with_the_host_path_that_it_reads() {
    let cluster = reading_on_b(reader("v1"));
    cluster.apply(reader("hang"));
    assert_eq!(cluster.programs(), ["hang"]);
    cluster.pass(20);
    assert!(cluster.programs().contains(&"v1".to_owned()), "{:?}", cluster.world.lines());
    assert_all_on_b(&cluster);
}

#[test]
fn a_paused_rollout_without_a_good_version_stays_on_the_node_with_its_host_path() {
    let mut unproven = reader("v1");
    unproven["update"] = json!({"minHealthy": "60s"});
    let cluster = reading_on_b(reader("hang"));
    cluster.apply(unproven);
    cluster.apply(reader("hang"));
    cluster.act("pause");
    cluster.pass(2);
    assert_eq!(cluster.programs(), ["hang", "hang"]);
    assert_all_on_b(&cluster);
}
