//! The simulator: a whole cluster of real replicas in one thread, with faults determined by a seed.
//!
//! The product's own consensus, log, snapshots, state machine, failure detectors and membership code run. Beneath them,
//! [`palisade_chaos_runtime`] provides the executor, clocks, network and disks.
//!
//! Start reading at `simulate` in this file, which is one run:
//!
//! 1. `world` starts the replicas, and restarts those that die.
//! 2. `clients` and `chores` generate load, and `record` holds the clients' history. If the run has agents, `agents`
//!    adds the product's modules, gateway and agent, with simulated users, or with an operator whose activities
//!    `mix` chooses.
//! 3. `faults` injects the faults that it planned from the seed, while `observer` checks each replica as it runs.
//! 4. With `--liveness`, `liveness` adds faults that do not heal, and the cluster must serve through them.
//! 5. The faults end, and the cluster must converge. `judge` then checks the history and the final state.
//!
//! `cli` parses the options into [`Sim`], `campaign` runs many seeds in parallel, and `shrink` reduces a failing run.
//! `planted` lists the deliberate defects that the checks must catch. See `docs/internals/chaos.md`.

mod agents;
mod campaign;
mod child;
mod chores;
mod cli;
mod clients;
mod faults;
#[cfg(test)]
mod faults_tests;
mod judge;
#[cfg(test)]
mod judge_tests;
mod l1;
mod late;
mod leases;
mod liveness;
mod members;
mod mix;
mod observer;
mod pace;
mod past;
mod planted;
mod record;
mod restore;
mod setup;
mod shrink;
mod world;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt,
    future::{Either, select},
};
use palisade_chaos_common::random::Random;
use palisade_chaos_runtime::{
    clock, disk, executor, firewall, mtu, net, nodes, points, runtime, wire,
};
use palisade_state::{View, wall_clock};

pub use self::cli::{Sim, fault_list};
use self::{
    agents::{Fleet, Overlaps, User, failover::Episode},
    clients::Client,
    faults::Planned,
    mix::{Activity, Mix},
    nodes::{Entered, Nodes, lock, now},
    planted::{Load, Plant},
    record::Record,
    runtime::{true_wall_ms, world_sleep},
    world::World,
};
pub(crate) use self::{faults::Fault, observer::Breach};

/// The checks of the replicas and agents, by id. [`check_list`] has all checks.
pub(crate) const CHECKS: [(&str, &str); 27] = [
    ("L1", "each register's reads, writes and swaps are linearizable"),
    ("L2", "no acknowledged write is lost or applied twice, and no rejected write is applied"),
    (
        "L3",
        "the revisions that a client sees never decrease, and reads see all acknowledged writes",
    ),
    ("I1", "each fence of a lease has one holder"),
    ("I2", "fences only increase"),
    ("I3", "a worker commits only under the fence that it holds"),
    (
        "I4",
        "fences and generations on a machine's disk never decrease, and instances start only from the saved spec",
    ),
    ("I5", "every lease that a live worker can hold has a live owner"),
    (
        "CLOCK",
        "logical time is the same on all replicas, and never runs fast; wall time does not stay ahead",
    ),
    ("Q1", "no wake-up is lost: at the end no work is pending, and all requested work is done"),
    ("Q2", "no generation of a key is processed twice"),
    ("E1", "events have no gaps and are in commit order; the audit chain verifies"),
    ("H1", "history returns the true state of earlier revisions"),
    ("S1", "replicas at the same applied index have the same state"),
    ("M1", "at most one leader for each term; no membership change loses the quorum unless forced"),
    ("C1", "nodes are never overcommitted; their ledgers match their instances"),
    ("C2", "a command runs at most once, finishes once, and its result is reported correctly"),
    ("A1", "no instance runs twice; at the end exactly the desired instances run"),
    ("A2", "no instance is stopped unless that was requested"),
    ("A3", "an isolated replica does not keep an agent from connecting to another"),
    ("A4", "an exclusive instance never runs beside its replacement"),
    ("states", "no volume's row has an unforeseen combination of flags"),
    ("agent", "no agent abandons its session permanently"),
    ("start", "a replica or agent can restart after a power loss"),
    ("panic", "no task panics"),
    ("spin", "no task spins in a busy loop"),
    ("quiet", "when the faults are over, everything converges"),
];

