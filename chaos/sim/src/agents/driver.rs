//! The agent's simulated environment: a driver over the machine's process table, and its disk.
//!
//! Each action of the agent is checked as it happens: `A1`, `A2` (the agent's half) and `I4`.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use palisade_agent::{
    Identity, IdentityError, IdentityStore,
    commands::{Journal, JournalError, JournalStore},
    driver::{Details, Driver, Instance, Problem, SignalName, Start, StopAsked, Usage, log},
    fence::Fence,
    spec::{SpecError, SpecStore},
    watchdog::Target,
};
use palisade_node_config::failover::FaultKind;
use palisade_proto::agent::{InstanceSpec, NodeSpec, Wanted};
use rcgen::KeyPair;

use super::{
    super::{
        nodes::{Incarnation, lock, now},
        runtime::world_sleep,
    },
    Fleet,
    checks::TENANT,
    machine::{Machine, Proc},
    programs::{own_end, variable},
    relations, runner,
};

/// A simulated secret contains its tenant and its name. An app's variable has this in place of the name, which is a hash.
pub(super) const APP_PASSWORD: &str = "canary-of-a-variable";
/// An agent must know about a process that has run this long.
const SETTLED: Duration = Duration::from_secs(3);

/// One agent incarnation's access to its machine.
#[derive(Clone)]
pub(crate) struct Rig {
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) machine: Arc<Machine>,
    pub(crate) life: Incarnation,
    /// The driver name.
    pub(crate) driver: &'static str,
}

impl Rig {
    pub(super) fn is_gone(&self) -> bool {
        self.fleet.nodes.is_gone(self.life)
    }

    /// Between 0.2 ms and `most` ms of the machine's time.
    fn takes(&self, most: u64) -> Duration {
        Duration::from_micros(self.machine.state().random.within(200, most * 1000))
    }

    pub(super) fn breach(&self, check: &'static str, message: String) {
        // Nothing that an agent does after its crash point is observable.
        if !self.is_gone() {
            let name = &self.machine.name;
            self.fleet.eyes.breach(check, format!("{name}: {message}"));
        }
    }

    fn stored(&self, id: &str) -> Option<InstanceSpec> {
        let state = self.machine.state();
        let spec = state.spec.as_ref()?;
        spec.instances.iter().find(|instance| instance.id == id).cloned()
    }

    pub(super) fn check_start(&self, start: &Start) {
        let id = &start.spec.id;
        // `ENG-3`
        let main = self.stored(palisade_node_config::instance::instance_of(id));
        let is_paused = main.is_some_and(|main| {
            main.labels.contains_key(palisade_node_config::disks::PAUSED_LABEL)
        });
        let mut stored = self.stored(id);
        if let Some(spec) = stored.as_mut().filter(|_| is_paused) {
            spec.set_wanted(Wanted::Up);
        }
        if stored.as_ref() != Some(&start.spec) {
            self.breach("I4", format!("{id} was started from a spec that is not on disk"));
        }
        relations::check_start(&self.fleet.eyes, start, &lock(&self.fleet.book).issued);
        for (name, secret) in &start.spec.secret_env {
            if relations::is_credential(&secret.name) {
                continue;
            }
            let is_variable = secret.name.starts_with(palisade_contract::secrets::APP_VALUE_PREFIX);
            let content = if is_variable { APP_PASSWORD } else { secret.name.as_str() };
            let own = format!("{}/{content}", variable(&start.spec, TENANT));
            let has_it =
                start.secrets.get(name).is_some_and(|value| value.reveal() == own.as_bytes());
            self.fleet
                .eyes
                .verify("SAFE-7", has_it, || format!("{id} was started without secret {own}"));
        }
        let procs = self.machine.state().procs.clone();
        if let Some(proc) = procs.get(id).filter(|proc| proc.runs()) {
            let (run, other) = (proc.run, start.run);
            self.breach(
                "A1",
                format!("run {other} of {id} was started while run {run} is still running"),
            );
        }
        for (other, proc) in procs.iter().filter(|(_, proc)| proc.runs() && !proc.is_leaving) {
            let is_old = now() >= proc.since + SETTLED;
            if is_old && self.stored(other).is_none() {
                let message =
                    format!("{id} was started before {other}, which is no longer in the spec");
                self.breach("A1", format!("{message}, is stopped"));
            }
        }
        for other in self.fleet.machines().filter(|other| other.number != self.machine.number) {
            // A restored cluster may place an instance that had no node yet in its backup.
            let state = other.state();
            let is_known = |proc: &Proc| proc.epoch == self.fleet.epoch();
            if state.procs.get(id).is_some_and(|proc| proc.runs() && is_known(proc)) {
                let name = &other.name;
                self.breach("A1", format!("{id} is started while it runs on {name}"));
            }
        }
    }

