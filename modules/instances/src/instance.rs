//! An instance: its state, its place, and what its agent has reported.

use std::{collections::BTreeMap, ops::Deref};

use palisade_contract::{
    InstanceId, NodeId,
    node::{Exit, InstancePhase, InstanceResources, RestartMode},
};
use palisade_node_config::{
    facts::Facts,
    released_text::{Remark, Remarks, Resize},
};
use palisade_state::Fence;
use serde::{Deserialize, Serialize};

use crate::state::{Event, Loss, Next, State, Stop};

/// The last report of an instance's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[serde(default = "Seen::nothing")]
pub struct Seen {
    /// Its phase. `Lost` from the loss of its node until the next report.
    pub phase: InstancePhase,
    /// Its process, or 0.
    pub pid: u32,
    /// Wall-clock milliseconds of the node.
    pub started_at_ms: u64,
    /// How often its process was restarted.
    pub restarts: u32,
    /// How its process last ended.
    pub last_exit: Option<Exit>,
    /// What is wrong, or what it waits for.
    pub message: String,
    /// A code for the message.
    pub code: String,
    /// The generation that its process was started from, or 0 if the agent did not say.
    pub generation: u64,
    /// The image that its container was started from.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image_digest: String,
    /// What its message says, as fields. Absent without a message, and in rows from before 0.6.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) facts: Option<Box<Facts>>,
}

impl Seen {
    fn nothing() -> Self {
        Self {
            phase: InstancePhase::Pending,
            pid: 0,
            started_at_ms: 0,
            restarts: 0,
            last_exit: None,
            message: String::new(),
            code: String::new(),
            generation: 0,
            image_digest: String::new(),
            facts: None,
        }
    }

    /// The facts that its agent has reported.
    #[must_use]
    pub fn remarks(&self) -> Remarks<'_> {
        match &self.facts {
            Some(facts) => Remarks::of(facts, &self.code, &self.message),
            None => Remarks::parse(&self.code, &self.message),
        }
    }

    /// Notes that its agent has yet to apply a new size.
    pub fn await_resize(&mut self) {
        if self.remarks().resize == Some(Resize::Awaited) {
            return;
        }
        if self.message.is_empty() {
            self.facts = Some(Box::default());
        } else {
            self.message.push_str("; ");
        }
        self.message += &Remark::Resize(Resize::Awaited).to_string();
        if let Some(facts) = &mut self.facts {
            facts.resizing = true;
            facts.resize_failed = false;
        }
    }

    /// Whether a process has been started.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.started_at_ms > 0 || self.last_exit.is_some()
    }

    /// Whether its process has exited, and its agent will not start it again under this restart mode.
    #[must_use]
    pub fn has_ended(&self, mode: RestartMode) -> bool {
        match self.phase {
            InstancePhase::Exited => matches!(mode, RestartMode::Never | RestartMode::OnFailure),
            InstancePhase::Failed => self.last_exit.is_some() && mode == RestartMode::Never,
            _ => false,
        }
    }
}

impl Default for Seen {
    fn default() -> Self {
        Self::nothing()
    }
}

/// Where an instance is, and what it has there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Place {
    /// Its node.
    pub node: NodeId,
    /// The node's name when it was placed.
    pub node_name: String,
    /// Its ports by name.
    #[serde(default)]
    pub ports: BTreeMap<String, u16>,
    /// Its requests and limits.
    #[serde(default)]
    pub limits: InstanceResources,
    /// How many units of each counted resource it has.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub counted: BTreeMap<String, u64>,
    /// The placer's fence.
    #[serde(default)]
    pub fence: Fence,
    /// The generation of the node's spec when it was placed.
    #[serde(default)]
    pub spec_generation: u64,
    /// Logical milliseconds since which it is expected to become healthy.
    #[serde(default)]
    pub since_ms: u64,
}

impl Place {
    /// A place without ports or limits.
    #[must_use]
    pub fn on(node: NodeId, node_name: String) -> Self {
        let (ports, limits, fence) = Default::default();
        let counted = BTreeMap::new();
        Self { node, node_name, ports, limits, counted, fence, spec_generation: 0, since_ms: 0 }
    }
}

/// The fields of an [`Instance`].
#[derive(Clone, Debug, PartialEq)]
pub struct InstanceData {
    /// Its id.
    pub id: InstanceId,
    /// Its state.
    pub state: State,
    /// Its place; absent until it has a node.
    pub place: Option<Place>,
    /// Its agent's last report.
    pub seen: Seen,
    /// Rises whenever its agent must replace its process.
    pub generation: u64,
    /// Its node's spec keeps it stopped.
    pub is_off: bool,
    /// Its agent has disconnected, so `seen` may be out of date.
    pub unreachable: bool,
    /// The ids of the volumes that it holds, by their names in the spec.
    pub volumes: BTreeMap<String, String>,
    /// It is exclusive, and has stopped this many milliseconds after its node's disconnection.
    pub stops_within_ms: Option<u64>,
    /// Logical milliseconds at which its node was found gone, if the node has no time of disconnection.
    pub cut_off_at_ms: Option<u64>,
    /// How often it got another automatic port since it last ran.
    pub port_changes: Option<u32>,
}

impl InstanceData {
    /// The fields of a new instance.
    #[must_use]
    pub fn new(id: InstanceId) -> Self {
        Self {
            id,
            state: State::Pending,
            place: None,
            seen: Seen::default(),
            generation: 1,
            is_off: false,
            unreachable: false,
            volumes: BTreeMap::new(),
            stops_within_ms: None,
            cut_off_at_ms: None,
            port_changes: None,
        }
    }