/// The checks of workloads, jobs and services, by id.
const LIFECYCLE_CHECKS: [(&str, &str); 68] = [
    ("SAFE-1", "a writer or a stop-first instance starts only after its predecessor is gone"),
    ("SAFE-2", "an instance stays on the node of its volume or host path"),
    ("SAFE-3", "no volume or machine is deleted with data, unless it was named or forced"),
    ("SAFE-4", "a stopped instance stays stopped, and so does its replacement"),
    (
        "SAFE-5",
        "a held deploy undoes no later change; a forced drain takes over from a blocked one",
    ),
    ("SAFE-6", "a tenant's processes fit in its quota, apart from the surge of updates and moves"),
    ("SAFE-7", "a secret, volume, provider or pool that is still needed cannot be removed"),
    ("SAFE-8", "a job that succeeds has reached its goal, and an instance's status is true"),
    ("DEAD-1", "a dead machine is lost within 9 s, and its instances run elsewhere within 13 s"),
    ("DEAD-2", "no node is lost early for a restart, a freeze, a firewall or a wider outage"),
    ("DEAD-3", "the leases and agents of a frozen replica move, and no node becomes unhealthy"),
    (
        "LIVE-1",
        "beside faults that never heal, each replica of a majority serves within 5 s, under a stable leader",
    ),
    ("LIVE-2", "beside faults that never heal, reconcilers do their work within 20 s"),
    ("LIVE-3", "no node that reaches a majority of the replicas becomes lost"),
    ("LIVE-4", "doctor names each lasting fault, and blames no healthy replica or link"),
    ("HA-1", "a volume and its standby never have a writer each"),
    ("HA-2", "a promoted copy is one whole round of all its volumes"),
    ("HA-3", "a takeover loses no more than the limit on lag, unless it was forced"),
    ("HA-4", "the writes that a former primary never sent are kept"),
    ("HA-5", "a lost quorum, a lost standby, a 10 s blip or an agent's restart stops no primary"),
    ("HA-6", "a planned switch and a cluster restore lose no write"),
    ("HA-7", "a database with a standby comes back by itself, within 45 s of a power cut"),
    ("HA-11", "the lag that a takeover states is never below the writes that it loses"),
    ("HA-9", "an orderly reboot of any machines loses no write, and leaves no node cordoned"),
    ("QUO-7", "a request whose plan has changed is not released"),
    ("VOL-4", "an instance starts on the newest data of its volume, also after a move"),
    ("VOL-11", "the newest generation of a volume is removed only if a user named it"),
    (
        "VOL-12",
        "an instance starts on the newest generation, also after a cluster restore or a new join",
    ),
    ("VOL-15", "a disk that went back in time is reported, and served only with consent"),
    ("VOL-13", "each volume on a node's disk or in its trash is listed"),
    ("UNDO-1", "an app's snapshot shows one moment, also across nodes"),
    (
        "UNDO-2",
        "a restore changes the specs and all volumes at once, and no other code runs on them",
    ),
    ("UNDO-3", "no snapshot or restore leaves an app paused or stopped"),
    ("whole", "a restore of backups gives all volumes the newest backup that is whole"),
    ("repeat", "repeating a call that has succeeded brings back no data that it had replaced"),
    ("serving", "a restore that cannot get an image fails while the app still serves"),
    ("place", "on a full pool, a changed service comes back, and a per-node one gets each node"),
    ("fair", "capacity goes to the tenant with the smaller weighted share, if its task fits"),
    ("busy", "no capacity stays idle while work waits, except on a node that is held"),
    ("progress", "every request that can fit starts in the end"),
    ("unkilled", "a task is stopped for other work only if it is interruptible"),
    ("devices", "no device has two holders"),
    ("durable", "after a power cut, a copy that is recorded as done has its files and its own log"),
    ("bad node", "with one retry, a node that fails everything at once fails no copy for good"),
    ("JOB-5", "no job step takes effect twice, or before it is stored"),
    ("CRON-1", "each due time of a schedule fires once"),
    ("APP-2", "a deploy runs its one-off step once, before what depends on it"),
    ("APP-4", "a deploy that is cancelled, or is atomic and fails, is taken back"),
    ("APP-5", "taking a deploy back downgrades no service that has run on its volume"),
    ("APP-10", "an update that fails a deploy is taken back"),
    ("APP-11", "the variables of a failed deploy are not kept"),
    ("APP-12", "no environment in a spec has the value of an app's variable"),
    ("IAM-13", "a role for an app deploys nothing that reaches a node"),
    ("APP-6", "a deploy of a part of an app changes no other service"),
    ("SPEC-4", "a node spec names only templates that exist"),
    ("SPEC-5", "a spec that an agent rebuilds from a delta equals the control plane's"),
    ("WL-4", "finished work does not run again"),
    ("ROLL-3", "a halted or paused rollout creates no instance of its version"),
    ("ROLL-4", "a version that crashes within minHealthy costs no healthy instance"),
    ("ROLL-5", "a failed update gives its place back to the last good version"),
    ("ROLL-6", "a wave starts only after an instance has proven its version"),
    ("ING-9", "no route loses a protection without consent"),
    ("MESH-1", "each instance on the network has an address of its own"),
    ("MESH-2", "no address is freed while a node has rules for it"),
    ("MESH-3", "a removed node is no one's peer, and peers are mutual"),
    ("SVC-1", "a second provider of a service moves no consumer"),
    ("SVC-5", "a credential reaches only its issuer and, once issued, its consumer"),
    ("operator", "no call of the operator fails as malformed, forbidden or an internal error"),
];