    /// Checks that the spec on disk justifies stopping the instance.
    fn check_stop(&self, id: &str) {
        let Some(proc) = self.machine.state().procs.get(id).cloned().filter(Proc::runs) else {
            return;
        };
        let is_wanted = self.stored(id).is_some_and(|spec| {
            spec.wanted() != Wanted::Offline
                && spec.spec_version == proc.spec_version
                && Fence::of(spec.fence.as_ref()) == proc.fence
        });
        // A lease can end whatever the spec says. `HA-5` checks those stops.
        let may_stop = self.machine.is_cut_off(id) || self.fleet.is_paired(&proc.spec);
        if is_wanted && proc.stop_asked.is_none() && !may_stop {
            self.breach(
                "A2",
                format!("{id} was stopped although the node's spec still includes it unchanged"),
            );
        }
        if self.machine.state().spec.is_none() {
            self.breach("A2", format!("{id} was stopped by an agent that has received no spec"));
        }
        self.fleet.check_steady(&self.machine, id, &proc);
        self.fleet.check_interruption(&proc);
        if let Some(proc) = self.machine.state().procs.get_mut(id) {
            proc.is_leaving = true;
        }
    }

    async fn starts(self, start: Start) -> Result<(), Problem> {
        let (id, run) = (start.spec.id.clone(), start.run);
        world_sleep(self.takes(20)).await;
        self.machine.wait_out(FaultKind::Engine).await;
        self.machine.await_unpaused(&start.spec).await;
        if self.is_gone() {
            return std::future::pending().await;
        }
        // Unless this run was started before.
        if self.machine.state().procs.get(&id).is_some_and(|proc| proc.run >= run && proc.runs()) {
            return Ok(());
        }
        if let Some(container) = &start.spec.container
            && lock(&self.fleet.missing_image).as_ref() == Some(&container.image)
        {
            return Err(Problem::new("IMAGE_PULL_FAILED", "the registry has no such image"));
        }
        self.open_volumes(&start.spec)?;
        self.machine.prepare(&id, Proc::new(&start.spec, run, start.restarts));
        world_sleep(self.takes(30)).await;
        if self.is_gone() {
            return std::future::pending().await;
        }
        self.machine.begin(&id, run);
        let is_runner = runner::is_runner(&start.spec);
        if is_runner {
            let tasks = runner::run(self.fleet.clone(), self.machine.clone(), id.clone(), run);
            self.fleet.nodes.spawn(0, tasks.boxed());
        } else if let Some((after, signal)) = own_end(&start.spec, &self.machine.name) {
            let (fleet, machine, id) = (self.fleet.clone(), self.machine.clone(), id.clone());
            let credentials = relations::secrets_of(&start);
            let ends = async move {
                world_sleep(after).await;
                if signal == 0 {
                    lock(&fleet.book).issued.extend(credentials);
                    fleet.record_success(&machine, &id, run);
                }
                machine.end(&id, run, signal);
            };
            self.fleet.nodes.spawn(0, ends.boxed());
        }
        let name = &self.machine.name;
        self.fleet.nodes.tell(|| {
            let (tenant, instance) = (variable(&start.spec, TENANT), &start.spec.name);
            format!("{name}: run {run} of {id} begins ({tenant}/{instance})")
        });
        self.fleet.nodes.note(&[10, self.machine.number, u64::from(run)]);
        if !is_runner {
            self.fleet.check_begun(&self.machine, &id);
        }
        Ok(())
    }

