//! Properties of the planner, on a cluster that is only a few maps.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use palisade_capacity::{
    moves::Move,
    succession::{Successor, Unplaced},
};
use palisade_contract::{
    InstanceId, NodeId, Result, WorkloadId,
    node::{InstancePhase, Node, NodePhase},
    ports::{Demand, Misfit},
    tenants::Amounts,
};
use palisade_instances::{Absence, Event, Place, Seen, volumes::VolumeRow};
use proptest::prelude::*;
use serde_json::json;

use super::{Action, Cluster, Input, JobEnd, plan, quota::occupies};
use crate::{
    records::{InstanceRow, RolloutRow, Rows, WorkloadRow},
    spec::WorkloadSpec,
};

const QUOTA: u64 = 3;

#[derive(Default)]
struct Fake {
    ids: Cell<u64>,
    nodes: Vec<Node>,
    versions: Vec<WorkloadSpec>,
    requests: BTreeMap<InstanceId, Demand>,
    /// If set, no agent gets a spec. The value says whether that is known yet.
    unsent: Option<bool>,
}

#[rustfmt::skip]
impl Cluster for Fake {
    fn new_id(&self) -> InstanceId {
        InstanceId::parse(&format!("in_{:026}", self.ids.replace(self.ids.get() + 1))).unwrap()
    }
    fn node(&self, key: &str) -> Result<Option<Rc<Node>>> {
        Ok(self.nodes.iter().find(|one| one.name == key || one.id.as_str() == key).cloned().map(Rc::new))
    }
    fn nodes(&self) -> Result<Arc<Vec<Node>>> { Ok(Arc::new(self.nodes.clone())) }
    fn is_stuck(&self, _: &Node) -> Result<bool> { Ok(false) }
    fn is_in_outage(&self, _: &Node) -> Result<bool> { Ok(false) }
    fn is_sent(&self, _: &InstanceRow) -> Result<bool> { Ok(self.unsent.is_none()) }
    fn reachability(&self, _: &WorkloadRow) -> Result<Option<Rc<crate::plan::reach::Reachability>>> { Ok(None) }
    fn stop_delay_ms(&self, workload: &WorkloadRow, _: u64) -> Result<u64> { Ok(workload.spec.stop_delay_ms()) }
    fn is_drained(&self, _: &WorkloadRow, _: &InstanceId) -> Result<bool> { Ok(true) }
    fn was_never_sent(&self, _: &InstanceRow) -> Result<Option<bool>> { Ok(self.unsent) }
    fn version(&self, _: &WorkloadRow, version: u64) -> Result<Option<Rc<WorkloadSpec>>> {
        Ok(Some(Rc::new(self.versions[version as usize - 1].clone())))
    }
    /// Each request starts its search at another node.
    fn place(&self, _: &Rows, id: &InstanceId) -> Result<Option<Place>> {
        let Some(asked) = self.requests.get(id) else { return Ok(None) };
        let mut nodes = self.nodes.iter().cycle().skip(id.as_str().as_bytes()[28].into()).take(3);
        let node = nodes.find(|node| {
            node.phase == NodePhase::Ready
                && (asked.includes.is_empty() || asked.includes.contains(&node.name))
                && !asked.excludes.contains(&node.name)
        });
        Ok(node.map(|node| Place::on(node.id.clone(), node.name.clone())))
    }
    fn is_allocated(&self, _: &InstanceId) -> Result<bool> { Ok(true) }
    fn misfits(&self, _: &InstanceRow) -> Result<Vec<Misfit>> { Ok(Vec::new()) }
    fn try_place(&self, _: &Demand) -> Result<(Option<String>, Vec<Misfit>)> { Ok((Some("a".into()), Vec::new())) }
    fn count_fitting(&self, asked: &Demand, most: usize) -> Result<usize> {
        Ok(if self.nodes.iter().all(|node| asked.excludes.contains(&node.name)) { 0 } else { most })
    }
    fn first_unplaced(&self, _: &[InstanceId], _: &[Successor]) -> Result<Option<Unplaced>> { Ok(None) }
    fn resizable(&self, _: &[Demand]) -> Result<BTreeSet<InstanceId>> { Ok(BTreeSet::new()) }
    fn volume(&self, _: &str, _: &str) -> Result<Option<VolumeRow>> { Ok(None) }
    fn is_losing_volume(&self, _: &InstanceRow) -> Result<bool> { Ok(false) }
    fn moves_volumes(&self) -> bool { false }
    fn destination(&self, _: &WorkloadRow, _: &VolumeRow) -> Result<Result<Node, String>> { Ok(Err("no node".into())) }
    fn has_jobs(&self) -> bool { false }
    fn job_end(&self, _: &str) -> Result<Option<JobEnd>> { Ok(None) }
    fn quota_refusal(&self, _: &WorkloadRow, amounts: Amounts) -> Result<Option<String>> {
        Ok((amounts.instances > QUOTA).then(|| "the quota is used up".to_owned()))
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Update,
    Scale(u32),
    Stop(usize),
    Move(usize, bool),
    Lose(usize),
    /// The node's agent is connected, follows its spec and reports.
    Report(usize),
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        2 => Just(Change::Update),
        1 => (0..=QUOTA as u32).prop_map(Change::Scale),
        1 => (0..3usize).prop_map(Change::Stop),
        2 => (0..3usize, any::<bool>()).prop_map(|(at, force)| Change::Move(at, force)),
        1 => (0..3usize).prop_map(Change::Lose),
        8 => (0..3usize).prop_map(Change::Report),
    ]
}