    /// The state of a live instance that follows from its agent's last report.
    #[must_use]
    pub fn observed_state(&self) -> State {
        match self.seen.phase {
            _ if self.place.is_none() => State::Pending,
            InstancePhase::Lost => State::Lost(Loss::Waiting),
            InstancePhase::Stopped if self.is_off => State::Stopped,
            _ if self.is_off => State::Stopping(Stop::SwitchedOff),
            _ if self.seen.pid > 0 => State::Running,
            _ => State::Assigned,
        }
    }
}

/// One process or container on one node. Its fields can be read, and change only through its methods.
#[derive(Clone, Debug, PartialEq)]
pub struct Instance(pub(crate) InstanceData);

impl Deref for Instance {
    type Target = InstanceData;

    fn deref(&self) -> &InstanceData {
        &self.0
    }
}

/// For a new instance, or one that is read from its owner's table.
impl From<InstanceData> for Instance {
    fn from(data: InstanceData) -> Self {
        Self(data)
    }
}

impl From<Instance> for InstanceData {
    fn from(instance: Instance) -> Self {
        instance.0
    }
}

impl Instance {
    /// Applies an event. Returns false, and changes nothing, if the event does not apply to its state.
    pub fn apply(&mut self, event: Event, now_ms: u64) -> bool {
        let data = &mut self.0;
        let Some(next) = data.state.next(event) else { return false };
        let is_delayed = matches!(data.state, State::Stopping(Stop::Restart { .. }));
        let is_new_run = match event {
            Event::Assign if data.place.is_none() => return false,
            // A new generation makes the agent forget earlier failures, and tells its reports apart.
            Event::SwitchOff => !std::mem::replace(&mut data.is_off, true) || is_delayed,
            Event::SwitchOn => std::mem::replace(&mut data.is_off, false),
            Event::Restart(None) => true,
            Event::EndDelay => is_delayed,
            Event::Lose => {
                (data.seen.phase, data.unreachable) = (InstancePhase::Lost, false);
                is_delayed
            }
            Event::Finish => {
                data.unreachable = false;
                false
            }
            _ => false,
        };
        if let Some(place) = data.place.as_mut().filter(|_| is_new_run) {
            data.generation += 1;
            place.since_ms = now_ms;
        }
        data.state = match next {
            Next::To(state) => state,
            Next::Observed => data.observed_state(),
        };
        true
    }

    /// Gives a pending instance its place.
    pub fn assign(&mut self, place: Place) {
        if self.state == State::Pending {
            (self.0.place, self.0.seen) = (Some(place), Seen::default());
            self.apply(Event::Assign, 0);
        }
    }

    /// Records its agent's report, and returns the one before. Returns nothing if reports no longer matter.
    pub fn observe(&mut self, seen: Seen) -> Option<Seen> {
        self.state.next(Event::Report)?;
        self.0.cut_off_at_ms = None;
        self.0.port_changes = self.port_changes.filter(|_| seen.pid == 0);
        let before = std::mem::replace(&mut self.0.seen, seen);
        self.apply(Event::Report, 0);
        Some(before)
    }

    /// Makes it neither ready nor stopped until its agent reports again. The new generation changes its node's spec, so
    /// a report follows.
    pub fn ask_again(&mut self, now_ms: u64) {
        if self.seen.phase == InstancePhase::Stopped {
            self.0.seen.phase = InstancePhase::Stopping;
        }
        self.apply(Event::Restart(None), now_ms);
    }

    /// Says what a pending or lost instance waits for.
    pub fn explain(&mut self, code: &str, message: &str) {
        code.clone_into(&mut self.0.seen.code);
        message.clone_into(&mut self.0.seen.message);
        self.0.seen.facts = None;
    }

    /// See [`Seen::await_resize`].
    pub fn await_resize(&mut self) {
        self.0.seen.await_resize();
    }

    /// Sets whether its agent has disconnected.
    pub fn set_unreachable(&mut self, unreachable: bool) {
        self.0.unreachable = unreachable;
    }

    /// Gives a pending instance its volumes.
    pub fn set_volumes(&mut self, volumes: BTreeMap<String, String>) {
        self.0.volumes = volumes;
    }

    /// Gives it other limits where it is.
    pub fn resize(&mut self, limits: InstanceResources) {
        if let Some(place) = &mut self.0.place {
            place.limits = limits;
        }
    }

    /// Starts the time in which it is expected to become healthy again.
    pub fn expect_health_from(&mut self, now_ms: u64) {
        if let Some(place) = &mut self.0.place {
            place.since_ms = now_ms;
        }
    }

    /// Its node.
    #[must_use]
    pub fn node(&self) -> Option<&NodeId> {
        self.place.as_ref().map(|place| &place.node)
    }

    /// See [`State::is_live`].
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.state.is_live()
    }

    /// Whether its node was lost, and has not reported it since.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.seen.phase == InstancePhase::Lost
    }

    /// Whether the last report is about its current generation. An agent that names no generation is believed for the
    /// first one only.
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.seen.generation == self.generation
            || (self.seen.generation == 0 && self.generation == 1)
    }

    /// Whether it runs what it should and is healthy.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self.state, State::Running | State::Assigned)
            && self.seen.phase == InstancePhase::Healthy
            && self.is_reported()
    }

    /// Whether it is ready and its agent is connected.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.is_ready() && !self.unreachable
    }
}
