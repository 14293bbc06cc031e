//! The replicas of a simulated cluster, and the supervisor that starts, stops, restarts and repairs
//! them.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    path::PathBuf,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock, atomic::AtomicU64},
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture};
use palisade_chaos_common::random::Random;
use palisade_raft::{Disk, Member, Neighbours, Replica, ReplicaOptions, Wires, disk::MemFiles};
use palisade_state::{ReplicaId, Rt, Store, View};
use tokio::sync::oneshot;

use super::{
    agents::Fleet,
    chores,
    clock::NodeClock,
    disk::SimDisk,
    firewall::Firewall,
    members,
    net::Net,
    nodes::{Incarnation, Nodes, lock, now},
    observer::{self, Observer},
    points::End,
    restore,
    runtime::{NodePort, NodesRt, world_sleep},
    setup::{member, tuning},
    wire,
};

/// The supervisor's poll interval.
const LOOK: Duration = Duration::from_millis(20);
/// How long a client waits for a response.
const ASK_LIMIT: Duration = Duration::from_secs(6);

pub(crate) type Handle = Arc<Replica<NodesRt>>;

/// The state of a replica that persists across restarts.
struct Place {
    life: Incarnation,
    disk: SimDisk,
    replica: Option<Handle>,
    /// When it is started again.
    start_at: Option<Duration>,
    /// Its clock's drift and wall time offset.
    ppm: i64,
    wall_off_ms: i64,
    starts: u64,
    /// Which read of the next incarnation is corrupt.
    misread: Option<u64>,
    /// An earlier incarnation had a corrupt read.
    has_misread: bool,
    /// One of its files is permanently corrupt.
    has_decayed: bool,
    peer_addr: String,
    /// The members that it was given at enrollment. The initial members know each other.
    hints: Option<Vec<Member>>,
}

struct State {
    places: BTreeMap<u64, Place>,
    next_life: Incarnation,
    random: Random,
    /// Faults that replicas gave for stopping.
    stops: Vec<String>,
    /// The replica whose disk may lose or corrupt data. A run has at most one.
    spoilt: Option<u64>,
    /// The replicas to restart immediately.
    soon: BTreeSet<u64>,
    epoch: u64,
    /// The backup to restore next.
    backup: Option<View>,
}

/// A simulated cluster.
pub(crate) struct World {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) net: Arc<Net>,
    pub(crate) eyes: Arc<Observer>,
    /// How many [long faults](super::faults::Fault::is_long) are under way.
    pub(crate) long_faults: AtomicU64,
    seed: u64,
    /// The initial number of replicas.
    replicas: u64,
    /// The agent machines, if any.
    fleet: OnceLock<Arc<Fleet>>,
    state: Mutex<State>,
}

impl Place {
    fn new(disk: SimDisk, start_at: Option<Duration>, peer_addr: &str) -> Self {
        Self {
            life: 0,
            disk,
            replica: None,
            start_at,
            ppm: 0,
            wall_off_ms: 0,
            starts: 0,
            misread: None,
            has_misread: false,
            has_decayed: false,
            peer_addr: peer_addr.to_owned(),
            hints: None,
        }
    }
}

impl World {
    pub(crate) fn new(seed: u64, nodes: Arc<Nodes>, replicas: u64) -> Arc<Self> {
        let net = Net::new(nodes.clone(), seed);
        let eyes = Observer::new(nodes.clone());
        let mut random = Random::part(seed, "world");
        let place = |id: u64, random: &mut Random| {
            let disk = SimDisk::new(MemFiles::new(), Random::part(seed, &format!("disk-{id}")));
            let addr = format!("replica-{id}:1");
            net.name(&addr, id);
            Place::new(disk, Some(Duration::from_micros(random.below(2_000))), &addr)
        };
        let places = (1..=replicas).map(|id| (id, place(id, &mut random))).collect();
        let state = State {
            places,
            next_life: 1,
            random,
            stops: vec![],
            spoilt: None,
            soon: BTreeSet::new(),
            epoch: 0,
            backup: None,
        };
        let (fleet, state) = (OnceLock::new(), Mutex::new(state));
        Arc::new(Self {
            nodes,
            net,
            eyes,
            long_faults: AtomicU64::new(0),
            seed,
            replicas,
            fleet,
            state,
        })
    }

