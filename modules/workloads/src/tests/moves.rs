//! Moves, evictions and disruption budgets.

use std::sync::Arc;

use palisade_capacity::moves::{Blocker, Move, Mover, Progress};
use palisade_contract::{InstanceId, node::InstancePhase};
use serde_json::{Value, json};

use super::{World, web, with};
use crate::records::{INSTANCES, InstanceRow};

const ALL: [&str; 3] = ["a", "b", "c"];

fn running(count: u32, changes: &Value) -> World {
    let world = World::new(&ALL);
    for node in ALL {
        let drivers = ["process.v2".to_owned(), "process.v3".to_owned()];
        world.change_node(node, |node| node.facts.drivers.extend(drivers));
    }
    world.apply(with(web(count), changes));
    world.settle(&ALL);
    world
}

impl World {
    fn mover(&self) -> Arc<dyn Mover> {
        self.bench.context.service().unwrap()
    }

    fn row(&self, name: &str) -> InstanceRow {
        crate::lookup::instance(&self.bench.view(), name, None).unwrap().value
    }

    pub(super) fn ask(&self, name: &str, change: impl FnOnce(&mut Move)) -> InstanceId {
        let (id, mover, mut request) = (self.row(name).id.clone(), self.mover(), Move::default());
        change(&mut request);
        self.bench.commit(|tx| mover.request(tx, &id, &request));
        id
    }

    fn progress(&self, id: &InstanceId) -> Progress {
        self.mover().progress(&self.bench.context, &self.bench.view(), id).unwrap()
    }

    fn allowance(&self) -> usize {
        let id = self.workload("web")["id"].as_str().unwrap().to_owned();
        self.mover().allowance(&self.bench.context, &self.bench.view(), &id).unwrap()
    }

    /// Settles, and returns the fewest ready instances and the most instances in specs at any step.
    fn extremes(&self) -> (usize, usize) {
        let (mut fewest, mut most) = (usize::MAX, 0);
        loop {
            let ran = self.bench.step();
            fewest = fewest.min(self.ready());
            most = most.max(ALL.iter().map(|node| self.told(node).spec.instances.len()).sum());
            if ran + ALL.iter().filter(|node| self.report(node)).count() == 0 {
                return (fewest, most);
            }
        }
    }
}

#[test]
fn a_node_is_emptied_one_by_one_without_losing_a_healthy_instance() {
    let world = running(6, &json!({"disruptionBudget": {"maxUnavailable": 0}}));
    let a = world.node_id("a");
    let occupants = world.mover().occupants(&world.bench.view(), &a).unwrap();
    assert_eq!(occupants.len(), 2);
    for one in &occupants {
        world.ask(&one.name, |request| request.wake = Some(("test.drain".into(), "a".into())));
    }
    assert_eq!(world.extremes(), (6, 7));
    assert!(occupants.iter().all(|one| world.progress(&one.id) == Progress::Done));
    assert!(world.told("a").spec.instances.is_empty());
    assert!(world.bench.view().work("test.drain", "a").is_some());
    assert_eq!((world.ready(), world.phase("web").as_str()), (6, "running"));
    world.books_balance();
}

#[test]
fn a_move_names_what_blocks_it_and_can_be_redirected_or_withdrawn() {
    let world = running(1, &json!({}));
    world.change_node("b", |node| node.schedulable = false);
    let id = world.ask("web-1", |request| request.to = Some("b".into()));
    world.settle(&ALL);
    assert!(matches!(world.progress(&id), Progress::Blocked(Blocker::Capacity(_))));
    assert_eq!(world.phase("web"), "running");
    world.answer(
        |name| if name == "web-1" { InstancePhase::Healthy } else { InstancePhase::CrashLoop },
    );
    world.ask("web-1", |request| request.to = Some("c".into()));
    world.settle(&ALL);
    assert!(matches!(world.progress(&id), Progress::Blocked(Blocker::Unhealthy(_))));
    assert_eq!(world.lines(), ["web-1 a healthy", "web-2 c crashLoop"]);
    let mover = world.mover();
    world.bench.commit(|tx| mover.cancel(tx, &id));
    world.settle(&ALL);
    assert_eq!(
        (world.progress(&id), world.lines()),
        (Progress::Staying, vec!["web-1 a healthy".into()])
    );
}