    async fn stops(self, id: String, grace: Duration, by_force: bool) -> Result<(), Problem> {
        self.machine.wait_out(FaultKind::Engine).await;
        world_sleep(self.takes(10)).await;
        if self.is_gone() {
            return std::future::pending().await;
        }
        let (run, takes) = {
            let mut state = self.machine.state();
            let late = state.random.below(8) == 0;
            let takes = state.random.within(1, 700);
            let Some(proc) = state.procs.get_mut(&id).filter(|proc| proc.runs()) else {
                return Ok(());
            };
            if !by_force {
                proc.stop_asked.get_or_insert(StopAsked { grace });
            }
            // One process in eight ignores the stop signal.
            let takes = if by_force { Some(1) } else { (!late).then_some(takes) };
            (proc.run, takes)
        };
        let name = &self.machine.name;
        let how = if by_force { "killed" } else { "asked to stop" };
        self.fleet.nodes.tell(|| format!("{name}: run {run} of {id} is {how}"));
        self.fleet.nodes.note(&[11, self.machine.number, u64::from(run)]);
        if let Some(millis) = takes {
            let machine = self.machine.clone();
            let ends = async move {
                world_sleep(Duration::from_millis(millis)).await;
                machine.end(&id, run, if by_force { 9 } else { 15 });
            };
            self.fleet.nodes.spawn(0, ends.boxed());
        }
        Ok(())
    }

    /// Sends a signal that is not a stop request. If it kills the process, the process is
    /// restarted.
    async fn signals(self, id: String, signal: SignalName) -> Result<bool, Problem> {
        world_sleep(self.takes(20)).await;
        if self.is_gone() {
            return std::future::pending().await;
        }
        let name = told(signal);
        let run = {
            let mut state = self.machine.state();
            let Some(run) = state.procs.get(&id).filter(|proc| proc.runs()).map(|proc| proc.run)
            else {
                return Ok(false);
            };
            *state.signals.entry((id.clone(), name.to_owned())).or_default() += 1;
            run
        };
        let machine = &self.machine.name;
        self.fleet.nodes.tell(|| format!("{machine}: {name} comes to run {run} of {id}"));
        self.fleet.nodes.note(&[16, self.machine.number, u64::from(run)]);
        if signal == SignalName::Kill {
            self.machine.end(&id, run, 9);
        }
        Ok(true)
    }

    async fn removes(self, id: String) -> Result<(), Problem> {
        world_sleep(self.takes(10)).await;
        if self.is_gone() {
            return std::future::pending().await;
        }
        let mut state = self.machine.state();
        if state.procs.get(&id).is_some_and(Proc::runs) {
            return Err(Problem::new("RUNNING", "it runs"));
        }
        state.procs.remove(&id);
        Ok(())
    }
}

/// The name of a signal that users send.
fn told(signal: SignalName) -> &'static str {
    match signal {
        SignalName::Kill => "KILL",
        SignalName::Hup => "HUP",
        _ => "another",
    }
}

impl Driver for Rig {
    fn name(&self) -> &'static str {
        self.driver
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<(), Problem>> {
        if !super::hooks::ran_in_order(&start) {
            self.breach("agent", format!("the start hooks of {} ran out of order", start.spec.id));
        }
        self.clone().starts(start).boxed()
    }

    fn stop(
        &self,
        id: &str,
        _: SignalName,
        grace: Duration,
    ) -> BoxFuture<'static, Result<(), Problem>> {
        self.check_stop(id);
        self.clone().stops(id.to_owned(), grace, false).boxed()
    }

    fn signal(&self, id: &str, signal: SignalName) -> BoxFuture<'static, Result<bool, Problem>> {
        self.clone().signals(id.to_owned(), signal).boxed()
    }

    fn kill(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        self.check_stop(id);
        self.clone().stops(id.to_owned(), Duration::ZERO, true).boxed()
    }

    fn inspect(&self, id: &str) -> BoxFuture<'static, Result<Option<Instance>, Problem>> {
        let seen = self.machine.seen(id);
        async move { Ok(seen) }.boxed()
    }

    fn list(&self) -> BoxFuture<'static, Result<Vec<Instance>, Problem>> {
        let seen = self.machine.all_seen(self.driver);
        async move { Ok(seen) }.boxed()
    }

    fn ended(&self, id: &str) -> BoxFuture<'static, ()> {
        let (machine, id) = (self.machine.clone(), id.to_owned());
        async move { machine.ended(&id).await }.boxed()
    }

    fn details(&self, id: &str) -> BoxFuture<'static, Result<Details, Problem>> {
        std::future::ready(Ok(self.machine.details(id))).boxed()
    }

    fn details_changed(&self, id: &str, known: &Details) -> BoxFuture<'static, ()> {
        let (machine, id, known) = (self.machine.clone(), id.to_owned(), known.tasks.ends.len());
        async move { machine.more_ends(&id, known).await }.boxed()
    }

    fn usage(&self, _: &str) -> BoxFuture<'static, Option<Usage>> {
        std::future::ready(None).boxed()
    }

    fn logs(&self, _: &str, _: u32) -> Result<log::Reader, Problem> {
        Err(Problem::new("NO_LOG", "a simulated machine keeps no logs"))
    }

    fn remove(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        self.clone().removes(id.to_owned()).boxed()
    }

    fn exec(&self, id: &str, _: Vec<String>) -> BoxFuture<'static, Result<i32, Problem>> {
        let runs = self.machine.state().procs.get(id).is_some_and(Proc::runs);
        let takes = self.takes(40);
        async move {
            world_sleep(takes).await;
            Ok(i32::from(!runs))
        }
        .boxed()
    }

    fn kill_target(&self, spec: &InstanceSpec) -> Option<Target> {
        Some(Target::Process(PathBuf::from(&spec.id)))
    }

    fn joins_network(&self) -> bool {
        self.driver == "docker"
    }

    fn takes_content(&self) -> bool {
        true
    }

    fn takes_secrets(&self) -> bool {
        true
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }
}

