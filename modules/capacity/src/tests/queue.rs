//! Who gets capacity next: shares, held nodes, interruptions and standings.

use std::sync::{Arc, Mutex};

use palisade_contract::{Context, Result};
use palisade_state::Tx;
use palisade_tenancy::Tenancy;

use super::*;
use crate::{
    placer::hold::HOLD_AFTER_MS,
    service::{Pools, Rule, Rules, Standing, TASK_WAKE, Tasks},
};

/// The tasks that were told to stop, and have not ended yet.
#[derive(Default)]
struct Stopping(Mutex<Vec<InstanceId>>);

impl Tasks for Stopping {
    fn interrupt(&self, _: &Context, _: &mut Tx, id: &InstanceId, _: &str) -> Result<()> {
        self.0.lock().unwrap().push(id.clone());
        Ok(())
    }
}

struct World {
    bench: Bench,
    stopping: Arc<Stopping>,
}

fn marked(change: impl FnOnce(&mut Rules)) -> Rules {
    let mut rules = Rules::default();
    change(&mut rules);
    rules
}

fn interruptible() -> Rules {
    marked(|rules| rules.interruptible = true)
}

fn urgent() -> Rules {
    marked(|rules| rules.task_priority = 10)
}

impl World {
    /// Nodes `n0`, `n1` and so on, with so many CPUs.
    fn new(cpus: &[u64]) -> Self {
        let bench = Bench::new(&[&CapacityModule, &Tenancy::default()]);
        let stopping = Arc::new(Stopping::default());
        bench.context.provide::<dyn Tasks>(stopping.clone()).unwrap();
        for (at, cpus) in cpus.iter().enumerate() {
            bench.node(&format!("n{at}"), cpus * 1000, 64 * GIB);
        }
        Self { bench, stopping }
    }

    /// Adds requests of `tenant/group`, and does not run the placer.
    fn request(
        &self,
        whose: &str,
        wake: &str,
        cpus: f64,
        count: usize,
        rules: &Rules,
    ) -> Vec<InstanceId> {
        let one = |_| {
            let mut one = demand(&self.bench, whose, cpus, 0);
            one.tenant = whose.split('/').next().unwrap().to_owned();
            (one.ports, one.wake.0) = (Vec::new(), wake.to_owned());
            rules.attach(&mut one);
            one
        };
        let all = Vec::from_iter((0..count).map(one));
        add_all(&self.bench, &all);
        all.into_iter().map(|one| one.id).collect()
    }

    fn submit_with(&self, whose: &str, cpus: f64, count: usize, rules: &Rules) -> Vec<InstanceId> {
        let ids = self.request(whose, TASK_WAKE, cpus, count, rules);
        self.bench.settle();
        ids
    }

    fn submit(&self, whose: &str, cpus: f64, count: usize) -> Vec<InstanceId> {
        self.submit_with(whose, cpus, count, &Rules::default())
    }

    fn deploy(&self, whose: &str, cpus: f64, count: usize, rules: &Rules) -> Vec<InstanceId> {
        let ids = self.request(whose, "test.wake", cpus, count, rules);
        self.bench.settle();
        ids
    }

    fn running(&self, ids: &[InstanceId]) -> Vec<InstanceId> {
        ids.iter().filter(|id| node_of(&self.bench, id).is_some()).cloned().collect()
    }

    fn counts<const N: usize>(&self, groups: [&[InstanceId]; N]) -> [usize; N] {
        groups.map(|ids| self.running(ids).len())
    }

    fn end(&self, ids: &[InstanceId]) {
        self.bench.commit(|tx| ids.iter().try_for_each(|id| port(&self.bench).release(tx, id)));
        self.bench.settle();
    }

    fn end_one_of(&self, ids: &[InstanceId]) {
        self.end(&self.running(ids)[..1]);
    }

    fn interrupted(&self) -> Vec<InstanceId> {
        std::mem::take(&mut self.stopping.0.lock().unwrap())
    }

    fn wait(&self, ms: u64) {
        self.bench.advance(ms);
        self.bench.settle();
    }

    fn pools(&self) -> Arc<dyn Pools> {
        self.bench.context.service().unwrap()
    }

    fn standing(&self, id: &InstanceId) -> Standing {
        let ids = std::slice::from_ref(id);
        self.pools().standings(&self.bench.context, &self.bench.view(), ids).unwrap()[id]
    }
}

