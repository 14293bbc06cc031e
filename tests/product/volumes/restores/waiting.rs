//! What volumes cost while they wait for a backup, and that each still gets it.

use std::time::Duration;

use palisade_contract::{Run, node::NodeStatus, node_spec};
use palisade_instances::{upkeep::UPKEEP_KIND, volumes};

use super::{
    setting::{set, store},
    *,
};

const HOUR: Duration = Duration::from_secs(3600);

impl Site {
    fn wait(&self, seconds: u64) {
        self.team.lab.0.pass(Duration::from_secs(seconds));
        self.team.lab.0.settle();
    }

    fn volume(&self, name: &str) -> VolumeRow {
        volumes::find(&self.team.lab.0.view(), "lab", name).unwrap().unwrap()
    }

    /// Runs the reconciler of a volume, and returns for how long it then asks to wait.
    fn next_run(&self, id: &str) -> Duration {
        let world = &self.team.lab.0;
        let cx = world.begin_run(UPKEEP_KIND, id);
        match block_on(world.reconciler(UPKEEP_KIND).run(&cx, id)).unwrap() {
            Run::After(delay) => delay,
            other => panic!("volume {id} does not wait: {other:?}"),
        }
    }

    fn report_all_healthy(&self) {
        let world = &self.team.lab.0;
        let sent = node_spec::read(&world.view(), self.node.as_str()).unwrap().unwrap();
        let mut status = NodeStatus { generation: sent.generation, ..NodeStatus::default() };
        for instance in sent.spec.instances.values() {
            let seen = json!({
                "id": instance.id, "phase": "healthy", "pid": 1, "startedAtMs": 1,
                "specVersion": instance.spec_version,
            });
            status.instances.push(serde_json::from_value(seen).unwrap());
        }
        world.report(&self.node, &status);
        world.settle();
    }
}

#[test]
fn an_unused_volume_is_not_polled_and_is_backed_up_after_its_first_use() {
    let site = Site::new();
    set(&site, &store("/nowhere", "a")).unwrap();
    let task = json!({"command": ["new"], "mounts": [{"volume": "data", "path": "data"}]});
    site.team.lab.call("workloads.apply", json!({"name": "new", "task": task}));
    site.wait(12);

    let unused = site.volume("new-1.data");
    assert!(!unused.used && unused.upkeep.next_backup_ms.is_some(), "{unused:?}");
    assert_eq!(site.team.lab.0.view().work(UPKEEP_KIND, &unused.id), None);

    site.report_all_healthy();
    site.wait(6);
    let used = site.volume("new-1.data");
    assert!(used.job().is_some(), "{used:?}");
}

#[test]
fn a_volume_sleeps_until_its_backup_and_a_resync_replaces_a_late_or_missing_timer() {
    let site = Site::new();
    let world = &site.team.lab.0;
    site.wait(12);
    let is_settled =
        || world.reconciler(UPKEEP_KIND).is_settled(&world.cx, &world.view(), "vol_a").unwrap();
    let set_timer = |delay: Duration| {
        let delay_ms = u64::try_from(delay.as_millis()).unwrap();
        block_on(world.begin_run(UPKEEP_KIND, "vol_a").put_off(delay_ms, "")).unwrap();
    };

    let delay = site.next_run("vol_a");
    let due_ms = site.volume(DATA).upkeep.next_backup_ms.unwrap();
    assert_eq!(delay, Duration::from_millis(due_ms - world.view().clock().wall_ms));
    set_timer(delay);
    assert!(is_settled());

    // As after an hour without a leader.
    set_timer(delay + HOUR);
    assert!(!is_settled());

    block_on(world.begin_run(UPKEEP_KIND, "vol_a").finish(|_| Ok(()))).unwrap();
    assert!(!is_settled());
}

#[test]
fn only_the_front_of_a_line_of_backups_polls_often() {
    const VOLUMES_DUE: usize = 44;
    let mut site = Site::new();
    let created_at_ms = site.team.lab.0.view().clock().wall_ms;
    let names = Vec::from_iter((0..VOLUMES_DUE).map(|number| format!("w{number}-1.data")));
    for (number, name) in names.iter().enumerate() {
        let row = json!({
            "id": format!("vol_w{number:02}"), "tenant": "lab", "name": name, "node": site.node,
            "nodeName": "n1", "used": true, "createdAtMs": created_at_ms,
        });
        let row: VolumeRow = serde_json::from_value(row).unwrap();
        block_on(site.team.lab.0.cx.commit(|tx| Ok(tx.put(&VOLUMES, &row.id, &row)?))).unwrap();
    }
    set(&site, &store("/nowhere", "a")).unwrap();

    let mut volumes_by_delay = BTreeMap::new();
    for volume in names.iter().map(|name| site.volume(name)) {
        if volume.job().is_none() {
            *volumes_by_delay.entry(site.next_run(&volume.id).as_secs()).or_insert(0) += 1;
        }
    }
    assert_eq!(volumes_by_delay, BTreeMap::from([(10, 8), (20, 8), (30, 8), (40, 8), (50, 8)]));

    for _ in 0..VOLUMES_DUE / 4 {
        site.finish();
        site.wait(60);
    }
    let backed_up = Vec::from_iter(site.stored.keys().map(|(_, name)| name));
    assert!(names.iter().all(|name| backed_up.contains(&name)), "{backed_up:?}");
}
