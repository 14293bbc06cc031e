//! The engine: one task that observes, plans, acts and reports, with or without a control plane.
//!
//! Decisions are in [`crate::converge`], [`crate::spec`] and [`crate::health`]; this task feeds
//! them and performs what they say through the [`Driver`](crate::driver::Driver) trait.
//!
//! A turn of the loop handles only the instances that changed or whose deadline has come, so its
//! cost does not depend on how many there are.
//!
//! # Invariants
//! - `I4` A spec is durable before the first action under its fence.
//! - `ENG-1` One instance has at most one action under way.
//! - `ENG-2` No session activity, or lack of it, keeps the engine from converging.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::{Either, select};
use palisade_proto::agent::{
    Condition, InstanceSpec, NodeSpec, Secret, SecretUse, SpecRefused, Status, Up, up,
};
use palisade_state::planted::{self, Defect};
use tokio::sync::{mpsc, oneshot};

pub use crate::driver::Drivers;
use crate::{
    converge::{Action, Observed, is_forgotten, plan_one},
    driver::{Problem, Process, SecretValue, SharedDriver, settings::driver_name},
    fence::Fence,
    health::{self, Health, Monitor, Probe, Prober},
    mask::Mask,
    port::{Rt, timeout},
    spec::{self, SpecError, SpecStore, Verdict},
};

mod act;
mod agenda;
mod contact;
mod devices;
mod feature;
mod grace;
mod group;
mod hooks;
mod leases;
mod meters;
mod observe;
mod pace;
mod paused;
mod queries;
mod report;
mod resize;
mod secrets;
mod suspend;
mod tasks;
mod volumes;

pub(crate) use act::{PENDING_PAUSE, VOLUME_PAUSE};
use agenda::Agenda;
use contact::Contact;
pub(crate) use feature::Leaving;
pub use feature::{Assignment, Connection, Feature, Hook, Launch, Serving};
pub(crate) use meters::{Extra, Reading, Run};
use pace::Pace;
pub(crate) use queries::Listed;
pub(crate) use report::DISK_FAILED;
use report::Reporter;
use secrets::Secrets;

const INPUTS_MAX: usize = 1024;
/// Inputs taken in one turn, so that a stream of them does not hold back actions and reports.
const INPUTS_PER_TURN: usize = 64;
const SLEEP_MAX: Duration = Duration::from_secs(5);
const STORE_AGAIN: Duration = Duration::from_secs(5);

/// The engine's dependencies.
pub struct Parts {
    /// Time and tasks.
    pub rt: Rt,
    /// The drivers that run instances.
    pub drivers: Drivers,
    /// Where the spec is kept.
    pub store: Arc<dyn SpecStore>,
    /// Runs health probes.
    pub prober: Arc<dyn Prober>,
    /// The node's name, for the instances' environment.
    pub node: String,
}

enum Input {
    Spec(NodeSpec),
    Suspend,
    Contact(Duration, Duration),
    Lease(leases::Notice),
    ClosePairs,
    ConditionsChanged,
    Attach(mpsc::Sender<Up>),
    Secret(Secret),
    SecretValue(SecretUse, oneshot::Sender<Result<SecretValue, String>>),
    Snapshot(oneshot::Sender<Snapshot>),
    List(oneshot::Sender<Vec<Listed>>),
    Condition(&'static str, Option<String>),
    Grace(String, Duration, oneshot::Sender<()>),
    Done(String, Option<Problem>),
    Resized(String, Option<Problem>),
    Changed(String, u32),
    Probed(String, u32, Result<(), String>),
}

impl Input {
    /// Whether it may be handled before a spec that arrived earlier is saved and applied.
    fn may_precede_spec(&self) -> bool {
        matches!(
            self,
            Self::Spec(_)
                | Self::Done(..)
                | Self::Resized(..)
                | Self::Changed(..)
                | Self::Probed(..)
        )
    }
}

/// The state that a session reports in its first message.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The generation of the current spec.
    pub generation: u64,
    /// The hash of the current spec.
    pub hash: Vec<u8>,
    /// The highest fence on disk.
    pub fence: Fence,
    /// All instances.
    pub status: Status,
}