    /// Attaches the agent machines.
    pub(crate) fn has(&self, fleet: Arc<Fleet>) {
        let _ = self.fleet.set(fleet);
    }

    /// The agent machines, if any.
    pub(crate) fn fleet(&self) -> Option<Arc<Fleet>> {
        self.fleet.get().cloned()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The IDs of all replicas, running or not.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.state().places.keys().copied().collect()
    }

    /// The numbers of all replicas and machines on the network.
    pub(crate) fn ends(&self) -> Vec<u64> {
        let mut ends = self.ids();
        if let Some(fleet) = self.fleet.get() {
            ends.extend(fleet.machines().map(|machine| machine.number));
        }
        ends
    }

    /// Cuts both directions between a replica or machine and some others.
    pub(crate) fn separate(&self, here: u64, from: Vec<u64>) {
        for there in from.into_iter().filter(|there| *there != here) {
            self.net.cut(here, there);
            self.net.cut(there, here);
        }
    }

    /// Cuts all links of a replica or machine.
    pub(crate) fn unplug(&self, here: u64) {
        self.separate(here, self.ends());
    }

    /// Puts a firewall in front of a replica, for these callers.
    pub(crate) fn put_behind(&self, firewall: Firewall, here: u64, callers: Vec<u64>) {
        for caller in callers.into_iter().filter(|caller| *caller != here) {
            self.net.set_firewall(caller, here, firewall);
        }
    }

    /// Whether another replica may be added. More would cost time and reveal nothing new.
    pub(crate) fn has_place(&self) -> bool {
        (self.ids().len() as u64) < self.replicas + 2
    }

    /// The initial members that every replica is started with.
    fn members(&self) -> Vec<Member> {
        (1..=self.replicas).map(|id| member(id, &format!("replica-{id}:1"))).collect()
    }

    fn hints(&self, id: u64) -> Vec<Member> {
        let told = self.state().places.get(&id).and_then(|place| place.hints.clone());
        told.unwrap_or_else(|| self.members())
    }

    /// Adds an enrolled replica with an empty disk, unless it already exists.
    pub(crate) fn add(&self, id: u64, peer_addr: &str) {
        self.net.name(peer_addr, id);
        self.net.name(&peer_addr.replace(":1", ":2"), id);
        let mut state = self.state();
        if state.places.contains_key(&id) {
            return;
        }
        let disk = SimDisk::new(MemFiles::new(), Random::part(self.seed, &format!("disk-{id}")));
        let start_at = Some(now() + Duration::from_millis(state.random.below(2_000)));
        let hints = state.places.iter().map(|(id, place)| member(*id, &place.peer_addr)).collect();
        let place = Place { hints: Some(hints), ..Place::new(disk, start_at, peer_addr) };
        state.places.insert(id, place);
    }

    /// A replica that was removed is not started again.
    pub(crate) fn retire(&self, id: u64) {
        self.nodes.tell(|| format!("replica {id} is gone for good"));
        self.end(id, End::Process, Duration::MAX / 4);
        self.state().places.remove(&id);
    }

    /// The replica with this ID, if it is running.
    pub(crate) fn running(&self, id: u64) -> Option<(Incarnation, Handle)> {
        let state = self.state();
        let place = state.places.get(&id)?;
        let replica = place.replica.clone()?;
        let life = place.life;
        drop(state);
        (!self.nodes.is_gone(life)).then_some((life, replica))
    }

    pub(crate) fn disk(&self, id: u64) -> Option<SimDisk> {
        self.state().places.get(&id).map(|place| place.disk.clone())
    }

    /// A replica's current incarnation.
    pub(crate) fn life(&self, id: u64) -> Option<Incarnation> {
        self.state().places.get(&id).map(|place| place.life)
    }

