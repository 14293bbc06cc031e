//! Dead machines (`DEAD-1`), the faults that only look like one (`DEAD-2`) and frozen replicas (`DEAD-3`), with the
//! product's default timers.
//!
//! The checks are about time, so the faults come one after another, each on a cluster that has recovered.

use std::{sync::Arc, time::Duration};

use palisade_chaos_common::random::Random;
use palisade_state::Store;
use serde_json::{Value, json};

use super::{
    super::{firewall::Firewall, nodes::now, points::End, runtime::world_sleep, world::World},
    Fleet, STEADY,
    client::{Client, admin},
    exclusive,
    machine::Machine,
    rows::{self, number, text},
    users::{join_token, spec, token_request},
};

const LOST_WITHIN: Duration = Duration::from_secs(9);
const REPLACED_WITHIN: Duration = Duration::from_secs(13);
/// Enough for a replica that has frozen before, and so gets more time.
const LEASES_MOVED_WITHIN: Duration = Duration::from_millis(6500);
/// How long a fault lasts: longer than the witnesses report, and shorter than the grace period.
const FAULT: Duration = Duration::from_secs(15);
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);
const INSTANCES: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Episode {
    PowerCut,
    LinkCut,
    /// The machine also runs the leader.
    DiesWithLeader,
    /// The machine also runs the replica that holds its session.
    DiesWithOwnReplica,
    /// The machine also runs the replica that holds another node's session.
    DiesWithOthersReplica,
    AgentRestart,
    AgentFreeze,
    Reboot,
    CutFromReplicas,
    ControlPlaneOutage,
    NewFirewall,
    FreezeBehindFirewall,
    MassCut,
    /// Of the replica that holds the machine's session.
    ReplicaFreeze,
    /// A firewall drops what comes in to the machine, which also runs the leader.
    FirewallOnLeader,
    /// The same, on a machine that runs the replica that holds its session.
    FirewallOnOwnReplica,
}

const DEATHS: [Episode; 5] = [
    Episode::PowerCut,
    Episode::LinkCut,
    Episode::DiesWithLeader,
    Episode::DiesWithOwnReplica,
    Episode::DiesWithOthersReplica,
];

const LOOKALIKES: [Episode; 11] = [
    Episode::AgentRestart,
    Episode::AgentFreeze,
    Episode::Reboot,
    Episode::CutFromReplicas,
    Episode::ControlPlaneOutage,
    Episode::NewFirewall,
    Episode::FreezeBehindFirewall,
    Episode::MassCut,
    Episode::ReplicaFreeze,
    Episode::FirewallOnLeader,
    Episode::FirewallOnOwnReplica,
];

struct Scenario {
    world: Arc<World>,
    fleet: Arc<Fleet>,
}

/// The number of machines. It changes only after each fault has had a seed, so that every fault meets every number.
pub(crate) fn machines(seed: u64) -> u64 {
    [2, 3, 5][(seed / LOOKALIKES.len() as u64 % 3) as usize]
}

/// Alternates deaths and other faults until `length` has passed. Consecutive seeds start with different ones.
pub(crate) async fn run(world: Arc<World>, seed: u64, length: Duration) {
    let Some(fleet) = world.fleet() else { return };
    let scenario = Scenario { world, fleet };
    let mut random = Random::part(seed, "deaths");
    if scenario.deploy(seed).await.is_none() {
        return scenario.fleet.eyes.breach("operator", "the workloads were not created".to_owned());
    }

    let mut turn = (seed % (DEATHS.len() * LOOKALIKES.len()) as u64) as usize;
    while now() < length {
        for episode in [DEATHS[turn % DEATHS.len()], LOOKALIKES[turn % LOOKALIKES.len()]] {
            if !scenario.recovers().await {
                let message = format!("the cluster has not recovered before {episode:?}");
                return scenario.fleet.eyes.breach("quiet", message);
            }
            // The witnesses need their orders, and a first answer.
            world_sleep(Duration::from_millis(random.within(12_000, 17_000))).await;
            scenario.play(episode).await;
        }
        turn += 1;
    }
}

/// Begins any episode on any machine, beside other faults. The times mean nothing then, so it checks none.
pub(crate) async fn strike(world: Arc<World>, mut random: Random) {
    let Some(fleet) = world.fleet() else { return };
    let machines = fleet.own_machines();
    let victim = &machines[random.index(machines.len())];
    let episodes: &[Episode] = if random.below(3) > 0 { &DEATHS } else { &LOOKALIKES };
    let episode = episodes[random.index(episodes.len())];

    Scenario { world, fleet }.strike(episode, victim).await;
}