/// A handle for sending inputs to the engine.
#[derive(Clone)]
pub struct Handle {
    inputs: mpsc::Sender<Input>,
    incarnation: Arc<str>,
    sections: crate::sections::Feed,
    session_stats: Arc<std::sync::Mutex<queries::SessionStats>>,
    /// The secret values that must not leave the node.
    pub(crate) mask: Mask,
    /// Reads what the running tasks use.
    pub(crate) meters: Arc<meters::Meters>,
}

impl Handle {
    /// The sections of the accepted spec. They start as those of the stored spec.
    #[must_use]
    pub fn sections(&self) -> crate::sections::Feed {
        self.sections.clone()
    }

    /// Offers a spec. A rejection is reported on the attached session.
    pub async fn offer(&self, spec: NodeSpec) {
        let _ = self.inputs.send(Input::Spec(spec)).await;
    }

    /// Sends reports to `up` until it is closed or another session is attached.
    pub async fn attach(&self, up: mpsc::Sender<Up>) {
        let _ = self.inputs.send(Input::Attach(up)).await;
    }

    /// Delivers a secret's value, or the reason why it is unavailable.
    pub async fn secret(&self, secret: Secret) {
        let _ = self.inputs.send(Input::Secret(secret)).await;
    }

    /// Returns the current state, or an empty one if the engine has stopped.
    pub async fn snapshot(&self) -> Snapshot {
        let (answer, wait) = oneshot::channel();
        let _ = self.inputs.send(Input::Snapshot(answer)).await;
        wait.await.unwrap_or_default()
    }
}

/// See the module documentation.
pub struct Engine {
    pub(crate) parts: Parts,
    inputs: mpsc::Receiver<Input>,
    pub(crate) handle: Handle,
    spec: Option<NodeSpec>,
    /// The position of each instance in `spec`.
    positions: BTreeMap<String, usize>,
    /// An accepted spec that is not saved yet, and when to save it. A later one replaces it, so specs that arrive
    /// while the disk is busy share one write.
    unstored: Option<(NodeSpec, Duration)>,
    /// The stored spec, while `spec` is an empty one in its place.
    suspended: Option<NodeSpec>,
    paused: paused::Paused,
    graces: grace::Graces,
    observed: Observed,
    driver_of: BTreeMap<String, String>,
    /// The workload of each instance that is in the spec, or was and is still on the node.
    workload_of: BTreeMap<String, String>,
    /// The same for the units of counted resources that its latest run has.
    units_of: BTreeMap<String, Vec<String>>,
    monitors: BTreeMap<String, Monitor>,
    /// The runs whose exit is being watched.
    watched: BTreeMap<String, u32>,
    conditions: BTreeMap<String, Condition>,
    reporter: Reporter,
    secrets: Secrets,
    sizes: resize::Sizes,
    contact: Contact,
    leases: leases::Leases,
    volume_check: volumes::VolumeCheck,
    features: feature::Features,
    /// Instances whose start waits for a secret.
    awaiting_secrets: BTreeSet<String>,
    /// When to plan, probe and report each instance.
    agenda: Agenda,
    /// When to inspect an instance again after a failure.
    uncertain: Agenda,
    /// When to list the drivers again after a failure.
    adopt_at: Option<Duration>,
}