impl SpecStore for Rig {
    fn load(&self) -> BoxFuture<'static, Result<Option<NodeSpec>, SpecError>> {
        let spec = self.machine.state().spec.clone();
        async move { Ok(spec) }.boxed()
    }

    fn save(&self, spec: &NodeSpec) -> BoxFuture<'static, Result<(), SpecError>> {
        self.check_rebuilt(spec);
        let (rig, spec) = (self.clone(), spec.clone());
        async move {
            world_sleep(rig.takes(8)).await;
            if rig.is_gone() {
                return std::future::pending().await;
            }
            if rig.machine.state().is_full {
                let source = io::Error::from(io::ErrorKind::StorageFull);
                return Err(SpecError::Io { path: PathBuf::from("spec"), source });
            }
            rig.machine.wait_out(FaultKind::DiskHangs).await;
            if rig.machine.has(FaultKind::DiskFails) {
                let source = io::Error::from(io::ErrorKind::ReadOnlyFilesystem);
                return Err(SpecError::Io { path: PathBuf::from("spec"), source });
            }
            rig.machine.label_volumes(&spec);
            rig.keep(spec);
            world_sleep(rig.takes(4)).await;
            Ok(())
        }
        .boxed()
    }
}

impl JournalStore for Rig {
    fn load(&self) -> BoxFuture<'static, Result<Journal, JournalError>> {
        let journal = self.machine.state().journal.clone();
        async move { Ok(journal) }.boxed()
    }

    fn save(&self, journal: &Journal) -> BoxFuture<'static, Result<(), JournalError>> {
        let (rig, journal) = (self.clone(), journal.clone());
        async move {
            world_sleep(rig.takes(8)).await;
            if rig.is_gone() {
                return std::future::pending().await;
            }
            if rig.machine.state().is_full {
                let source = io::Error::from(io::ErrorKind::StorageFull);
                return Err(JournalError { path: PathBuf::from("commands"), source });
            }
            rig.machine.state().journal = journal;
            Ok(())
        }
        .boxed()
    }
}

impl Rig {
    /// I4: fences and generations on a node's disk never decrease.
    fn keep(&self, spec: NodeSpec) {
        let rank = |spec: &NodeSpec| (Fence::of(spec.fence.as_ref()), spec.generation);
        let held = self.machine.state().spec.as_ref().map(rank);
        let new = rank(&spec);
        if let Some(held) = held
            && new < held
        {
            let message = format!(
                "generation {} under fence {} was accepted after {} under {}",
                new.1, new.0, held.1, held.0
            );
            self.breach("I4", message);
        }
        let (name, count) = (&self.machine.name, spec.instances.len());
        self.fleet.nodes.tell(|| {
            format!("{name}: generation {} under {}, {count} instances", spec.generation, new.0)
        });
        self.fleet.nodes.note(&[12, self.machine.number, spec.generation]);
        self.machine.state().spec = Some(spec);
    }
}

/// The identity on the machine's disk. Certificates are valid for longer than any run: none is renewed.
impl IdentityStore for Rig {
    fn save(&self, identity: &Identity) -> Result<(), IdentityError> {
        self.machine.state().identity = Some(identity.clone());
        Ok(())
    }

    fn renewal_key(&self, _: &str) -> Result<KeyPair, IdentityError> {
        Err(IdentityError::Answer("a simulated machine renews nothing".to_owned()))
    }

    fn renewed(&self) {}
}
