//! Faults that never heal. A majority of the replicas can work, and the cluster must serve through them.
//!
//! The other modes heal every fault before they ask for progress, so they cannot see a cluster that waits for ever.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, StreamExt};
use palisade_chaos_common::random::Random;
use palisade_state::{Store, Tx, View, WatchEvent};

use super::{
    chores, end_faults,
    firewall::Firewall,
    members,
    nodes::{lock, now},
    points::End,
    runtime::world_sleep,
    world::{Handle, World},
};

/// `LIVE-1`: the longest time without a read, a write and its notice to a watcher.
const SERVES_WITHIN: Duration = Duration::from_secs(5);
/// `LIVE-2`: covers a worker's session of 10 s, and the longest chore.
const RECONCILES_WITHIN: Duration = Duration::from_secs(20);
/// How long the faults last: longer than a worker's session and a node's grace period together (`LIVE-3`).
const LENGTH: Duration = Duration::from_secs(45);
/// How long the cluster must have been whole before. Some of the usual faults act for that long after they began.
const WHOLE_FOR: Duration = Duration::from_secs(6);
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
const ATTEMPT_EVERY: Duration = Duration::from_millis(500);

/// What happens to a replica outside the majority.
#[derive(Clone, Copy, Debug)]
enum Lasting {
    Crashed,
    Frozen,
    Unplugged,
    /// The links from all others to it are cut.
    Deaf,
    /// The links from it to all others are cut.
    Mute,
    /// Each direction of each of its links may be cut.
    SomeLinksCut,
    /// A firewall drops what comes in, and lets its own connections out.
    DropsIncoming,
    /// A firewall refuses new connections. Some callers lose those that they had.
    RefusesNew,
    /// It reaches its peers, but no agent.
    CutFromAgents,
    SlowDisk,
}

const ALL: [Lasting; 10] = [
    Lasting::Crashed,
    Lasting::Frozen,
    Lasting::Unplugged,
    Lasting::Deaf,
    Lasting::Mute,
    Lasting::SomeLinksCut,
    Lasting::DropsIncoming,
    Lasting::RefusesNew,
    Lasting::CutFromAgents,
    Lasting::SlowDisk,
];

/// What the attempts have achieved.
struct Progress {
    served_at: Duration,
    longest_outage: Duration,
    /// When each chore that is not done yet was stored.
    chores: BTreeMap<String, Duration>,
}

impl Progress {
    fn note_outage(&mut self) {
        self.longest_outage = self.longest_outage.max(now() - self.served_at);
    }
}

/// Lets the cluster recover from the usual faults, and then injects the lasting ones. Returns the longest outage.
pub(crate) async fn run(world: &Arc<World>, seed: u64) -> Duration {
    if !recovers(world).await {
        world
            .eyes
            .breach("quiet", "the cluster has not recovered before the lasting faults".into());
        return Duration::ZERO;
    }

    let mut random = Random::part(seed, "liveness");
    let (majority, outsiders) = divide(world, &mut random);
    let faults = Vec::from_iter(outsiders.into_iter().map(|id| (id, ALL[random.index(ALL.len())])));
    let story = format!("with the leader {:?} and the lasting faults {faults:?}", world.leader());
    world.nodes.tell(|| story.clone());

    let (end, links_seed) = (now() + LENGTH, random.next());
    let start =
        Progress { served_at: now(), longest_outage: Duration::ZERO, chores: BTreeMap::new() };
    let progress = Arc::new(Mutex::new(start));
    let mut problems = BTreeMap::new();
    for attempt in 0.. {
        // One of the usual faults may still end, and heal a link with it. So the same faults are injected again.
        for (id, fault) in &faults {
            strike(world, *id, *fault, &mut Random::part(links_seed, &id.to_string()));
        }
        for &id in &majority {
            let key = format!("live-{attempt}-{id}");
            world.nodes.spawn(0, try_once(world.clone(), id, key, progress.clone()).boxed());
        }

        world_sleep(ATTEMPT_EVERY).await;
        find_problems(world, &majority, &mut lock(&progress), &mut problems);
        if now() >= end {
            break;
        }
    }

    for check in ["LIVE-1", "LIVE-2", "LIVE-3"] {
        let problem = problems.remove(check);
        let is_live = problem.is_none();
        world.eyes.verify(check, is_live, || format!("{} {story}", problem.unwrap_or_default()));
    }
    lock(&progress).longest_outage
}

async fn recovers(world: &World) -> bool {
    let deadline = now() + RECOVERY_LIMIT;
    let mut whole_since = now();
    while now() < deadline {
        end_faults(world);
        world_sleep(Duration::from_millis(250)).await;
        if !is_whole(world) {
            whole_since = now();
        } else if now() >= whole_since + WHOLE_FOR {
            return true;
        }
    }
    false
}