impl Engine {
    /// Loads the stored spec and adopts the running instances.
    ///
    /// # Errors
    /// The stored spec is corrupt. The agent must not act in that case.
    pub async fn open(parts: Parts) -> Result<(Self, Handle), SpecError> {
        let spec = parts.store.load().await?;
        let (to_self, inputs) = mpsc::channel(INPUTS_MAX);
        let handle = Handle {
            inputs: to_self,
            incarnation: format!("{:016x}", parts.rt.random()).into(),
            sections: Default::default(),
            session_stats: Default::default(),
            mask: Mask::default(),
            meters: Arc::default(),
        };
        let mut engine = Self {
            contact: Contact::new(parts.rt.now()),
            volume_check: volumes::VolumeCheck::new(parts.rt.now()),
            parts,
            inputs,
            handle: handle.clone(),
            spec,
            positions: BTreeMap::new(),
            unstored: None,
            suspended: None,
            paused: paused::Paused::default(),
            graces: grace::Graces::default(),
            leases: leases::Leases::default(),
            observed: Observed::new(),
            driver_of: BTreeMap::new(),
            workload_of: BTreeMap::new(),
            units_of: BTreeMap::new(),
            monitors: BTreeMap::new(),
            watched: BTreeMap::new(),
            conditions: BTreeMap::new(),
            reporter: Reporter::new(Pace::default()),
            secrets: Secrets::default(),
            sizes: resize::Sizes::default(),
            features: BTreeMap::new(),
            awaiting_secrets: BTreeSet::new(),
            agenda: Agenda::default(),
            uncertain: Agenda::default(),
            adopt_at: None,
        };
        engine.follow_spec();
        engine.load_values().await;
        if planted::is(Defect::NoAdoption) {
            engine.adopt_at = Some(engine.parts.rt.now() + observe::INSPECT_AGAIN);
        } else {
            engine.adopt().await;
        }
        Ok((engine, handle))
    }

    /// Runs for ever.
    pub async fn run(mut self) {
        loop {
            self.store_due().await;
            self.store_values().await;
            let now = self.parts.rt.now();
            self.resume_if_alone(now);
            self.ask_for_secrets(now);
            self.attend(now);
            self.report(now);
            let wake = self.wake(now);
            self.wait(wake).await;
            self.inspect_again().await;
        }
    }

    async fn wait(&mut self, wake: Duration) {
        let first = {
            let input = std::pin::pin!(self.inputs.recv());
            match select(input, self.parts.rt.sleep(wake)).await {
                Either::Left((input, _)) => input,
                Either::Right(_) => None,
            }
        };
        let Some(first) = first else { return };
        self.take(first).await;
        for _ in 1..INPUTS_PER_TURN {
            let Ok(input) = self.inputs.try_recv() else { return };
            self.take(input).await;
        }
    }

    async fn take(&mut self, input: Input) {
        if !input.may_precede_spec() {
            self.store_due().await;
        }
        let now = self.parts.rt.now();
        if matches!(input, Input::Spec(_) | Input::Suspend | Input::Attach(_)) {
            self.end_resumption();
        }
        match input {
            Input::Spec(spec) => self.resume_with(spec).await,
            Input::ConditionsChanged => self.reporter.changed(),
            Input::Suspend => self.suspend(),
            Input::Contact(sent, age) => self.in_contact(sent, age),
            Input::ClosePairs => self.close_pairs(),
            Input::Lease(notice) => self.take_notice(notice),
            Input::Attach(up) => {
                self.reporter.attach(up);
                self.volume_check.connected(now);
                self.secrets.ask_again();
            }
            Input::Secret(secret) => {
                self.take_secret(secret);
                for id in std::mem::take(&mut self.awaiting_secrets) {
                    self.agenda.now(&id);
                }
            }
            Input::SecretValue(of, answer) => _ = answer.send(self.secrets.value_or_reason(&of)),
            Input::Snapshot(answer) => {
                let _ = answer.send(self.snapshot(now));
            }
            Input::List(answer) => _ = answer.send(self.list(now)),
            Input::Condition(code, message) => self.set_condition(code, message),
            Input::Grace(id, period, done) => {
                self.set_grace(&id, period, now);
                let _ = done.send(());
            }
            Input::Done(id, problem) => self.done(&id, problem, now).await,
            Input::Resized(id, problem) => self.resized(&id, problem, now).await,
            Input::Changed(id, run) => self.changed(&id, run).await,
            Input::Probed(id, run, result) => {
                let has_driver = self.driver(&id).is_some_and(|driver| driver.is_available());
                let result = result.map_err(|output| self.summarise(&id, &output));
                let since_pause = self.since_pause(&id);
                if let Some(monitor) = self.monitors.get_mut(&id)
                    && monitor.run() == run
                {
                    let is_excused = result.is_err() && monitor.excuse_failure(since_pause, now);
                    if !is_excused && (has_driver || !monitor.skip_without_driver(now)) {
                        monitor.finish(result, now);
                    }
                    self.agenda.now(&id);
                }
            }
        }
    }

