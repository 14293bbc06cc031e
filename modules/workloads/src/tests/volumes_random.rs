//! `VOL-1` under any sequence of changes, node failures and slow agents.

use std::collections::BTreeSet;

use palisade_contract::{InstanceId, node::NodePhase};
use proptest::prelude::*;

use super::{
    volumes::{db, set_phase, world},
    *,
};

const NODES: [&str; 2] = ["a", "b"];

#[derive(Clone, Debug)]
enum Action {
    Apply(usize, &'static str),
    Call(&'static str),
    Lose(usize),
    Return(usize),
    /// An agent starts what is new in its spec, and finishes its stops only if told so.
    Sync(usize, bool),
}

fn action() -> impl Strategy<Value = Action> {
    let method =
        prop::sample::select(vec!["restart", "stop", "pause", "resume", "rollback", "remove"]);
    prop_oneof![
        4 => (0_usize..4, prop::sample::select(vec!["v1", "v2", "v3"])).prop_map(|(count, program)| Action::Apply(count, program)),
        2 => method.prop_map(Action::Call),
        1 => (0_usize..2).prop_map(Action::Lose),
        1 => (0_usize..2).prop_map(Action::Return),
        10 => (0_usize..2, any::<bool>()).prop_map(|(node, stops)| Action::Sync(node, stops)),
    ]
}

/// Agents that have no lock of their own on volumes.
struct Agents {
    world: World,
    /// The node, the volume and the status of each process.
    running: BTreeMap<InstanceId, (usize, String, InstanceStatus)>,
    /// The node and the volume that each instance name has had.
    homes: BTreeMap<String, (usize, String)>,
    lost: BTreeSet<usize>,
}

impl Agents {
    fn sync(&mut self, node: usize, finishes_stops: bool) {
        if self.lost.contains(&node) {
            return;
        }
        let told = self.world.told(NODES[node]);
        if finishes_stops {
            self.running.retain(|id, (at, ..)| *at != node || told.spec.instances.contains_key(id));
        }
        for (id, spec) in &told.spec.instances {
            let volume = told.spec.instance_options[id].mounts[0].volume.clone();
            let home = self.homes.entry(spec.name.clone()).or_insert((node, volume.clone()));
            assert_eq!(
                *home,
                (node, volume.clone()),
                "{} has moved or has another volume",
                spec.name
            );
            let phase = if spec.wanted == Wanted::Up { "healthy" } else { "stopped" };
            let status = json!({"id": id, "phase": phase, "pid": 1, "startedAtMs": 1, "specVersion": spec.spec_version});
            self.running
                .insert(id.clone(), (node, volume, serde_json::from_value(status).unwrap()));
        }
        let used: BTreeSet<&String> = self.running.values().map(|(_, volume, _)| volume).collect();
        assert_eq!(used.len(), self.running.len(), "a volume has two running users");
        let own = self.running.values().filter(|(at, ..)| *at == node);
        let instances = own.map(|(.., status)| status.clone()).collect();
        let status = NodeStatus { generation: told.generation, instances, ..NodeStatus::default() };
        self.world.report_as(NODES[node], &status);
    }

    fn act(&mut self, action: &Action) {
        let call = |method: &str, input: Value| {
            let refused = self
                .world
                .call(&format!("workloads.{method}"), with(input, &json!({"workload": "db"})));
            assert!(refused.err().is_none_or(|error| {
                ["INVALID_STATE", "NOT_FOUND"].contains(&error.code.as_str())
            }));
        };
        match *action {
            Action::Apply(count, program) => call("apply", db(count, program)),
            Action::Call(method) => call(method, json!({})),
            Action::Lose(node) => {
                self.lost.insert(node);
                set_phase(&self.world, NODES[node], NodePhase::Lost);
            }
            Action::Return(node) if self.lost.remove(&node) => {
                // `workload rm` forgets the instances of a lost node. The agent's own lock covers those (`VOL-2`).
                let view = self.world.bench.view();
                self.running.retain(|id, (at, ..)| {
                    *at != node || INSTANCES.get(&view, &id.key()).unwrap().is_some()
                });
                set_phase(&self.world, NODES[node], NodePhase::Ready);
            }
            Action::Return(_) => {}
            Action::Sync(node, finishes_stops) => self.sync(node, finishes_stops),
        }
        self.world.bench.settle();
        self.world.bench.advance(500);
        self.world.bench.settle();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_volume_never_has_two_running_users_and_never_moves(actions in prop::collection::vec(action(), 5..30)) {
        let mut agents = Agents { world: world(), running: BTreeMap::new(), homes: BTreeMap::new(), lost: BTreeSet::new() };
        let calm = || (0..24).map(|turn| Action::Sync(turn % 2, true));
        let start = [Action::Apply(2, "v1")].into_iter().chain(calm().take(2));
        let end = [Action::Return(0), Action::Return(1)].into_iter().chain(calm().take(4)).chain([Action::Apply(3, "v4")]);
        start.chain(actions).chain(end).chain(calm()).for_each(|action| agents.act(&action));
        prop_assert_eq!(agents.world.phase("db"), "running");
        prop_assert_eq!(agents.world.names(), ["db-1", "db-2", "db-3"]);
        agents.world.books_balance();
    }
}