/// The id and description of every check.
pub fn check_list() -> impl Iterator<Item = (&'static str, &'static str)> {
    CHECKS.into_iter().chain(LIFECYCLE_CHECKS)
}

/// How long everything may take to converge once the faults are over. The operator gets twice as long, because it
/// first ends its drains and rollouts.
fn quiet_limit(world: &World) -> Duration {
    Duration::from_secs(if world.fleet().is_some_and(|fleet| fleet.has_operator) {
        120
    } else {
        60
    })
}

/// How long clients keep working after the faults end.
const CALM: Duration = Duration::from_secs(4);

/// Whether a run has come to rest, or why not.
type Converged = Result<(), &'static str>;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) seed: u64,
    /// How long faults happen.
    pub(crate) length: Duration,
    pub(crate) replicas: u64,
    pub(crate) clients: u64,
    /// A steady write rate per second that replaces the clients' normal operations.
    pub(crate) writes: Option<u64>,
    /// The number of agent machines. With 0, only replicas run.
    pub(crate) agents: u64,
    /// What the operator does, in place of the users.
    pub(crate) mix: Mix,
    /// Whether the scenario of dead machines takes the place of the users and the plan.
    pub(crate) is_about_deaths: bool,
    /// Whether faults that never heal follow the plan.
    pub(crate) has_lasting_faults: bool,
    /// What happens to a database with a standby, in place of the operator and the plan.
    pub(crate) episode: Option<Episode>,
    pub(crate) plan: Vec<Planned>,
    /// Whether to print a trace.
    pub(crate) is_traced: bool,
    /// The defect to plant, in a build that supports planted defects.
    pub(crate) plant: Option<Plant>,
    /// Whether to corrupt the clients' history once a replica has stopped.
    pub(crate) is_spoiled: bool,
}

impl Options {
    /// Derives the options from a seed.
    #[cfg(test)]
    pub(crate) fn of(seed: u64, length: Duration, allowed: &[Fault]) -> Self {
        Self::with(seed, length, allowed, 0)
    }