#[test]
fn freed_capacity_goes_to_the_tenant_that_has_least() {
    let world = World::new(&[4]);
    let (sweep, late) = (world.submit("a/sweep", 1.0, 20), world.submit("b/late", 1.0, 20));
    assert_eq!(world.counts([&sweep, &late]), [4, 0], "idle capacity is lent");
    for expected in [[3, 1], [2, 2], [2, 2]] {
        world.end_one_of(&sweep);
        assert_eq!(world.counts([&sweep, &late]), expected);
    }
    assert!(world.interrupted().is_empty());
}

#[test]
fn one_pass_divides_new_capacity_by_weight() {
    let world = World::new(&[]);
    world.bench.call("tenants.create", json!({"name": "b", "weight": 3})).unwrap();
    let (light, heavy) = (world.submit("a/sweep", 1.0, 500), world.submit("b/sweep", 1.0, 500));
    world.bench.node("n0", 100_000, GIB);
    world.bench.change_node("n0", &[NODES_KIND], |_| {});
    world.bench.settle();
    assert_eq!(world.counts([&light, &heavy]), [25, 75]);
    assert_eq!(
        world.bench.call("pools.get", json!({"name": "default"})).unwrap()["shares"],
        json!([{"tenant": "a", "share": 0.25, "weight": 1}, {"tenant": "b", "share": 0.75, "weight": 3}])
    );
    assert!(findings(&world.bench).is_empty());
}

#[test]
fn within_a_tenant_the_job_that_has_least_is_next() {
    let world = World::new(&[2]);
    let (sweep, run) = (world.submit("a/sweep", 1.0, 9), world.submit("a/run", 1.0, 1));
    assert_eq!(world.standing(&sweep[2]).rule, Some(Rule::JobShare));
    world.end_one_of(&sweep);
    assert_eq!(world.counts([&sweep, &run]), [1, 1]);
}

#[test]
fn tenants_and_jobs_take_turns_at_a_single_place() {
    for [first, second] in [["a/sweep", "b/sweep"], ["a/sweep", "a/other"]] {
        let world = World::new(&[1]);
        let all = [first, second].map(|whose| world.submit(whose, 1.0, 9));
        for turn in 0..4 {
            assert_eq!(world.counts([&all[turn % 2], &all[1 - turn % 2]]), [1, 0]);
            world.end_one_of(&all[turn % 2]);
        }
    }
}

#[test]
fn many_old_jobs_give_a_tenant_no_more_turns() {
    let world = World::new(&[1]);
    let old = ["a/1", "a/2", "a/3"].map(|whose| world.submit(whose, 1.0, 1));
    let late = world.submit("b/late", 1.0, 1);
    world.end(&old[0]);
    assert_eq!(world.running(&late), late);
}

#[test]
fn a_task_without_requests_counts_as_one_cpu_and_takes_none() {
    let world = World::new(&[2]);
    let (free, full) = (world.submit("a/free", 0.0, 3), world.submit("b/full", 1.0, 3));
    let own = world.submit("a/own", 1.0, 1);
    world.end_one_of(&full);
    assert_eq!(world.counts([&free, &full, &own]), [3, 2, 0]);
}

#[test]
fn a_tasks_priority_counts_only_among_its_tenants_tasks() {
    let world = World::new(&[1]);
    let running = world.submit("c/busy", 1.0, 1);
    let plain = world.submit("a/plain", 1.0, 1);
    let other = world.submit("b/other", 1.0, 1);
    let service = world.deploy("a/web", 1.0, 1, &Rules::default());
    let high = world.submit_with("a/high", 1.0, 1, &urgent());
    let mut before = running;
    for next in [other, service, high, plain] {
        world.end(&before);
        assert_eq!(world.running(&next), next);
        before = next;
    }
}

#[test]
fn the_replacement_of_a_lost_instance_comes_before_tasks() {
    let world = World::new(&[2]);
    world.deploy("a/web", 1.0, 1, &Rules::default());
    let tasks = world.submit_with("b/sweep", 1.0, 5, &urgent());
    let lost = world.deploy("a/web", 1.0, 1, &marked(|rules| rules.is_replacement = true));
    world.end_one_of(&tasks);
    assert_eq!(world.counts([&lost, &tasks]), [1, 0]);
}

