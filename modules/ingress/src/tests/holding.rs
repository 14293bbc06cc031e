use palisade_node_config::ingress::Backend;
use palisade_workloads::routing::{Routing, routed};

use super::{draining::version, *};
use crate::hooks::Hooks;

fn stop_first() -> Value {
    json!({"update": {"minHealthy": "0s", "maxSurge": 0, "maxUnavailable": 1}})
}

/// One instance serves, and has an open request on one ingress node.
fn serving() -> World {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &version(1, &stop_first())).unwrap();
    world.advance(1000);
    world.busy.borrow_mut().insert("edge-2");
    assert!(!world.backend().is_held);
    world
}

impl World {
    fn backend(&self) -> Backend {
        self.table().backends.remove("/web").unwrap()
    }

    /// Lets the open request end, while no router reports on new instances.
    fn drain_unreached(&self) {
        self.blocked.borrow_mut().insert("silent");
        self.busy.borrow_mut().clear();
        self.settle();
    }

    fn interrupt(&self) -> bool {
        let cx = &self.bench.context;
        let mut tx = Tx::new(self.bench.view());
        let web = routed(cx, tx.view(), "", "web").unwrap().unwrap();
        let may_stop = Hooks.interrupt(cx, &mut tx, &web.spec, web.version).unwrap();
        self.commit(tx);
        may_stop
    }

    fn commit(&self, tx: Tx) {
        if !tx.is_empty() {
            self.bench.store.apply(tx.build().unwrap().into()).unwrap();
        }
        self.settle();
    }
}

#[test]
fn requests_are_held_from_before_the_stop_until_the_next_instance_listens() {
    let update = |world: &World| world.apply("web", &version(2, &stop_first()));
    let restart = |world: &World| world.call("workloads.restart", json!({"workload": "web"}));
    let changes: [fn(&World) -> _; 2] = [update, restart];
    for change in changes {
        let world = serving();
        let old = world.running();
        change(&world).unwrap();
        let backend = world.backend();
        assert!(backend.is_held && backend.draining == old && world.running() == old, "ING-12");

        world.drain_unreached();
        let backend = world.backend();
        assert!(backend.is_held && backend.targets.len() == 1, "{backend:?}");

        // A node that cannot reach the instance does not keep the others waiting.
        *world.blocked.borrow_mut() = ["edge-2"].into();
        world.settle();
        assert!(!world.backend().is_held);
    }
}

#[test]
fn a_stop_or_a_failure_ends_the_hold() {
    let stop =
        |world: &World| _ = world.call("workloads.stop", json!({"workload": "web"})).unwrap();
    let scale = |world: &World| {
        world.call("workloads.scale", json!({"workload": "web", "count": 0})).unwrap();
    };
    let fail = |world: &World| world.unhealthy.borrow_mut().extend(world.running());
    let ends: [&dyn Fn(&World); 3] = [&stop, &scale, &fail];
    for end in ends {
        for is_updating in [false, true] {
            let world = serving();
            if is_updating {
                world.apply("web", &version(2, &stop_first())).unwrap();
                world.drain_unreached();
                assert!(world.backend().is_held);
            }
            end(&world);
            world.settle();
            let backend = world.backend();
            assert!(!backend.is_held && backend.targets.is_empty(), "{backend:?}");
        }
    }
}

#[test]
fn an_interruption_drains_a_workload_and_holds_its_requests_while_it_is_stopped() {
    let world = serving();
    assert!(!world.interrupt() && !world.interrupt());
    assert!(world.backend().is_held && world.backend().draining == world.running());
    world.drain_unreached();
    assert!(world.interrupt());

    world.call("workloads.stop", json!({"workload": "web"})).unwrap();
    assert!(world.backend().is_held);

    // The job ends, and leaves it stopped.
    let mut tx = Tx::new(world.bench.view());
    let web = routed(&world.bench.context, tx.view(), "", "web").unwrap().unwrap();
    Hooks.end_interruption(&mut tx, &web.spec).unwrap();
    world.commit(tx);
    assert!(!world.backend().is_held);
}

#[test]
fn a_workload_serves_again_if_the_job_that_interrupted_it_is_gone() {
    let world = serving();
    assert!(!world.interrupt());
    world.advance(100_000);
    let backend = world.backend();
    assert!(!backend.is_held && backend.targets.len() == 1, "{backend:?}");
}