struct Model {
    cluster: Fake,
    input: Input,
}

impl Model {
    fn new(writes: bool, max_surge: u32) -> Self {
        let mounts = Vec::from_iter(writes.then(|| json!({"hostPath": "/srv", "path": "/srv"})));
        let spec: WorkloadSpec = serde_json::from_value(json!({
            "name": "w", "tenant": "t", "count": 2, "task": {"image": "w", "mounts": mounts},
            "update": {"maxSurge": max_surge, "maxUnavailable": 1 - max_surge, "minHealthy": "0s"},
        }))
        .unwrap();
        let node = |name: &str| {
            let id = NodeId::parse(&format!("nd_{name:0>26}")).unwrap();
            let node = json!({
                "id": id, "name": name, "pool": "default", "phase": "ready", "schedulable": true, "facts": {},
                "keys": [], "joinedAtMs": 0,
            });
            serde_json::from_value(node).unwrap()
        };
        let workload = json!({
            "id": WorkloadId::parse(&format!("wl_{:026}", 0)), "spec": spec, "version": 1, "templateVersion": 1,
            "createdAtMs": 0, "updatedAtMs": 0,
        });
        let workload = serde_json::from_value(workload).unwrap();
        let (rows, vacancies) = Default::default();
        Self {
            cluster: Fake {
                nodes: ["a", "b", "c"].map(node).into(),
                versions: vec![spec],
                ..Fake::default()
            },
            input: Input {
                workload,
                rollout: None,
                rows,
                vacancies,
                places: Default::default(),
                now_ms: 1,
                wall_ms: 1,
                batch_max: super::BATCH_MAX,
            },
        }
    }

    /// Plans until nothing changes. Each plan is made twice, and must be the same.
    fn settle(&mut self) {
        for _ in 0..50 {
            let first_id = self.cluster.ids.get();
            let twin = plan(&self.cluster, self.input.clone()).unwrap();
            self.cluster.ids.set(first_id);
            let next = plan(&self.cluster, self.input.clone()).unwrap();
            assert!(twin.rows.values().eq(next.rows.values()) && twin.actions == next.actions);
            let is_settled = next.changed.is_empty() && next.actions.is_empty() && !next.again;
            (self.input.rows, self.input.vacancies) = (next.rows, next.vacancies);
            self.input.rollout = next.rollout;
            self.input.places = next.places;
            for action in next.actions {
                if let Action::Request(demand, _) = action {
                    self.cluster.requests.insert(demand.id.clone(), *demand);
                }
            }
            if is_settled {
                return;
            }
        }
        panic!("the planner never settles");
    }

    fn edit(
        &mut self,
        is_meant: impl Fn(&InstanceRow) -> bool,
        edit: impl Fn(&mut InstanceRow) -> bool,
    ) {
        for mut row in self.input.rows.clone().values().filter(|row| is_meant(row)).cloned() {
            self.input.rows.remove(&row.id);
            if edit(&mut row) {
                self.input.rows.insert(row);
            }
        }
    }