    fn judge(&mut self, new: NodeSpec) {
        let held = self.unstored.as_ref().map(|(spec, _)| spec).or(self.spec.as_ref());
        match spec::judge(held, &new) {
            Ok(Verdict::Same) => self.reporter.changed(),
            Ok(Verdict::New) => self.unstored = Some((new, self.parts.rt.now())),
            Err(problem) => {
                let held = held.cloned().unwrap_or_default();
                tracing::warn!(
                    generation = new.generation,
                    code = %problem.code,
                    reason = %problem.message,
                    "spec rejected"
                );
                self.reporter.send(up::Msg::SpecRefused(SpecRefused {
                    generation: new.generation,
                    fence: new.fence,
                    code: problem.code,
                    message: problem.message,
                    highest_fence: held.fence,
                    highest_generation: held.generation,
                }));
            }
        }
    }

    /// Saves the spec, and applies it only once it is durable.
    async fn accept(&mut self, new: NodeSpec) {
        let now = self.parts.rt.now();
        let stored: Result<(), SpecError> = match planted::is(Defect::SpecNotStored) {
            true => Ok(()),
            false => self.parts.store.save(&new).await,
        };
        let no_space = stored.as_ref().err().and_then(SpecError::lack_of_space);
        self.set_condition("DISK_FULL", no_space);
        match stored {
            Ok(()) => {
                self.parts.rt.crash_point("agent_spec_stored").await;
                tracing::debug!(
                    generation = new.generation,
                    fence = %Fence::of(new.fence.as_ref()),
                    instances = new.instances.len(),
                    "spec accepted"
                );
                self.spec = Some(new);
                self.unstored = None;
                self.conditions.remove("SPEC_NOT_STORED");
                self.follow_spec();
                self.reporter.new_spec();
            }
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::error!(error = %error, cause, "cannot save the spec, so it is not applied");
                let message = format!("{error}: {}", cause.unwrap_or_default());
                self.conditions.insert(
                    "SPEC_NOT_STORED".to_owned(),
                    Condition {
                        code: "SPEC_NOT_STORED".to_owned(),
                        message,
                        next_try_in_ms: u64::try_from(STORE_AGAIN.as_millis()).unwrap_or(0),
                    },
                );
                self.unstored = Some((new, now + STORE_AGAIN));
            }
        }
        self.reporter.changed();
    }

    async fn store_due(&mut self) {
        let now = self.parts.rt.now();
        if self.unstored.as_ref().is_some_and(|(_, at)| *at <= now)
            && let Some((spec, _)) = self.unstored.take()
        {
            self.accept(spec).await;
        }
    }

    /// Applies the current spec. An instance's restart history is reset when its version changes.
    fn follow_spec(&mut self) {
        let Some(spec) = &self.spec else { return };
        // The empty spec of a suspension says nothing about them.
        if self.suspended.is_none() {
            self.handle.sections.set(&spec.sections);
            self.parts.drivers.values().for_each(|driver| driver.follow(&spec.instances));
        }
        let sections = self.handle.sections.current();
        self.secrets.own = self.features.values().filter_map(|one| one.secret(&sections)).collect();
        self.secrets.follow(spec);
        self.paused.follow(spec);
        self.awaiting_secrets.clear();
        self.positions.clear();
        for (position, instance) in spec.instances.iter().enumerate() {
            self.positions.insert(instance.id.clone(), position);
            let seen = self.observed.entry(instance.id.clone()).or_default();
            seen.track.follow(instance.spec_version);
            if instance.wanted() == palisade_proto::agent::Wanted::Offline {
                seen.track.forget_failures();
            }
            if seen.track.problem.is_some() {
                // An inspection clears a refusal that the new spec has resolved.
                self.uncertain.now(&instance.id);
            }
            self.driver_of.entry(instance.id.clone()).or_insert_with(|| driver_name(instance));
            self.workload_of
                .entry(instance.id.clone())
                .or_insert_with(|| instance.workload.clone());
            self.units_of.entry(instance.id.clone()).or_insert_with(|| devices::units(instance));
        }
        self.observed.retain(|id, seen| {
            self.agenda.now(id);
            if self.positions.contains_key(id) {
                return true;
            }
            seen.track.leave();
            // Without a trace on the node there is nothing to stop or remove.
            seen.instance.is_some() || seen.may_run()
        });
        self.driver_of.retain(|id, _| self.observed.contains_key(id));
        self.workload_of.retain(|id, _| self.observed.contains_key(id));
        self.units_of.retain(|id, _| self.observed.contains_key(id));
        self.forget_unused_sizes();
        self.follow_pairs();
        self.assignment().inspect(|node| self.features.values().for_each(|one| one.follow(node)));
    }

    fn instance_spec(&self, id: &str) -> Option<&InstanceSpec> {
        self.spec.as_ref()?.instances.get(*self.positions.get(id)?)
    }

    fn driver(&self, id: &str) -> Option<SharedDriver> {
        self.parts.drivers.get(self.driver_of.get(id)?).cloned()
    }

    /// Plans, probes and reports the instances that are due.
    fn attend(&mut self, now: Duration) {
        let is_lost = planted::is(Defect::AloneStops) && self.reporter.due().is_none();
        if is_lost {
            self.observed.keys().for_each(|id| self.agenda.now(id));
        }
        let due = self.agenda.take_due(now);
        let due = self.with_companions(due);
        due.iter().for_each(|id| self.check_restart_after(id, now));
        let plan = |id: &String| {
            // `CONV-2`
            let node = self.spec.as_ref()?;
            if let Some((spec, seen)) = self.instance_spec(id).zip(self.observed.get(id))
                && is_forgotten(node, spec, seen)
            {
                return plan_one(id, None, seen, now);
            }
            if let Some(group) = self.group(id, now) {
                return group.plan(id, now);
            }
            let cut_off = self.cut_off(id, now);
            let spec = cut_off.as_ref().or(self.instance_spec(id)).filter(|_| !is_lost);
            plan_one(id, spec, self.observed.get(id)?, now)
        };
        let mut actions: Vec<Action> = due.iter().filter_map(plan).collect();
        actions.sort_by_key(Action::rank);
        for action in actions {
            match self.waits_for_secrets(&action, now) {
                Ok(()) => self.perform(action, now),
                Err(problem) => self.await_secrets(action.id(), problem.as_ref(), now),
            }
        }
        for id in due {
            self.probe(&id, now);
            self.resize(&id, now);
            self.note_status(&id, now);
            let probe = self.monitors.get(&id).and_then(Monitor::next_at);
            let settles = self.observed.get(&id).and_then(|seen| seen.track.settles_at());
            let restart = self.monitors.get(&id).and_then(Monitor::restart_at);
            let cut_off = self.instance_spec(&id).and_then(|spec| self.contact.ends_at(spec));
            let unknown = self.observed.get(&id).and_then(|seen| seen.track.unknown.as_ref());
            let healthy_until = unknown.map(|(_, until)| *until);
            let later = [settles, restart, cut_off, self.leases.ends_at(&id), healthy_until]
                .into_iter()
                .flatten()
                .filter(|at| *at > now);
            for at in probe.into_iter().chain(later) {
                self.agenda.at(&id, at);
            }
        }
    }

    /// `SEC-13`
    fn waits_for_secrets(&self, action: &Action, now: Duration) -> Result<(), Option<Problem>> {
        match (action, self.instance_spec(action.id())) {
            (Action::Start { .. }, Some(spec)) => self.secrets.ready(spec, now),
            _ => Ok(()),
        }
    }

    fn await_secrets(&mut self, id: &str, problem: Option<&Problem>, now: Duration) {
        self.awaiting_secrets.insert(id.to_owned());
        if let Some(problem) = problem {
            self.refuse(id, problem);
        }
        if let Some(at) = self.secrets.late_at().filter(|at| *at > now) {
            self.agenda.at(id, at);
        }
    }

    /// Marks a run for a restart once it has been unhealthy for `restartAfter`.
    fn check_restart_after(&mut self, id: &str, now: Duration) {
        if let Some((monitor, seen)) = self.monitors.get(id).zip(self.observed.get_mut(id))
            && seen.track.unknown.is_none()
            && monitor.restart_at().is_some_and(|at| at <= now)
            && let Health::Unhealthy { last_error } = monitor.health()
        {
            seen.track.unhealthy = Some((monitor.run(), last_error.clone()));
        }
    }

    fn since_pause(&self, id: &str) -> Option<Duration> {
        self.features.values().filter_map(|feature| feature.since_pause(id)).min()
    }

    /// Begins the instance's probe if one is due. Only a run that is to continue is probed.
    fn probe(&mut self, id: &str, now: Duration) {
        let spec = self.positions.get(id).and_then(|at| self.spec.as_ref()?.instances.get(*at));
        let seen = self.observed.get(id).and_then(|seen| seen.instance.as_ref());
        let Some((spec, seen)) = spec.zip(seen).filter(|(spec, seen)| {
            matches!(seen.process, Process::Running { .. })
                && seen.stop_asked.is_none()
                && seen.spec_version == spec.spec_version
        }) else {
            self.monitors.remove(id);
            return;
        };
        if self.monitors.get(id).is_none_or(|monitor| monitor.run() != seen.run) {
            let details = self.observed.get(id).map(|seen| &seen.track.details);
            let checked =
                health::with_image_check(spec, details.and_then(|all| all.image_check.as_ref()));
            match Monitor::new(&checked, seen.run, now) {
                Some(new) => self.monitors.insert(id.to_owned(), new.with_age(seen.ran_for)),
                None => self.monitors.remove(id),
            };
        }
        let is_paused = self.since_pause(id) == Some(Duration::ZERO);
        let Some(monitor) = self.monitors.get_mut(id) else { return };
        if is_paused {
            return monitor.postpone(now);
        }
        let Some(kind) = monitor.begin(now) else { return };
        let probe = Probe { id: id.to_owned(), driver: driver_name(spec), kind };
        let (run, limit) = (monitor.run(), monitor.timeout());
        let (rt, inputs) = (self.parts.rt.clone(), self.handle.inputs.clone());
        let work = self.parts.prober.probe(probe.clone());
        let task = async move {
            let result = timeout(rt.as_ref(), limit, work)
                .await
                .unwrap_or_else(|| Err(format!("no response within {} ms", limit.as_millis())));
            let _ = inputs.send(Input::Probed(probe.id, run, result)).await;
        };
        self.parts.rt.spawn("probe an instance", Box::pin(task));
    }

    /// How long the engine can sleep before something is due.
    fn wake(&self, now: Duration) -> Duration {
        let deadlines = [
            self.agenda.next(),
            self.uncertain.next(),
            self.adopt_at,
            self.unstored.as_ref().map(|(_, at)| *at),
            self.reporter.due(),
            self.secrets.due(now),
        ];
        let waits = deadlines.into_iter().flatten().map(|at| at.saturating_sub(now));
        waits.fold(SLEEP_MAX, Duration::min)
    }
}