#[test]
fn a_node_is_held_for_a_large_request_that_has_waited() {
    let world = World::new(&[3, 1]);
    world.deploy("b/web", 1.0, 1, &Rules::default());
    let (small, large) = (world.submit("a/small", 1.0, 50), world.submit("b/large", 2.0, 1));
    let end_on = |node: &str| {
        let mut there = world.running(&small);
        there.retain(|id| node_of(&world.bench, id).as_deref() == Some(node));
        world.end(&there[..1]);
    };
    end_on("n0");
    assert_eq!(world.counts([&small, &large]), [3, 0], "it has not waited long");

    world.wait(HOLD_AFTER_MS);
    end_on("n0");
    assert_eq!(world.counts([&small, &large]), [2, 0]);
    assert_eq!(reasons(&world.bench, &small[49])[0], "n0: is held for a larger request");
    assert_eq!(reasons(&world.bench, &large[0])[0], "*: n0 is held for it while tasks end there");
    end_on("n1");
    assert_eq!(world.counts([&small, &large]), [2, 0], "the other node takes tasks");
    let free = world.submit("a/free", 0.0, 1);
    assert_eq!(world.running(&free), free);
    world.end(&free);
    let smallest = world.submit("c/new", 1.0, 1);
    assert_eq!(world.counts([&smallest]), [0], "a smaller share does not end the hold");
    end_on("n0");
    assert_eq!(world.counts([&small, &large]), [1, 1]);

    world.end(&large);
    assert_eq!(world.counts([&small, &smallest]), [2, 1]);
}

#[test]
fn a_hold_ends_with_its_request() {
    let world = World::new(&[2]);
    let (small, large) = (world.submit("a/small", 1.0, 9), world.submit("b/large", 2.0, 1));
    world.wait(HOLD_AFTER_MS);
    world.end_one_of(&small);
    assert_eq!(world.counts([&small]), [1]);
    world.end(&large);
    assert_eq!(world.counts([&small]), [2]);
}

#[test]
fn a_request_that_the_end_of_tasks_cannot_help_holds_nothing() {
    let world = World::new(&[4]);
    world.deploy("c/web", 2.0, 1, &Rules::default());
    let small = world.submit("a/small", 1.0, 9);
    let (crowded, huge) = (world.submit("b/crowded", 3.0, 1), world.submit("b/huge", 5.0, 1));
    world.wait(HOLD_AFTER_MS);
    world.end_one_of(&small);
    assert_eq!(world.counts([&small]), [2]);

    let never = |ids: &[InstanceId]| world.standing(&ids[0]).never_fits;
    assert_eq!((never(&crowded), never(&huge)), (false, true));
    world.bench.change_node("n0", &[NODES_KIND], |node| node.schedulable = false);
    let found = world.pools().never_fitting(&world.bench.context, &world.bench.view()).unwrap();
    let mut groups = Vec::from_iter(found.iter().map(|one| &one.demand.group));
    groups.sort();
    assert_eq!(groups, ["b/crowded", "b/huge"]);
}

#[test]
fn interruptible_tasks_give_way_until_shares_are_equal_and_no_further() {
    let world = World::new(&[3, 2]);
    let mut sweep = world.submit_with("a/sweep", 1.0, 5, &interruptible());
    let late = world.submit_with("b/late", 1.0, 9, &interruptible());
    let victims = world.interrupted();
    assert_eq!(victims.len(), 2);
    world.wait(60_000);
    assert!(world.interrupted().is_empty(), "those that are stopping are enough");

    for victim in victims {
        world.end(&[victim]);
        sweep.extend(world.submit_with("a/sweep", 1.0, 1, &interruptible()));
    }
    world.wait(60_000);
    assert_eq!(world.counts([&sweep, &late]), [3, 2]);
    assert!(world.interrupted().is_empty());

    world.bench.call("tenants.create", json!({"name": "b", "weight": 4})).unwrap();
    world.wait(60_000);
    assert_eq!(world.interrupted().len(), 2);
}

#[test]
fn a_successor_fits_in_its_place_while_a_task_beside_it_gives_way() {
    let world = World::new(&[2]);
    let old = world.deploy("a/web", 1.0, 1, &Rules::default());
    world.submit_with("a/sweep", 1.0, 1, &interruptible());
    world.submit_with("a/now", 1.0, 1, &urgent());
    assert_eq!(world.interrupted().len(), 1);

    let (cx, view) = (&world.bench.context, world.bench.view());
    let asked = DEMANDS.get(&view, &old[0].key()).unwrap().unwrap().value.demand;
    let successor = crate::succession::Successor::new(old[0].clone(), asked);
    assert!(crate::succession::first_unplaced(cx, &view, &old, &[successor]).unwrap().is_none());

    let new = world.deploy("a/web", 1.0, 1, &marked(|rules| rules.inherits = vec![old[0].key()]));
    assert_eq!(world.counts([&old, &new]), [0, 1], "HEIR-1");
}

