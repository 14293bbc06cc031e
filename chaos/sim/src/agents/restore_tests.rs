//! Tests of what the simulator assumes about a machine after a cluster restore, or after its node was removed.

use palisade_node_config::network::KEY;
use palisade_proto::agent::{Fence, InstanceSpec, NodeSpec, Wanted};
use palisade_state::Machine as States;
use serde_json::json;

use super::{super::nodes::Entered, network::Addresses, *};

/// Runs a scene with two machines, and returns the checks that fail in it.
fn with_fleet(scene: impl FnOnce(&Fleet)) -> Vec<&'static str> {
    let nodes = Nodes::new(1, false);
    let _entered = Entered::new(nodes.clone());
    let world = World::new(1, nodes, 1);
    scene(&Fleet::found(&world, 1, 2, false));
    world.eyes.breaches().iter().map(|breach| breach.check).collect()
}

fn instance(id: &str, wanted: Wanted) -> InstanceSpec {
    InstanceSpec { id: id.to_owned(), wanted: wanted.into(), ..InstanceSpec::default() }
}

fn start(machine: &Machine, id: &str) {
    machine.state().boot = 1;
    machine.prepare(id, Proc::new(&instance(id, Wanted::Up), 1, 0));
    machine.begin(id, 1);
}

/// Stores a spec of the first restore's epoch.
fn hear_of_restore(machine: &Machine, instances: Vec<InstanceSpec>) {
    let fence = Some(Fence { epoch: 1, ..Fence::default() });
    machine.state().spec = Some(NodeSpec { fence, instances, ..NodeSpec::default() });
}

/// Stores a spec whose network plan gives one instance an address.
fn give_address(machine: &Machine, id: &str, address: &str) {
    let plan = json!({ "instances": { id: { "address": address, "profile": "" } } });
    let sections = json!({ "hostConfig": { KEY: plan } }).to_string().into_bytes();
    machine.state().spec = Some(NodeSpec { sections, ..NodeSpec::default() });
}

#[test]
fn a_rented_machine_that_has_left_its_node_is_not_left_to_its_pool() {
    let rented = Machine::for_rent(1, 1, 1);
    assert!(rented.awaits_setup());
    rented.forget_node();
    assert!(!rented.awaits_setup(), "a second restore can bring its node back");
    assert!(!Machine::new(1, 1, 1).awaits_setup());
}

#[test]
fn the_operator_removes_a_node_that_a_join_with_a_forgotten_key_has_created() {
    let machine = Machine::new(1, 1, 1);
    let node = json!({ "name": machine.name, "phase": "joining", "keys": [machine.key()] });
    assert!(!machine.is_kept_out_by(&node), "its join is repeated, and gets this node");
    machine.forget_node();
    assert!(machine.is_kept_out_by(&node));
    assert!(!Machine::new(1, 2, 2).is_kept_out_by(&node));
}

#[test]
fn a_run_counts_as_known_after_a_restore_only_if_the_restored_spec_wanted_it() {
    with_fleet(|fleet| {
        let machine = &fleet.machines[0];
        start(machine, "before");
        assert!(!fleet.may_have_forgotten(machine, "before"));

        fleet.epoch.store(1, Ordering::Relaxed);
        let wishes = vec![instance("wanted", Wanted::Up), instance("stopped", Wanted::Offline)];
        hear_of_restore(machine, wishes);
        start(machine, "wanted");
        start(machine, "stopped");
        assert!(fleet.may_have_forgotten(machine, "before"));
        assert!(fleet.may_have_forgotten(machine, "stopped"));
        assert!(!fleet.may_have_forgotten(machine, "wanted"));
    });
}

#[test]
fn the_runs_of_a_removed_node_may_be_forgotten() {
    with_fleet(|fleet| {
        let (removed, kept) = (&fleet.machines[0], &fleet.machines[1]);
        start(removed, "a");
        start(kept, "b");
        fleet.give_up(&removed.name);
        assert!(fleet.may_have_forgotten(removed, "a"));
        assert!(!fleet.may_have_forgotten(kept, "b"));
    });
}

#[test]
fn an_instance_has_only_the_address_that_its_own_machine_gave_it() {
    let failed = |address_of_b: &str| {
        with_fleet(|fleet| {
            let (first, second) = (&fleet.machines[0], &fleet.machines[1]);
            give_address(first, "a", "10.0.0.2");
            give_address(second, "b", address_of_b);
            start(first, "a");
            start(second, "a");
            start(second, "b");
            Addresses::default().check(fleet, &States::default().published().view());
        })
    };
    assert_eq!(failed("10.0.1.2"), [""; 0], "the second run of `a` has no address");
    assert_eq!(failed("10.0.0.2"), ["MESH-1"]);
}