/// Whether the replicas that exist are the voters and run, and no node is away.
fn is_whole(world: &World) -> bool {
    let (Some(members), ids) = (members::members(world), world.ids()) else { return false };
    let Some(view) = newest(world, &ids) else { return false };
    let has_node_away = world.fleet().is_some_and(|fleet| {
        ["unhealthy", "lost"].iter().any(|phase| !fleet.in_phase(&view, phase).is_empty())
    });
    members.iter().map(|member| member.id.0).eq(ids.iter().copied())
        && members.iter().all(|member| member.voter && !member.drained)
        && ids.iter().all(|id| world.running(*id).is_some())
        && !has_node_away
}

fn newest(world: &World, ids: &[u64]) -> Option<View> {
    ids.iter().filter_map(|id| world.view(*id)).max_by_key(|view| view.applied().index)
}

/// The smallest majority, and the others. The leader is usually among the others, where it does the most harm.
fn divide(world: &World, random: &mut Random) -> (Vec<u64>, Vec<u64>) {
    let mut majority = world.ids();
    random.shuffle(&mut majority);
    if random.below(3) > 0 {
        let leader = world.leader();
        majority.sort_by_key(|id| Some(*id) == leader);
    }
    let outsiders = majority.split_off(majority.len() / 2 + 1);
    (majority, outsiders)
}

fn strike(world: &World, id: u64, fault: Lasting, random: &mut Random) {
    let (replicas, mut others) = (world.ids(), world.ends());
    others.retain(|other| *other != id);
    match fault {
        Lasting::Crashed => world.end(id, End::Process, Duration::MAX / 4),
        Lasting::Frozen => {
            world.life(id).into_iter().for_each(|life| world.nodes.freeze(life, true))
        }
        Lasting::Unplugged => world.unplug(id),
        Lasting::Deaf => others.into_iter().for_each(|other| world.net.cut(other, id)),
        Lasting::Mute => others.into_iter().for_each(|other| world.net.cut(id, other)),
        Lasting::SomeLinksCut => {
            for (from, to) in others.into_iter().flat_map(|other| [(id, other), (other, id)]) {
                if random.below(3) == 0 {
                    world.net.cut(from, to);
                }
            }
        }
        Lasting::DropsIncoming => world.put_behind(Firewall::Drops, id, others),
        Lasting::RefusesNew => {
            for caller in others {
                let firewall = if random.coin() { Firewall::RefusesNew } else { Firewall::Refuses };
                world.net.set_firewall(caller, id, firewall);
            }
        }
        Lasting::CutFromAgents => {
            others.retain(|other| !replicas.contains(other));
            world.separate(id, others);
        }
        Lasting::SlowDisk => {
            let most_us = random.within(100_000, 3_000_000);
            world.disk(id).into_iter().for_each(|disk| disk.set_sync((most_us / 10, most_us)));
        }
    }
}

async fn try_once(world: Arc<World>, id: u64, key: String, progress: Arc<Mutex<Progress>>) {
    let chore = key.clone();
    if world.ask(id, |replica| read_write_and_watch(replica, chore).boxed()).await == Some(Some(()))
    {
        let mut progress = lock(&progress);
        progress.note_outage();
        progress.served_at = now();
        progress.chores.insert(key, now());
    }
}

/// Reads the current state, requests a chore, and waits until a watch reports that write.
async fn read_write_and_watch(replica: Handle, chore: String) -> Option<()> {
    let mut watch = replica.watch();
    let mut tx = Tx::new(replica.linearizable().await.ok()?);
    chores::ask(&mut tx, &chore).ok()?;
    let outcome = replica.propose(tx.build().ok()?.into()).await.ok()?;
    if !outcome.is_applied() {
        return None;
    }
    loop {
        if let WatchEvent::Changed(changes) = watch.next().await?
            && changes.revision >= outcome.revision
        {
            return Some(());
        }
    }
}

/// Keeps the first problem of each check.
fn find_problems(
    world: &World,
    majority: &[u64],
    progress: &mut Progress,
    problems: &mut BTreeMap<&'static str, String>,
) {
    let mut report = |check, problem: String| {
        problems.entry(check).or_insert_with(|| format!("at {:.1?}, {problem}", now()));
    };
    progress.note_outage();
    if progress.longest_outage > SERVES_WITHIN {
        report("LIVE-1", format!("no replica of the majority has served for {SERVES_WITHIN:?}"));
    }

    let Some(view) = newest(world, majority) else { return };
    progress.chores.retain(|key, _| view.work(chores::KIND, key).is_some());
    if let Some((key, _)) = progress.chores.iter().find(|(_, at)| now() > **at + RECONCILES_WITHIN)
    {
        report("LIVE-2", format!("the chore {key} is not done after {RECONCILES_WITHIN:?}"));
    }
    for machine in world.fleet().map(|fleet| fleet.in_phase(&view, "lost")).unwrap_or_default() {
        report("LIVE-3", format!("{machine} is lost, although it reaches the majority"));
    }
}