#[test]
fn only_interruptible_tasks_give_way_to_their_tenants_higher_priority() {
    let world = World::new(&[3]);
    world.submit("a/solid", 1.0, 1);
    let own = world.submit_with("a/soft", 1.0, 1, &interruptible());
    world.submit_with("b/soft", 1.0, 1, &interruptible());
    world.submit("a/equal", 1.0, 1);
    world.submit_with("a/large", 2.0, 1, &urgent());
    assert!(world.interrupted().is_empty(), "one task is not enough for it");

    let high = world.submit_with("a/high", 1.0, 3, &urgent());
    assert_eq!(world.interrupted(), own);
    world.end(&own);
    world.wait(60_000);
    assert_eq!(world.counts([&high]), [1]);
    assert!(world.interrupted().is_empty());
}

#[test]
fn several_tasks_give_way_to_one_large_request_and_do_not_return_first() {
    let world = World::new(&[4]);
    world.submit_with("a/sweep", 1.0, 9, &interruptible());
    world.submit("b/greedy", 3.0, 1);
    assert!(world.interrupted().is_empty(), "b would have more than a");
    let large = world.submit("c/large", 2.0, 1);
    let victims = world.interrupted();
    assert_eq!(victims.len(), 2);
    victims.into_iter().for_each(|victim| world.end(&[victim]));
    assert_eq!(world.running(&large), large);
}

#[test]
fn a_node_on_which_a_task_gives_way_still_takes_instances() {
    let world = World::new(&[3]);
    world.submit_with("a/sweep", 1.25, 2, &interruptible());
    world.submit("b/late", 1.25, 1);
    assert_eq!(world.interrupted().len(), 1);
    let task = world.submit("a/small", 0.5, 1);
    let web = world.deploy("c/web", 0.5, 1, &Rules::default());
    assert_eq!(world.counts([&task, &web]), [0, 1]);
}

#[test]
fn a_service_below_the_priority_of_tasks_interrupts_none() {
    let world = World::new(&[2]);
    world.submit_with("a/sweep", 1.0, 2, &interruptible());
    world.deploy("b/idle", 1.0, 1, &marked(|rules| rules.priority = -1));
    assert!(world.interrupted().is_empty());
    world.deploy("a/db", 1.0, 1, &marked(|rules| rules.priority = 1));
    assert_eq!(world.interrupted().len(), 1);
}

#[test]
fn standings_follow_the_order_and_are_not_stored() {
    let world = World::new(&[2]);
    let (sweep, late) = (world.submit("a/sweep", 1.0, 5), world.submit("b/late", 1.0, 3));
    let revision = world.bench.view().revision();
    let position = |id| world.standing(id).position;
    assert_eq!(Vec::from_iter(late.iter().map(position)), [1, 2, 4]);
    assert_eq!(Vec::from_iter(sweep[2..].iter().map(position)), [3, 5, 6]);
    assert_eq!(world.standing(&late[0]).to_string(), "first in the queue");
    assert_eq!(
        world.standing(&sweep[2]).to_string(),
        "number 3 in the queue: another tenant has a smaller share"
    );

    let listed =
        world.bench.call("pools.pending", json!({"name": "default", "tenant": "a"})).unwrap();
    let fields =
        ["position", "rule", "neverFits", "share", "weight"].map(|field| &listed[0][field]);
    assert_eq!(json!(fields), json!([3, "tenantShare", false, 1.0, 1]));
    assert_eq!(world.bench.view().revision(), revision);
}

#[test]
fn many_tenants_share_a_pass_that_takes_several_transactions() {
    let world = World::new(&[300; 4]);
    let request =
        |at| world.request(&format!("t{at}/sweep"), TASK_WAKE, 1.0, 10, &Rules::default());
    let all = Vec::from_iter((0..200).map(request));
    world.bench.settle();
    assert!(all.iter().all(|ids| world.running(ids).len() == 6));
    assert!(findings(&world.bench).is_empty());
}

#[test]
fn a_tenant_learns_nothing_of_a_pool_that_it_does_not_own() {
    let world = World::new(&[1]);
    for name in ["default", "absent"] {
        let refused =
            world.bench.call("pools.get", json!({"name": name, "tenant": "a"})).unwrap_err();
        assert_eq!(
            (refused.code, refused.detail),
            (Code::NotFound, format!("tenant a owns no pool {name:?}"))
        );
    }
}