#[test]
fn evictions_stay_within_the_budget_unless_they_are_forced() {
    let world = running(4, &json!({"disruptionBudget": {"minAvailable": 3}}));
    let first = world.names();
    world.answer(|_| InstancePhase::Starting);
    assert_eq!(world.allowance(), 1);
    let ids = first.iter().take(2).map(|name| world.ask(name, |request| request.evict = true));
    let ids: Vec<InstanceId> = ids.collect();
    assert_eq!(world.allowance(), 0);
    let kept: Vec<String> = first[1..].to_vec();
    world.answer(move |name| match kept.iter().any(|kept| kept == name) {
        true => InstancePhase::Healthy,
        false => InstancePhase::Starting,
    });
    assert_eq!(world.extremes().0, 3);
    assert_eq!(world.progress(&ids[0]), Progress::Done);
    let why = "web has 3 healthy instances and must keep 3".to_owned();
    assert_eq!(world.progress(&ids[1]), Progress::Blocked(Blocker::Budget(why)));
    world.ask(&first[1], |request| request.force = true);
    world.settle(&ALL);
    assert_eq!((world.progress(&ids[1]), world.ready()), (Progress::Done, 2));
}

#[test]
fn an_exclusive_instance_never_overlaps_in_a_move_or_an_update() {
    let exclusive = json!({"disconnect": {"exclusive": true}});
    let world = running(1, &exclusive);
    world.ask("web-1", |request| request.to = Some("c".into()));
    world.bench.settle();
    assert_eq!(world.lines(), ["web-1 a stopping", "web-2  pending"], "until the agent confirms");
    assert_eq!(world.extremes().1, 1);
    assert_eq!(world.lines(), ["web-2 c healthy"]);
    world.apply(with(with(web(1), &exclusive), &json!({"task": {"command": ["v2"]}})));
    world.bench.settle();
    assert_eq!(world.lines(), ["web-1  pending", "web-2 c stopping"]);
    assert_eq!((world.extremes().1, world.ready()), (1, 1));
}

#[test]
fn a_volume_blocks_a_move() {
    let task = json!({"command": ["db"], "mounts": [{"volume": "data", "path": "data"}]});
    let world = running(1, &json!({"task": task}));
    let id = world.ask("web-1", |_| {});
    world.settle(&ALL);
    assert_eq!(world.progress(&id), Progress::Blocked(Blocker::Volume("web-1.data".into())));
    assert_eq!(world.lines(), ["web-1 a healthy"]);
}

#[test]
fn an_instance_that_a_job_holds_is_left_alone() {
    let world = running(1, &json!({}));
    let lease = |lease: Option<&str>| {
        let row = InstanceRow { lease: lease.map(str::to_owned), ..world.row("web-1") };
        world.bench.commit(|tx| {
            tx.put(&INSTANCES, &row.id.key(), &row)?;
            Ok(tx.enqueue(crate::RECONCILE_KIND, row.workload.as_str())?)
        });
        world.settle(&ALL);
    };
    lease(Some("job_1"));
    let id = world.ask("web-1", |request| request.evict = true);
    world.call("workloads.scale", json!({"workload": "web", "count": 0})).unwrap();
    world.settle(&ALL);
    assert_eq!(world.progress(&id), Progress::Blocked(Blocker::Job("job_1".into())));
    lease(None);
    assert!(world.names().is_empty());
}

#[test]
fn a_stopped_per_node_instance_does_not_keep_another_node_from_draining() {
    let world = World::new(&["a", "b"]);
    world.apply(json!({"name": "web", "mode": "perNode", "task": {"command": ["server"]}}));
    world.settle(&["a", "b"]);
    let table = &crate::records::INSTANCES;
    let (id, mut row) = table.all(&world.bench.view()).unwrap().remove(0);
    row.value.instance.set_unreachable(true);
    for (is_stopped, allowance) in [(false, 0), (true, 1)] {
        row.value.ops.stopped = is_stopped;
        world.bench.commit(|tx| Ok(tx.put(table, &id, &row.value)?));
        assert_eq!(world.allowance(), allowance);
    }
}