    fn apply(&mut self, change: Change) {
        let placed = self.counted().filter(|row| row.place.is_some());
        let placed: Vec<InstanceId> = placed.map(|row| row.id.clone()).collect();
        let nth = |at: usize| placed.get(at).cloned();
        let workload = &mut self.input.workload;
        match change {
            Change::Update => {
                workload.spec.task.args.push("newer".into());
                self.cluster.versions.push(workload.spec.clone());
                (workload.version, workload.template_version) =
                    (workload.version + 1, workload.version + 1);
                self.input.rollout = Some(RolloutRow { promoted: true, ..RolloutRow::default() });
            }
            Change::Scale(count) => workload.spec.count = count,
            Change::Stop(at) => {
                let id = nth(at);
                self.edit(
                    |row| Some(&row.id) == id.as_ref(),
                    |row| {
                        row.ops.stopped = true;
                        row.instance.apply(Event::SwitchOff, 1)
                    },
                );
            }
            Change::Move(at, force) => {
                let (id, mut request) = (nth(at), Move::default());
                request.force = force;
                self.edit(
                    |row| Some(&row.id) == id.as_ref(),
                    |row| {
                        row.moving = Some(request.clone());
                        true
                    },
                );
            }
            Change::Lose(at) => {
                self.cluster.nodes[at].phase = NodePhase::Lost;
                let node = self.cluster.nodes[at].clone();
                self.edit(
                    |row| row.node() == Some(&node.id),
                    |row| {
                        row.instance.lose(Absence::of(Some(&node)).unwrap(), 1);
                        true
                    },
                );
            }
            Change::Report(at) => {
                self.cluster.nodes[at].phase = NodePhase::Ready;
                let node = self.cluster.nodes[at].id.clone();
                self.edit(
                    |row| row.node() == Some(&node),
                    |row| {
                        let mut seen = Seen::default();
                        seen.phase = if row.is_off {
                            InstancePhase::Stopped
                        } else {
                            InstancePhase::Healthy
                        };
                        (seen.pid, seen.generation) = ((!row.is_off).into(), row.generation);
                        row.instance.observe(seen);
                        row.state.is_assigned()
                    },
                );
            }
        }
        self.settle();
    }

    fn counted(&self) -> impl Iterator<Item = &InstanceRow> {
        self.input.rows.values().filter(|row| row.is_counted())
    }

    fn converge(&mut self) {
        (0..60).for_each(|at| self.apply(Change::Report(at % 3)));
    }
}

#[test]
fn a_successor_starts_in_the_plan_that_forgets_its_unsent_predecessor() {
    let mut model = Model::new(false, 0);
    model.cluster.unsent = Some(false);
    model.apply(Change::Scale(1));
    model.apply(Change::Update);
    assert!(model.counted().all(|row| row.seen.code == super::WAITS));
    model.cluster.unsent = Some(true);
    let next = plan(&model.cluster, model.input.clone()).unwrap();
    assert_eq!(Vec::from_iter(next.rows.values().map(|row| row.place.is_some())), [true]);
}

#[test]
fn the_rest_start_together_once_the_first_instance_has_passed() {
    let mut model = Model::new(false, 1);
    model.input.workload.spec.update = serde_json::from_value(json!({"waveSize": 10})).unwrap();
    model.apply(Change::Scale(3));
    model.converge();
    model.apply(Change::Update);
    model.converge();

    model.input.now_ms += 10_000;
    model.settle();
    let placed = |version: u64| {
        model.counted().filter(|row| row.version == version && row.place.is_some()).count()
    };
    assert_eq!((placed(1), placed(2)), (2, 3));
}

impl Model {
    /// Has the instances with these numbers crash again and again. Returns the nodes of those that have moved.
    fn crash(&mut self, numbers: &[u64]) -> Vec<String> {
        self.edit(
            |row| numbers.contains(&row.number),
            |row| {
                let mut seen = row.seen.clone();
                (seen.phase, seen.pid) = (InstancePhase::CrashLoop, 0);
                row.instance.observe(seen);
                row.ops.crashes = serde_json::from_value(json!({"count": 3})).unwrap();
                true
            },
        );
        self.settle();
        let moved =
            self.input.rows.values().filter(|row| row.is_live() && !row.ops.crashed_on.is_empty());
        moved.map(|row| row.place.as_ref().unwrap().node_name.clone()).collect()
    }
}

#[test]
fn an_instance_in_a_crash_loop_tries_each_other_node_once() {
    let mut model = Model::new(false, 1);
    model.converge();
    let first = model.counted().find(|row| row.number == 1).unwrap();
    let mut visited = vec![first.place.as_ref().unwrap().node_name.clone()];
    let sibling =
        model.counted().find(|row| row.number == 2).unwrap().place.clone().unwrap().node_name;

    for _ in 0..3 {
        let numbers =
            Vec::from_iter(model.counted().map(|row| row.number).filter(|number| *number != 2));
        let [node] = model.crash(&numbers).try_into().unwrap();
        if visited.last() == Some(&node) {
            assert!(
                node == sibling || visited.len() == 3,
                "it stays only beside the healthy one, or at last"
            );
            break;
        }
        assert!(!visited.contains(&node));
        visited.push(node);
        model.converge();
    }
    assert!(visited.len() > 1);
    assert_eq!(model.counted().count(), 2);
}

