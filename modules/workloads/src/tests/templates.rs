//! Large commands, environments and files are stored once, however many specs have them.

use std::hash::{DefaultHasher, Hash, Hasher};

use palisade_contract::node_spec::{self, NODE_SPEC_KIND, TEMPLATE_KIND, TEMPLATES};
use palisade_state::{Tx, Verdict, packed};
use serde_json::{Value, json};

use super::World;

const NODES: [&str; 3] = ["a", "b", "c"];

/// Text that cannot be compressed.
pub(super) fn noise(seed: &str, bytes: usize) -> String {
    let mut hasher = DefaultHasher::new();
    let next = |_| {
        seed.hash(&mut hasher);
        char::from(b'a' + hasher.finish().to_le_bytes()[0] % 26)
    };
    (0..bytes).map(next).collect()
}

fn spec(name: &str, count: usize, file: &str) -> Value {
    let task = json!({"command": ["server"], "env": {"A": "b"}, "files": {"big.txt": file}});
    json!({"name": name, "count": count, "task": task, "update": {"minHealthy": "0s"}})
}

fn world(nodes: &[&str]) -> World {
    let world = World::new(nodes);
    world.bench.store.raise_format(packed::FORMAT).unwrap();
    world
}

#[test]
fn a_large_file_is_logged_once_for_all_instances_and_nodes() {
    let (world, file) = (world(&NODES), noise("1", 20_480));
    world.apply(spec("web", 39, &file));
    let before = world.bench.store.logged_bytes();
    world.settle(&NODES);
    let logged = world.bench.store.logged_bytes() - before;
    assert!(logged < 20_480 + 39 * 4000, "{logged}");
    assert_eq!((world.ready(), world.count(TEMPLATES.name())), (39, 1));
    for node in NODES {
        let told = world.told(node);
        assert_eq!((told.spec.hash().unwrap(), told.spec.instances.len()), (told.hash, 13));
        assert!(told.spec.instances.values().all(|one| one.files["big.txt"] == file));
    }
}

#[test]
fn a_template_goes_with_its_last_instance() {
    let world = world(&NODES);
    world.apply(spec("web", 3, &noise("1", 4096)));
    world.apply(spec("twin", 3, &noise("1", 4096)));
    world.settle(&NODES);
    assert_eq!(world.count(TEMPLATES.name()), 1);
    world.apply(spec("web", 3, &noise("2", 4096)));
    world.settle(&NODES);
    assert_eq!(world.count(TEMPLATES.name()), 2);
    for (workload, left) in [("twin", 1), ("web", 0)] {
        world.call("workloads.remove", json!({"workload": workload})).unwrap();
        world.settle(&NODES);
        assert_eq!(world.count(TEMPLATES.name()), left);
        assert!(NODES.iter().all(|node| world.told(node).spec.instances.len() == left));
    }
}

#[test]
fn a_spec_of_the_earlier_format_moves_to_templates_with_its_next_change() {
    let (world, file) = (World::new(&["a"]), noise("1", 20_480));
    world.apply(spec("web", 5, &file));
    world.settle(&["a"]);
    let before = world.told("a");
    world.bench.store.raise_format(packed::FORMAT).unwrap();
    assert_eq!((world.told("a"), world.count(TEMPLATES.name())), (before.clone(), 0));
    world.call("workloads.scale", json!({"workload": "web", "count": 6})).unwrap();
    world.settle(&["a"]);
    let after = world.told("a").spec.instances;
    assert_eq!((after.len(), world.count(TEMPLATES.name())), (6, 1));
    assert!(before.spec.instances.iter().all(|(id, old)| after[id] == *old));
}

#[test]
fn templates_that_exceed_a_transaction_are_written_in_several() {
    let world = world(&["a"]);
    for number in 0..24 {
        world.apply(spec(&format!("web{number}"), 1, &noise(&format!("{number}-"), 61_440)));
    }
    world.settle(&["a"]);
    assert_eq!((world.ready(), world.count(TEMPLATES.name())), (24, 24));
}

/// `SPEC-4`
#[test]
fn a_sweep_and_a_new_use_of_its_template_never_both_commit() {
    for is_sweep_first in [true, false] {
        let world = world(&["a"]);
        world.apply(spec("web", 1, &noise("1", 4096)));
        world.settle(&["a"]);
        let (record, node) = (world.told("a"), world.node_id("a").key());
        world.bench.commit(|tx| node_spec::remove(tx, &node));
        let view = world.bench.view();
        assert!(view.work(NODE_SPEC_KIND, &node).is_none());
        let name = view.work_of(TEMPLATE_KIND, "").next().unwrap().0.to_string();
        let (mut sweep, mut write) = (Tx::new(view.clone()), Tx::new(view));
        node_spec::sweep_template(&mut sweep, &name).unwrap();
        assert!(node_spec::write(&mut write, &node, record).unwrap());
        let order = if is_sweep_first { [sweep, write] } else { [write, sweep] };
        let [first, second] =
            order.map(|tx| world.bench.store.apply(tx.build().unwrap().into()).unwrap());
        assert!(first.is_applied(), "{first:?}");
        assert!(matches!(second.verdict, Some(Verdict::Conflict(_))), "{second:?}");
    }
}