fn instances_on(machine: &Machine) -> usize {
    let state = machine.state();
    state.procs.values().filter(|proc| proc.runs() && proc.spec.workload == STEADY).count()
}

impl Scenario {
    async fn deploy(&self, seed: u64) -> Option<()> {
        let mut client = Client {
            world: self.world.clone(),
            fleet: self.fleet.clone(),
            principal: admin("user"),
            random: Random::part(seed, "user"),
            patience: Some(RECOVERY_LIMIT),
        };
        let request = token_request(self.fleet.machines.len());
        let created = client.insist("joinTokens.create", &request, "token").await?.ok()?;
        self.fleet.token.set(join_token(&created)).ok()?;
        // All machines boot and join in this time.
        world_sleep(Duration::from_secs(4)).await;

        let steady = spec(STEADY, INSTANCES as u64, 100, 32 << 20, 0);
        client.insist("workloads.apply", &steady, "steady").await?.ok()?;
        // `A4` shows that an early loss does not shorten the fencing.
        let mut single = exclusive::first_spec();
        single["disconnect"]["stopAfter"] = json!("30s");
        client.insist("workloads.apply", &single, "single").await?.ok().map(drop)
    }

    /// The row of a machine's node, or null while no replica has the newest state.
    fn row(&self, machine: &Machine) -> Value {
        let found = self.fleet.newest_replica().zip(machine.node_id());
        found.and_then(|((_, held), id)| rows::one(&held.view(), "nodes", &id)).unwrap_or_default()
    }

    fn is_in_phase(&self, machine: &Machine, phase: &str) -> bool {
        text(&self.row(machine), "/node/phase") == phase
    }

    fn replica_of(&self, machine: &Machine) -> u64 {
        number(&self.row(machine), "/node/session/replica")
    }

    fn others(&self, victim: &Machine) -> Vec<Arc<Machine>> {
        self.fleet.machines().filter(|machine| machine.number != victim.number).cloned().collect()
    }

    /// The other machines in the order in which they watch each other, from the first that the victim watches.
    fn ring_after(&self, victim: &Machine) -> Vec<Arc<Machine>> {
        let mut ring = self.others(victim);
        ring.sort_by_key(|machine| machine.node_id());
        let earlier = ring.partition_point(|machine| machine.node_id() < victim.node_id());
        ring.rotate_left(earlier);
        ring
    }

    fn is_whole(&self) -> bool {
        self.fleet.machines().all(|machine| self.is_in_phase(machine, "ready"))
            && self.fleet.machines().map(|machine| instances_on(machine)).sum::<usize>()
                == INSTANCES
    }

    async fn recovers(&self) -> bool {
        // A session that the fault has ended may still be recorded, and its agent may pause before it reconnects.
        let deadline = now() + RECOVERY_LIMIT;
        let mut whole_since = now();
        while now() < deadline {
            if !self.is_whole() {
                whole_since = now();
            } else if now() >= whole_since + Duration::from_secs(6) {
                return true;
            }
            world_sleep(POLL).await;
        }
        false
    }

    async fn play(&self, episode: Episode) {
        let busiest = self.fleet.machines().max_by_key(|machine| instances_on(machine)).cloned();
        let Some(victim) = busiest else { return };
        let replica = self.replica_of(&victim);
        self.strike(episode, &victim).await;
        if DEATHS.contains(&episode) {
            self.expect_replacement(episode, &victim).await;
        } else if episode == Episode::ReplicaFreeze {
            self.expect_others_to_take_over(replica).await;
            self.freeze_replica(replica, false);
        } else {
            self.expect_no_loss(episode).await;
        }

        self.world.net.mend_all();
        self.world.start_all();
        self.fleet.end_faults(&self.world.ids());
    }