#[test]
fn a_crash_loop_stays_if_it_has_data_or_all_instances_crash() {
    for (writes, numbers) in [(true, &[1][..]), (false, &[1, 2][..])] {
        let mut model = Model::new(writes, 1);
        model.converge();
        assert_eq!(model.crash(numbers), [""; 0]);
    }
}

/// `SAFE-6`: its count grows when a node returns, which would turn a surge into a charge that nothing has admitted.
#[test]
fn a_per_node_instance_is_charged_while_it_leaves() {
    let mut model = Model::new(false, 1);
    model.converge();
    model.apply(Change::Move(0, false));
    let mut workload = model.input.workload.clone();
    (workload.spec.mode, workload.spec.count) =
        (serde_json::from_value(json!("perNode")).unwrap(), 1);
    let rows = || model.input.rows.values().filter(|row| occupies(row));
    assert_eq!(
        super::quota::Usage::of(&workload, rows()).charge(0).instances,
        rows().count() as u64
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn it_keeps_its_bounds_and_converges(
        writes: bool, max_surge in 0..2u32, changes in prop::collection::vec(change(), 0..30),
    ) {
        let (mut model, mut homes) = (Model::new(writes, max_surge), BTreeMap::new());
        let mut lost = BTreeSet::new();
        for change in changes {
            model.apply(change);
            // Nothing can keep an instance that was given up from running on.
            lost.extend(model.input.rows.values().filter(|row| row.is_cut_off()).map(|row| row.id.clone()));
            let running = model.input.rows.values().filter(|row| occupies(row) && !lost.contains(&row.id));
            prop_assert!(running.count() as u64 <= QUOTA + u64::from(max_surge == 1 && !writes), "SAFE-6");
            for row in model.input.rows.values().filter(|row| writes && row.place.is_some()) {
                let node = row.node().unwrap().clone();
                prop_assert_eq!(homes.entry(row.number).or_insert(node.clone()), &node, "SAFE-2");
                prop_assert!(row.number <= QUOTA, "SAFE-1: a successor has its predecessor's number");
            }
        }
        model.converge();
        prop_assert_eq!(model.counted().count(), model.input.workload.spec.count as usize);
        prop_assert!(model.counted().all(|row| model.input.workload.is_current(row)));
        prop_assert!(model.counted().all(|row| row.is_ready() != row.ops.stopped));
    }

    #[test]
    fn a_wave_waits_for_its_proof_and_converges(
        size in 1..=3u32,
        reports in prop::collection::vec(0..3usize, 0..6),
        changes in prop::collection::vec(change(), 0..15),
    ) {
        let mut model = Model::new(false, 1);
        model.input.workload.spec.update = serde_json::from_value(json!({"waveSize": size})).unwrap();
        model.apply(Change::Scale(3));
        (0..3).for_each(|node| model.apply(Change::Report(node)));
        model.apply(Change::Update);
        for node in reports {
            model.apply(Change::Report(node));
            prop_assert_eq!(model.counted().filter(|row| row.version == 1).count(), 3, "ROLL-4");
            prop_assert_eq!(model.counted().count(), 4, "ROLL-6");
        }

        model.input.now_ms += 20_000;
        for change in changes {
            model.apply(change);
        }
        model.converge();
        prop_assert_eq!(model.counted().count(), model.input.workload.spec.count as usize);
        prop_assert!(model.counted().all(|row| model.input.workload.is_current(row)));
    }

    #[test]
    fn stopped_stays_stopped(
        writes: bool, max_surge in 0..2u32, changes in prop::collection::vec(change(), 0..30),
    ) {
        let mut model = Model::new(writes, max_surge);
        model.converge();
        model.apply(Change::Stop(0));
        for change in changes.into_iter().filter(|one| !matches!(one, Change::Scale(_) | Change::Stop(_))) {
            model.apply(change);
        }
        model.converge();
        prop_assert_eq!(model.counted().filter(|row| row.is_off).count(), 1, "SAFE-4");
        prop_assert_eq!(model.counted().filter(|row| row.is_ready()).count(), 1);
    }
}