    /// The replica that believes it is the leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.ids().into_iter().find(|id| {
            self.running(*id)
                .is_some_and(|(life, replica)| self.nodes.within(life, || replica.is_leader()))
        })
    }

    /// What a replica serves.
    pub(crate) fn view(&self, id: u64) -> Option<View> {
        let (life, replica) = self.running(id)?;
        Some(self.nodes.within(life, || replica.view()))
    }

    /// Sets the clock drift and wall time offset for this and later incarnations.
    pub(crate) fn set_clock(&self, id: u64, ppm: i64, wall_off_ms: i64) {
        let life = {
            let mut state = self.state();
            let Some(place) = state.places.get_mut(&id) else { return };
            (place.ppm, place.wall_off_ms) = (ppm, wall_off_ms);
            place.life
        };
        if let Some(known) = self.nodes.state().lives.get_mut(&life) {
            known.clock.set_pace(now(), ppm);
            known.clock.wall_off_ms = wall_off_ms;
        }
    }

    /// Stops a replica immediately and restarts it after `pause`.
    pub(crate) fn end(&self, id: u64, end: End, pause: Duration) {
        let seed = self.state().random.next();
        let Some((life, _)) = self.running(id) else { return };
        self.nodes.tell(|| format!("node {id} ends ({end:?})"));
        if let Some(disk) = self.disk(id) {
            disk.ends(end, seed);
        }
        self.nodes.kill(life);
        self.clear(id, pause);
    }

    /// Cleans up after an incarnation has ended.
    fn clear(&self, id: u64, pause: Duration) {
        let end = self.net.detach(id);
        let (life, replica) = {
            let mut state = self.state();
            let Some(place) = state.places.get_mut(&id) else { return };
            place.start_at = Some(now() + pause);
            (place.life, place.replica.take())
        };
        self.nodes.within(life, || {
            if let Some(fleet) = self.fleet.get() {
                fleet.leave(id);
            }
            drop((end, replica));
        });
        self.nodes.note(&[5, id, u64::from(life)]);
    }

    /// Restarts the replica immediately if it dies at a crash point.
    pub(crate) fn start_soon(&self, id: u64) {
        self.state().soon.insert(id);
    }

    /// Picks the run's one replica with a faulty disk: this one, unless another was already picked.
    /// Returns `None` if it is currently absent. Losing a second replica would void the guarantees
    /// under test.
    pub(crate) fn spoil(&self, id: u64) -> Option<u64> {
        let id = self.state().spoilt.unwrap_or(id);
        self.running(id)?;
        self.state().spoilt = Some(id);
        Some(id)
    }

    /// Flips a bit in a file of a stopped replica. Returns false if there is none.
    pub(crate) fn decay(&self, id: u64, dir: &str, random: &mut Random) -> bool {
        let dir = PathBuf::from("/data").join(dir);
        let Some(what) = self.disk(id).and_then(|disk| disk.decay(&dir, random)) else {
            return false;
        };
        if let Some(place) = self.state().places.get_mut(&id) {
            place.has_decayed = true;
        }
        self.nodes.tell(|| format!("node {id}: {what}"));
        true
    }

    /// Gives the replica's next incarnation one corrupt read.
    pub(crate) fn misread_at_start(&self, id: u64, after: u64) {
        if let Some(place) = self.state().places.get_mut(&id) {
            place.misread = Some(after);
        }
    }

    /// Replaces all replicas by those of a cluster that is restored from a backup.
    pub(crate) async fn restore(&self, backup: View) {
        self.state().backup = Some(backup);
        while self.state().backup.is_some() {
            world_sleep(LOOK).await;
        }
    }

    /// How often the cluster has been restored.
    pub(crate) fn epoch(&self) -> u64 {
        self.state().epoch
    }

    /// Runs `work`, but takes no further step of it once the cluster has been restored. Returns whether it has finished.
    pub(crate) async fn within_epoch(&self, work: impl Future<Output = ()>) -> bool {
        let (epoch, mut work) = (self.epoch(), pin!(work));
        let step = |context: &mut Context<'_>| match self.epoch() == epoch {
            true => work.as_mut().poll(context).map(|()| true),
            false => Poll::Ready(false),
        };
        poll_fn(step).await
    }

    /// Starts a task that ends with the epoch.
    pub(crate) fn spawn_in_epoch(
        self: &Arc<Self>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let world = self.clone();
        self.nodes.spawn(0, async move { _ = world.within_epoch(work).await }.boxed());
    }

    /// The supervisor does this itself, so that no replica is starting meanwhile.
    fn begin_epoch(&self) {
        let Some(backup) = self.state().backup.take() else { return };
        self.tear_down();
        self.eyes.begin_epoch();
        let epoch = self.epoch() + 1;
        self.fleet().inspect(|fleet| fleet.begin_epoch(epoch));
        let state = &mut *self.state();
        (state.epoch, state.spoilt) = (epoch, None);
        *lock(&self.net.first_life) = state.next_life;
        match restore::disks(&backup, state.epoch, &self.members()) {
            Err(error) => self.eyes.breach("start", format!("the restore fails: {error}")),
            Ok(disks) => {
                // The restored cluster has the first members again, whichever had replaced them.
                state.places.clear();
                for (id, files) in (1..).zip(disks) {
                    let disk = SimDisk::new(files, state.random.clone());
                    state
                        .places
                        .insert(id, Place::new(disk, Some(now()), &format!("replica-{id}:1")));
                }
            }
        }
    }

    /// Supervises all replicas until the run ends.
    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            world_sleep(LOOK).await;
            self.begin_epoch();
            for id in self.ids() {
                self.look_after(id).await;
            }
        }
    }

    async fn look_after(self: &Arc<Self>, id: u64) {
        let (life, running, due) = {
            let state = self.state();
            let Some(place) = state.places.get(&id) else { return };
            let due = place.start_at.is_some_and(|at| at <= now());
            (place.life, place.replica.clone(), due)
        };
        match running {
            Some(replica) if self.nodes.is_gone(life) => {
                self.nodes.kill(life);
                self.nodes.within(life, || drop(replica));
                let pause = self.pause(id);
                self.clear(id, pause);
            }
            Some(replica) => {
                if self.nodes.within(life, || replica.is_barred()) {
                    let why = self.nodes.within(life, || replica.fault()).unwrap_or_default();
                    drop(replica);
                    self.is_barred(id, &why);
                } else if let Some(fault) = self.nodes.within(life, || replica.fault()) {
                    self.nodes.tell(|| format!("replica {id} stopped: {fault}"));
                    self.state().stops.push(format!("replica {id}: {fault}"));
                    self.end(id, End::Process, Duration::from_millis(500));
                }
            }
            None if due => self.start(id).await,
            None => {}
        }
    }

    /// Acts as an operator would when a replica reports that it must not serve any more.
    fn is_barred(self: &Arc<Self>, id: u64, why: &str) {
        let was_removed = why.starts_with(&format!("replica {id} was removed"));
        if was_removed {
            self.retire(id);
            return;
        }
        self.nodes.tell(|| format!("replica {id} must not serve: {why}"));
        if !self.has_lied(id) {
            self.eyes.breach("start", format!("a disk that keeps its word: {why}"));
        }
        self.end(id, End::Process, Duration::MAX / 4);
        self.repair(id);
    }

    /// Whether this replica's disk has returned corrupt data.
    fn has_lied(&self, id: u64) -> bool {
        let state = self.state();
        let place = state.places.get(&id);
        place.is_some_and(|it| it.has_decayed || it.has_misread || it.disk.has_misread())
    }

    fn pause(&self, id: u64) -> Duration {
        let mut state = self.state();
        let most = if state.soon.remove(&id) { 40 } else { 3_000 };
        Duration::from_millis(state.random.within(20, most))
    }

    /// Starts a replica from what its disk holds.
    async fn start(self: &Arc<Self>, id: u64) {
        let Some((life, disk)) = self.begin(id) else { return };
        let port = NodePort { nodes: self.nodes.clone(), life, eyes: self.eyes.clone() };
        let rt: Rt = Arc::new(port);
        let wires = wire::Wires { net: self.net.clone(), node: id, life };
        let epoch = self.epoch();
        let options = ReplicaOptions {
            dir: PathBuf::from("/data"),
            disk: Disk::simulated(Arc::new(disk)),
            identity: restore::identity(epoch, ReplicaId(id)),
            wires: Wires::Custom(Arc::new(wires)),
            tuning: tuning(self.seed),
            rt: rt.clone(),
            neighbours: Neighbours { hints: self.hints(id), ..Neighbours::default() },
        };
        let started = Replica::<NodesRt>::start(options).await;
        match started {
            Ok(replica) => self.started(id, life, rt, replica),
            Err(_) if self.nodes.is_gone(life) => {
                self.nodes.kill(life);
                let pause = self.pause(id);
                self.clear(id, pause);
            }
            Err(error) => {
                let text = error.to_string();
                self.nodes.tell(|| format!("replica {id} does not start: {text}"));
                self.nodes.kill(life);
                self.clear(id, Duration::from_secs(5));
                if self.state().places.get(&id).is_some_and(|place| place.has_decayed) {
                    self.repair(id);
                    return;
                }
                // The next start will read correctly, or find free space.
                if self.disk(id).is_some_and(|disk| disk.has_misread() || disk.is_full()) {
                    return;
                }
                self.eyes.breach("start", format!("replica {id} does not start: {text}"));
            }
        }
    }

    /// Replaces a replica that can no longer start.
    fn repair(self: &Arc<Self>, id: u64) {
        self.state().places.remove(&id);
        let random = Random::part(self.seed, &format!("repair-{id}"));
        self.spawn_in_epoch(members::repair(self.clone(), id, random));
    }

    fn begin(&self, id: u64) -> Option<(Incarnation, SimDisk)> {
        let mut state = self.state();
        let life = state.next_life;
        state.next_life += 1;
        let since = Duration::from_millis(state.random.below(77_000));
        let place = state.places.get_mut(&id)?;
        place.starts += 1;
        let seed = self.seed;
        let part = format!("disk-{id}-{}", place.starts);
        place.has_misread |= place.disk.has_misread();
        place.disk = place.disk.next(Random::part(seed, &part));
        if let Some(after) = place.misread.take() {
            place.disk.misread_in(after);
        }
        place.life = life;
        place.start_at = None;
        let clock = NodeClock::new(now(), since, place.ppm, place.wall_off_ms);
        let disk = place.disk.clone();
        drop(state);
        self.nodes.begin(life, id, clock, Some(disk.clone()));
        Some((life, disk))
    }

    fn started(self: &Arc<Self>, id: u64, life: Incarnation, rt: Rt, replica: Handle) {
        self.nodes.tell(|| format!("replica {id} runs"));
        let api = self.nodes.within(life, || replica.peer_api());
        self.net.attach(id, life, api);
        let (eyes, watched, fleet) = (self.eyes.clone(), replica.clone(), self.fleet());
        let watching = async move {
            let mut watch = watched.watch();
            while let Some(event) = watch.next().await {
                let view = watched.view();
                eyes.changed(id, &view, &event);
                if let Some(fleet) = &fleet {
                    fleet.look(&view);
                }
                if view.applied().index.is_multiple_of(observer::EVERY) {
                    eyes.compare(id, &view);
                }
            }
        };
        self.nodes.spawn(life, watching.boxed());
        match self.fleet() {
            Some(fleet) => fleet.serve(id, life, rt, replica.clone()),
            None => self.nodes.spawn(life, chores::work(rt, replica.clone()).boxed()),
        }
        let (forming, members) = (replica.clone(), self.members());
        let is_first = id <= self.replicas;
        let forming = async move {
            if is_first && forming.view().formation().is_none() {
                let _ = forming.form(&members).await;
            }
        };
        self.nodes.spawn(life, forming.boxed());
        if let Some(place) = self.state().places.get_mut(&id) {
            place.replica = Some(replica);
        }
    }

    /// Starts everything that is down, soon.
    pub(crate) fn start_all(&self) {
        let soon = now();
        for place in self.state().places.values_mut() {
            place.start_at = place.start_at.map(|at| at.min(soon));
        }
    }

    /// Ends everything, so that nothing of the run is left.
    pub(crate) fn tear_down(&self) {
        for id in self.ids() {
            let Some(life) = self.life(id) else { continue };
            self.nodes.kill(life);
            self.clear(id, Duration::MAX / 4);
        }
    }

    /// Why replicas stopped by themselves.
    pub(crate) fn stops(&self) -> Vec<String> {
        self.state().stops.clone()
    }

    /// Sends a request to a replica as a client would. The handler runs as a task of that replica.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        id: u64,
        ask: impl FnOnce(Handle) -> BoxFuture<'static, T> + Send + 'static,
    ) -> Option<T> {
        self.way().await;
        let (life, replica) = self.running(id)?;
        let (answer, answered) = oneshot::channel();
        let nodes = self.nodes.clone();
        let asked = async move {
            let value = ask(replica).await;
            if !nodes.is_gone(life) {
                let _ = answer.send(value);
            }
        };
        self.nodes.spawn(life, asked.boxed());
        let limit = pin!(world_sleep(ASK_LIMIT));
        let value = match futures::future::select(answered, limit).await {
            futures::future::Either::Left((value, _)) => value.ok(),
            futures::future::Either::Right(_) => None,
        };
        self.way().await;
        value
    }

    async fn way(&self) {
        let micros = self.state().random.within(50, 2_000);
        world_sleep(Duration::from_micros(micros)).await;
    }
}