    async fn strike(&self, episode: Episode, victim: &Machine) {
        self.fleet.nodes.tell(|| format!("{}: {episode:?}", victim.name));
        let others = self.others(victim);
        let life = victim.state().life;
        match episode {
            Episode::PowerCut => self.cut_power(victim, None),
            Episode::LinkCut => self.world.unplug(victim.number),
            Episode::DiesWithLeader => self.cut_power(victim, self.world.leader()),
            Episode::DiesWithOwnReplica => self.cut_power(victim, Some(self.replica_of(victim))),
            Episode::DiesWithOthersReplica => {
                self.cut_power(victim, others.first().map(|other| self.replica_of(other)));
            }
            Episode::AgentRestart => self.fleet.end_agent(victim, FAULT),
            Episode::AgentFreeze => self.fleet.nodes.freeze(life, true),
            Episode::ReplicaFreeze => self.freeze_replica(self.replica_of(victim), true),
            Episode::Reboot => {
                self.fleet.end_agent(victim, FAULT);
                world_sleep(POLL).await;
                self.cut_power(victim, None);
            }
            Episode::CutFromReplicas => self.world.separate(victim.number, self.world.ids()),
            Episode::ControlPlaneOutage => {
                for replica in self.world.ids() {
                    self.world.unplug(replica);
                }
            }
            Episode::NewFirewall => victim.state().drops_probes = true,
            Episode::FirewallOnLeader => self.put_behind_firewall(victim, self.world.leader()),
            Episode::FirewallOnOwnReplica => {
                self.put_behind_firewall(victim, Some(self.replica_of(victim)));
            }
            Episode::FreezeBehindFirewall => {
                // After their restart, the witnesses have never had an answer.
                victim.state().drops_probes = true;
                for other in &others {
                    self.fleet.end_agent(other, POLL);
                }
                self.fleet.nodes.freeze(life, true);
            }
            Episode::MassCut => {
                // Of five machines, the victim's two witnesses remain, and agree that it is silent.
                self.world.unplug(victim.number);
                for other in self.ring_after(victim).iter().take(2) {
                    self.world.unplug(other.number);
                }
            }
        }
    }

    /// The agent still reaches the replica on its own machine.
    fn put_behind_firewall(&self, machine: &Machine, replica: Option<u64>) {
        machine.state().drops_probes = true;
        let mut outside = self.world.ends();
        outside.retain(|end| *end != machine.number);
        if let Some(replica) = replica {
            self.world.put_behind(Firewall::Drops, replica, outside);
        }
    }

    /// The links go first, because a machine without power closes no connection.
    fn cut_power(&self, machine: &Machine, replica: Option<u64>) {
        self.world.unplug(machine.number);
        self.fleet.end_agent(machine, FAULT);
        machine.power_off();
        if let Some(replica) = replica {
            self.world.unplug(replica);
            self.world.end(replica, End::Power, FAULT);
        }
    }

    async fn expect_replacement(&self, episode: Episode, victim: &Machine) {
        let (eyes, name) = (&self.fleet.eyes, &victim.name);
        world_sleep(LOST_WITHIN).await;
        eyes.verify("DEAD-1", self.is_in_phase(victim, "lost"), || {
            format!("{name} is not lost {LOST_WITHIN:?} after {episode:?}")
        });

        world_sleep(REPLACED_WITHIN - LOST_WITHIN).await;
        let running: usize = self.others(victim).iter().map(|other| instances_on(other)).sum();
        eyes.verify("DEAD-1", running == INSTANCES, || {
            format!("{running} of {INSTANCES} instances run {REPLACED_WITHIN:?} after {episode:?} of {name}")
        });
    }

    fn freeze_replica(&self, replica: u64, is_frozen: bool) {
        if let Some(life) = self.world.life(replica) {
            self.fleet.nodes.freeze(life, is_frozen);
        }
    }

    /// The other replicas take a frozen one's leases, and its agents before its workers' sessions end.
    async fn expect_others_to_take_over(&self, frozen: u64) {
        let (start, worker) = (now(), frozen.to_string());
        let mut problem = None;
        while problem.is_none() && now() < start + FAULT {
            world_sleep(POLL).await;
            let Some((_, newest)) = self.fleet.newest_replica() else { continue };
            let view = newest.view();

            let has_leases = view.leases().any(|(_, lease)| *lease.owner == worker);
            let has_agents = self.fleet.machines().any(|one| self.replica_of(one) == frozen);
            if has_leases && now() > start + LEASES_MOVED_WITHIN {
                problem = Some("it still has leases");
            } else if has_agents && !view.worker_lives(&worker) {
                problem = Some("it still has agents, whose sessions may now be closed");
            } else if self.fleet.machines().any(|one| self.is_in_phase(one, "unhealthy")) {
                problem = Some("a node is unhealthy");
            }
        }
        self.fleet.eyes.verify("DEAD-3", problem.is_none(), || {
            let (passed, problem) = (now() - start, problem.unwrap_or_default());
            format!("{passed:?} after replica {frozen} froze, {problem}")
        });
    }

    async fn expect_no_loss(&self, episode: Episode) {
        let end = now() + FAULT;
        let mut lost = None;
        while lost.is_none() && now() < end {
            world_sleep(POLL).await;
            let found = self.fleet.machines().find(|machine| self.is_in_phase(machine, "lost"));
            lost = found.map(|machine| machine.name.clone());
        }
        self.fleet.eyes.verify("DEAD-2", lost.is_none(), || {
            format!("{} is lost during {episode:?}", lost.as_deref().unwrap_or_default())
        });
    }
}