    /// Derives the options from a seed, for a given number of agent machines.
    pub(crate) fn with(seed: u64, length: Duration, allowed: &[Fault], agents: u64) -> Self {
        let clients = Random::part(seed, "clients").within(2, 5);
        let plan = faults::plan(seed, length, allowed, agents);
        let replicas = if Random::part(seed, "replicas").below(5) == 0 { 5 } else { 3 };
        let (is_traced, plant, is_spoiled) = (false, None, false);
        Self {
            seed,
            length,
            replicas,
            clients,
            writes: None,
            agents,
            mix: Mix::default(),
            is_about_deaths: false,
            has_lasting_faults: false,
            episode: None,
            plan,
            is_traced,
            plant,
            is_spoiled,
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(bound(deserialize = "'de: 'static"))]
pub(crate) struct Ran {
    pub(crate) hash: u64,
    /// Events in the hash.
    pub(crate) events: u64,
    /// Simulated time, including the quiet phase.
    pub(crate) time: Duration,
    pub(crate) breaches: Vec<Breach>,
    pub(crate) operations: usize,
    pub(crate) acknowledged: usize,
    pub(crate) unknown: usize,
    pub(crate) terms: u64,
    pub(crate) applied: u64,
    pub(crate) compared: u64,
    /// The results of the history check.
    pub(crate) recalled: past::Recalled,
    /// How many replicas died at each crash point.
    pub(crate) died_at: BTreeMap<&'static str, u64>,
    /// How many cases each check examined, of those that count them.
    pub(crate) examined: BTreeMap<&'static str, u64>,
    /// The transitions that volumes have made.
    pub(crate) transitions: BTreeSet<&'static str>,
    /// How often each pair of operations began to overlap.
    pub(crate) overlaps: Overlaps,
    /// The longest time without service during lasting faults.
    pub(crate) longest_outage: Duration,
    /// Why replicas stopped by themselves.
    pub(crate) stops: Vec<String>,
}

/// Runs one simulation on this thread.
pub(crate) fn run(options: &Options) -> Ran {
    #[cfg(feature = "planted")]
    planted::choose(options.plant);
    let nodes = Nodes::new(options.seed, options.is_traced);
    let entered = Entered::new(nodes.clone());
    let ran = executor::block_on(simulate(options.clone(), nodes));
    drop(entered);
    ran
}

async fn simulate(options: Options, nodes: Arc<Nodes>) -> Ran {
    let world = World::new(options.seed, nodes.clone(), options.replicas);
    nodes.spawn(0, world.clone().keep().boxed());
    let records: Arc<Mutex<Vec<Record>>> = Arc::default();
    let stop = Arc::new(AtomicBool::new(false));
    let keys = Random::part(options.seed, "keys").within(2, 8);
    let working = start_clients(&options, &world, keys, &records, &stop);
    if options.agents > 0 {
        settle(&options, &world, &stop, &working);
    }
    nodes.spawn(0, faults::carry_out(world.clone(), options.plan.clone(), options.length).boxed());
    let whole = async {
        if options.is_about_deaths {
            Box::pin(agents::deaths::run(world.clone(), options.seed, options.length)).await;
        } else if let Some(episode) = options.episode {
            Box::pin(agents::failover::run(world.clone(), options.seed, episode)).await;
        } else {
            world_sleep(options.length).await;
        }
        let outage = match options.has_lasting_faults {
            true => Box::pin(liveness::run(&world, options.seed)).await,
            false => Duration::ZERO,
        };
        (calm(&world, &stop, &working).await, outage)
    };
    let (converged, longest_outage) =
        match select(pin!(whole), pin!(caught(&world, options.plant))).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => {
                let ran = measured(&world, &lock(&records), world.eyes.breaches());
                tear_down(&world);
                return ran;
            }
        };
    if options.is_spoiled && world.nodes.has_ended() {
        lock(&records).push(record::spoiled(now()));
    }
    let end = Ending::of(&world, &records);
    let (recalled, wrong) = world.eyes.past.judge(&world).await;
    wrong.into_iter().for_each(|breach| world.eyes.breach(breach.check, breach.message));
    let ran = report(&world, end, keys, converged);
    let ran = Ran { recalled, longest_outage, ..ran };
    tear_down(&world);
    ran
}

/// Starts the clients of the registers. Returns the number of those that are still working.
fn start_clients(
    options: &Options,
    world: &Arc<World>,
    keys: u64,
    records: &Arc<Mutex<Vec<Record>>>,
    stop: &Arc<AtomicBool>,
) -> Arc<AtomicU64> {
    let clients = if options.writes.is_some() { 1 } else { options.clients };
    let working = Arc::new(AtomicU64::new(clients));
    let mut random = Random::part(options.seed, "pauses");
    for number in 1..=clients {
        let client = Client {
            world: world.clone(),
            number,
            keys,
            pause_ms: random.within(10, 120),
            random: Random::part(options.seed, &format!("client-{number}")),
            records: records.clone(),
            stop: stop.clone(),
            working: working.clone(),
        };
        match options.writes {
            Some(a_second) => world.nodes.spawn(0, client.write_steadily(a_second).boxed()),
            None => world.nodes.spawn(0, client.run().boxed()),
        }
    }
    working
}

/// Returns once the check for the planted defect has failed, which is the goal of such a run.
async fn caught(world: &World, plant: Option<Plant>) {
    let Some(checks) = plant.map(|plant| plant.aim().checks) else {
        return std::future::pending().await;
    };
    while !world.eyes.breaches().iter().any(|breach| checks.contains(&breach.check)) {
        world_sleep(Duration::from_secs(1)).await;
    }
}

fn tear_down(world: &World) {
    if let Some(fleet) = world.fleet() {
        fleet.tear_down();
    }
    world.tear_down();
}

/// The state once everything has converged or the wait has timed out.
///
/// The checks use this capture instead of the live state. Time passes while they query the
/// histories, and new work can become due, such as a periodic key or the next step of an update.
struct Ending {
    /// The state of the replica that has applied most.
    last: Option<View>,
    records: Vec<Record>,
    /// Violations found on the machines.
    unrest: Vec<Breach>,
}

impl Ending {
    /// Captures the current state.
    fn of(world: &World, records: &Mutex<Vec<Record>>) -> Self {
        let last = furthest(world);
        let unrest = last.as_ref().zip(world.fleet()).map(|(last, fleet)| fleet.unsettled(last));
        Self { last, records: lock(records).clone(), unrest: unrest.unwrap_or_default() }
    }
}

/// Adds agent machines to the world and starts their users.
fn settle(options: &Options, world: &Arc<World>, stop: &Arc<AtomicBool>, working: &Arc<AtomicU64>) {
    // Only an operator's machines report their volumes, which a pair needs too.
    let has_operator = !options.mix.is_empty() || options.episode.is_some();
    let fleet = match options.mix.has(Activity::Queue) {
        true => Fleet::for_queue(world, options.seed, options.agents),
        false => Fleet::found(world, options.seed, options.agents, has_operator),
    };
    world.has(fleet.clone());
    world.nodes.spawn(0, fleet.clone().keep().boxed());
    if options.is_about_deaths {
        return fleet.has_default_timers.store(true, Ordering::Relaxed);
    }
    if options.episode.is_some() {
        fleet.has_default_timers.store(true, Ordering::Relaxed);
        return fleet.use_pairs();
    }
    let has_default_timers = options.has_lasting_faults || options.mix.has(Activity::Deaths);
    fleet.has_default_timers.store(has_default_timers, Ordering::Relaxed);
    if has_operator {
        let kind = match options.plant.map(|plant| plant.aim().load) {
            Some(Load::Operator(kind)) => kind,
            _ => None,
        };
        let plan = agents::operator::OperatorOptions {
            seed: options.seed,
            length: options.length,
            kind,
            mix: options.mix,
            do_clocks_jump: options.plan.iter().any(|planned| planned.fault == Fault::WallJump),
        };
        return agents::operator::start(world, &fleet, plan, stop, working);
    }
    let mut random = Random::part(options.seed, "users");
    let users = random.within(1, 3);
    working.fetch_add(users, Ordering::Relaxed);
    for number in 1..=users {
        let user = User {
            world: world.clone(),
            fleet: fleet.clone(),
            number,
            pause_ms: random.within(200, 3_000),
            random: Random::part(options.seed, &format!("user-{number}")),
            stop: stop.clone(),
            working: working.clone(),
        };
        world.nodes.spawn(0, user.run().boxed());
    }
}

/// Ends all faults, lets the clients finish, and waits for the replicas to converge. The error says what has not.
async fn calm(world: &Arc<World>, stop: &AtomicBool, working: &AtomicU64) -> Converged {
    world.nodes.tell(|| "the faults are over".to_owned());
    let begun = now();
    loop {
        end_faults(world);
        world_sleep(Duration::from_millis(250)).await;
        let passed = now().saturating_sub(begun);
        if passed < CALM {
            continue;
        }
        stop.store(true, Ordering::Relaxed);
        let converged = match working.load(Ordering::Relaxed) {
            0 => has_converged(world),
            _ => Err("a client or a task of the operator has not finished"),
        };
        if converged.is_ok() || passed >= quiet_limit(world) {
            return converged;
        }
    }
}

fn end_faults(world: &World) {
    world.nodes.state().armed.clear();
    world.net.mend_all();
    for id in world.ids() {
        world.set_clock(id, 0, 0);
        if let Some(disk) = world.disk(id) {
            disk.set_sync((150, 900));
            disk.files().set_capacity(None);
        }
        if let Some(life) = world.life(id).filter(|life| world.nodes.is_frozen(*life)) {
            world.fleet().into_iter().for_each(|fleet| fleet.note_thaw(id));
            world.nodes.freeze(life, false);
        }
    }
    world.start_all();
    if let Some(fleet) = world.fleet() {
        fleet.end_faults(&world.ids());
    }
}

/// Whether every member is running, no work is left, and all have applied the same entries.
fn has_converged(world: &World) -> Converged {
    let require = |holds: bool, otherwise| if holds { Ok(()) } else { Err(otherwise) };
    let members = members::members(world).ok_or("there is no leader")?;
    let members: BTreeSet<u64> = members.into_iter().map(|member| member.id.0).collect();
    require(members == world.ids().into_iter().collect(), "the members are not the replicas")?;

    let views: Vec<_> = world.ids().into_iter().filter_map(|id| world.view(id)).collect();
    require(views.len() == members.len(), "a replica is not running")?;
    let first = &views[0];
    let same = views.iter().all(|view| view.applied() == first.applied());
    require(same && first.applied().index > 0, "the replicas have applied different entries")?;
    require(!chores::has_work(first), "work is left")?;
    require(wall_clock::ahead_ms(first, true_wall_ms()).is_none(), "the clock is ahead")?;
    let is_settled = world.fleet().is_none_or(|fleet| fleet.unsettled(first).is_empty());
    require(is_settled, "the machines are not at rest")
}

/// The state of the replica that has applied most.
fn furthest(world: &World) -> Option<View> {
    let views = world.ids().into_iter().filter_map(|id| world.view(id));
    views.max_by_key(|view| view.applied().index)
}

fn report(world: &World, end: Ending, keys: u64, converged: Converged) -> Ran {
    let Ending { last, records, unrest } = end;
    unrest.into_iter().for_each(|breach| world.eyes.breach(breach.check, breach.message));
    for id in world.ids() {
        if let Some(view) = world.view(id) {
            world.eyes.compare(id, &view);
        }
    }
    let mut breaches = world.eyes.breaches();
    let breach = |check, message: String| Breach { check, message };
    breaches.extend(world.nodes.panics().into_iter().map(|text| breach("panic", text)));
    if let Err(reason) = converged {
        let mut seen = Vec::from_iter(world.ids().into_iter().map(|id| state_of(world, id)));
        seen.extend(last.iter().flat_map(chores::some_work));
        let limit = quiet_limit(world).as_secs();
        let message = format!("{limit} s after the faults, {reason}: {}", seen.join(", "));
        breaches.push(breach("quiet", message));
    }
    if let Some(last) = last {
        if let Some(ahead_ms) = wall_clock::ahead_ms(&last, true_wall_ms()) {
            let message = format!("after the faults, the cluster's clock is {ahead_ms} ms ahead");
            breaches.push(breach("CLOCK", message));
        }
        breaches.extend(judge::judge(&records, &last, keys, &world.eyes));
    }
    measured(world, &records, breaches)
}

fn measured(world: &World, records: &[Record], breaches: Vec<Breach>) -> Ran {
    let (hash, events) = world.nodes.hash();
    let (terms, applied, compared) = world.eyes.counts();
    let count = |is: fn(&record::Outcome) -> bool| {
        records.iter().filter(|record| is(&record.outcome)).count()
    };
    let state = world.nodes.state();
    Ran {
        hash,
        events,
        time: now(),
        breaches,
        operations: records.len(),
        acknowledged: count(|outcome| matches!(outcome, record::Outcome::Done(_))),
        unknown: count(|outcome| matches!(outcome, record::Outcome::Unknown)),
        terms,
        applied,
        compared,
        recalled: past::Recalled::default(),
        died_at: state.died_at.clone(),
        examined: world.eyes.examined(),
        transitions: palisade_instances::volumes::reached::take(),
        overlaps: world.fleet().map(|fleet| fleet.overlaps()).unwrap_or_default(),
        longest_outage: Duration::ZERO,
        stops: world.stops(),
    }
}

fn state_of(world: &World, id: u64) -> String {
    match world.view(id) {
        Some(view) => format!("{id} is at {}", view.applied().index),
        None => format!("{id} is not running"),
    }
}
