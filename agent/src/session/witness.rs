//! Watches the machines of a few other nodes, and that of the session's replica, for a loss of power or of their link.
//!
//! A probe is a TCP connection. The other machine's kernel accepts or resets it, however busy the machine is and whatever
//! has happened to its processes.
//!
//! # Invariants
//! - `SESS-4` A machine is reported only for a silence that directly follows an answer to the same probe. So a firewall
//!   that drops probes cannot make an agent's restart look like a death.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::{join, join_all, join3};
use palisade_proto::agent::{WatchedMachine, WitnessReport};
use palisade_state::planted;
use tokio::sync::oneshot;

use super::Transport;
use crate::{
    identity::Identity,
    port::{Rt, timeout},
    system::lock,
};

/// The interval between probes, and the time limit of each.
const ROUND: Duration = Duration::from_secs(1);
/// After so many unanswered probes in a row, the replicas get an early warning.
const SUSPECTED_AFTER: u32 = 3;
const SILENT_AFTER: u32 = 6;
/// A silence that lasts longer may be a new firewall rule, so the machine must answer again before it counts.
const FORGOTTEN_AFTER: u32 = 12;
/// A report needs a connection to every replica, so it is repeated only twice.
const REPORTED_AFTER: [u32; 4] = [SUSPECTED_AFTER, SILENT_AFTER, SILENT_AFTER + 2, FORGOTTEN_AFTER];
/// A machine that does not answer is probed only once in so many rounds, because firewalls log what they drop.
const RETRY_ROUNDS: u32 = 10;
/// How late the response to a heartbeat may be before the replica's machine is probed.
const RESPONSE_LIMIT: Duration = Duration::from_millis(500);
const CALL_LIMIT: Duration = Duration::from_secs(3);
/// The interval between requests for orders until one succeeds.
const ASK_AGAIN: Duration = Duration::from_secs(30);

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The connection was accepted or refused, so the machine runs.
    Answered,
    /// Nothing came from the machine.
    Unanswered,
    /// The probe failed on this machine, and says nothing about the other.
    Unknown,
}

/// The machine of another node.
struct Target {
    machine: WatchedMachine,
    /// The probes since its last answer. `None` if it has not answered lately (`SESS-4`).
    misses: Option<u32>,
    rounds: u32,
}

impl Target {
    fn new(machine: WatchedMachine) -> Self {
        Self { machine, misses: planted::named("unanswered-port-trusted").then_some(0), rounds: 0 }
    }

    fn has_missed(&self, probes: u32) -> bool {
        self.misses.is_some_and(|misses| misses >= probes)
    }

    /// Returns whether it is probed in this round.
    fn begin_round(&mut self) -> bool {
        if self.has_missed(FORGOTTEN_AFTER) {
            self.misses = None;
        }
        let is_due = self.misses.is_some() || self.rounds == 0;
        self.rounds = (self.rounds + 1) % RETRY_ROUNDS;
        is_due
    }

    /// Returns whether a report is due.
    fn record(&mut self, probe: Probe) -> bool {
        self.misses = match probe {
            Probe::Answered => Some(0),
            Probe::Unanswered => self.misses.map(|misses| misses + 1),
            Probe::Unknown => return false,
        };
        self.misses.is_some_and(|misses| REPORTED_AFTER.contains(&misses))
    }
}

/// The replica of the open session.
struct Replica {
    server: String,
    heartbeat: Duration,
    heard: Duration,
    /// The unanswered probes since its last message. `None` once it has answered one, so that the agents of a slow
    /// replica do not fill its queue of connections.
    misses: Option<u32>,
    /// Dropped to end the session.
    _alive: oneshot::Sender<()>,
}

#[derive(Default)]
struct State {
    identity: Option<Identity>,
    replica: Option<Replica>,
    servers: Vec<String>,
    targets: Vec<Target>,
}

impl State {
    /// Keeps a machine that is falling silent, even if it is no longer named.
    fn watch(&mut self, machines: Vec<WatchedMachine>) {
        self.targets.retain(|target| target.has_missed(1) || machines.contains(&target.machine));
        for machine in machines {
            if !self.targets.iter().any(|target| target.machine == machine) {
                self.targets.push(Target::new(machine));
            }
        }
    }

    fn report(&self) -> WitnessReport {
        let mut report = WitnessReport::default();
        for target in &self.targets {
            if target.has_missed(SILENT_AFTER) {
                report.silent.push(target.machine.node_id.clone());
            } else if target.has_missed(SUSPECTED_AFTER) {
                report.suspected.push(target.machine.node_id.clone());
            }
        }
        report
    }

    /// The session's server, if there is another to move to and this one may have died: its response is late, or it may
    /// run on a machine that is falling silent.
    fn doubted_server(&self, now: Duration) -> Option<String> {
        let replica = self.replica.as_ref().filter(|replica| replica.misses.is_some())?;
        let is_late = now > replica.heard + replica.heartbeat + RESPONSE_LIMIT;
        let is_doubted = is_late || self.targets.iter().any(|target| target.has_missed(1));
        (is_doubted && self.servers.len() > 1).then(|| replica.server.clone())
    }
}

/// See the module documentation. It outlives sessions, because the dead machine may hold this agent's session.
pub(super) struct Witness {
    rt: Rt,
    transport: Arc<dyn Transport>,
    state: Mutex<State>,
}

impl Witness {
    pub(super) fn new(rt: Rt, transport: Arc<dyn Transport>) -> Self {
        Self { rt, transport, state: Mutex::default() }
    }

    /// A session has opened. The result completes if the machine of its replica stops answering.
    pub(super) fn connected(
        &self,
        server: &str,
        identity: &Identity,
        heartbeat: Duration,
    ) -> oneshot::Receiver<()> {
        let (alive, died) = oneshot::channel();
        let (server, heard) = (server.to_owned(), self.rt.now());
        let mut state = lock(&self.state);
        state.identity = Some(identity.clone());
        state.replica = Some(Replica { server, heartbeat, heard, misses: Some(0), _alive: alive });
        died
    }

    /// The session's replica has sent a message.
    pub(super) fn heard(&self, now: Duration) {
        if let Some(replica) = &mut lock(&self.state).replica {
            replica.heard = now;
            replica.misses = Some(0);
        }
    }

    pub(super) fn disconnected(&self) {
        lock(&self.state).replica = None;
    }

    /// Runs until it is dropped.
    pub(super) async fn run(&self) {
        join(self.follow_orders(), self.probe_always()).await;
    }

    fn session(&self) -> Option<(String, Identity)> {
        let state = lock(&self.state);
        Some((state.replica.as_ref()?.server.clone(), state.identity.clone()?))
    }

    async fn follow_orders(&self) {
        let mut pause = ASK_AGAIN;
        loop {
            let Some((server, identity)) = self.session() else {
                self.rt.sleep(ROUND).await;
                continue;
            };

            let call = self.transport.witness(server, identity, WitnessReport::default());
            match timeout(self.rt.as_ref(), CALL_LIMIT, call).await {
                Some(Ok(orders)) => {
                    pause = Duration::from_millis(orders.ask_again_ms).max(ROUND);
                    let mut state = lock(&self.state);
                    state.servers = orders.servers;
                    state.watch(orders.machines);
                }
                failed => tracing::debug!(?failed, "cannot ask which machines to watch"),
            }
            self.rt.sleep(pause).await;
        }
    }

    async fn probe_always(&self) {
        loop {
            join3(self.probe_targets(), self.probe_replica(), self.rt.sleep(ROUND)).await;
        }
    }

    async fn probe(&self, address: &str) -> Probe {
        let started = self.rt.now();
        match timeout(self.rt.as_ref(), ROUND, self.transport.probe(address.to_owned())).await {
            Some(probe) => probe,
            // This process was stalled, so it may not have seen the answer.
            None if self.rt.now() > started + ROUND * 2 => Probe::Unknown,
            None => Probe::Unanswered,
        }
    }

    async fn probe_replica(&self) {
        let doubted = lock(&self.state).doubted_server(self.rt.now());
        let Some(server) = doubted else { return };
        let probe = self.probe(&server).await;

        let mut state = lock(&self.state);
        let Some(replica) = state.replica.as_mut().filter(|replica| replica.server == server)
        else {
            return;
        };
        replica.misses = match probe {
            Probe::Answered => None,
            Probe::Unanswered => replica.misses.map(|misses| misses + 1),
            Probe::Unknown => return,
        };
        if replica.misses >= Some(SUSPECTED_AFTER) && !planted::named("dead-replica-keeps-agents") {
            state.replica = None;
        }
    }

    async fn probe_targets(&self) {
        let mut probes = Vec::new();
        for machine in self.due_machines() {
            probes.push(async move {
                let probe = self.probe(&machine.address).await;
                (machine, probe)
            });
        }
        let results = join_all(probes).await;

        let mut state = lock(&self.state);
        let mut is_report_due = false;
        for (machine, probe) in results {
            if let Some(target) = state.targets.iter_mut().find(|target| target.machine == machine)
            {
                is_report_due |= target.record(probe);
            }
        }
        if is_report_due {
            self.send_report(&state);
        }
    }

    fn due_machines(&self) -> Vec<WatchedMachine> {
        let mut due = Vec::new();
        for target in &mut lock(&self.state).targets {
            if target.begin_round() {
                due.push(target.machine.clone());
            }
        }
        due
    }

    /// Reports to every replica, because any of them may hold the silent node's session, and any may be dead.
    fn send_report(&self, state: &State) {
        let Some(identity) = &state.identity else { return };
        let report = state.report();
        tracing::warn!(suspected = ?report.suspected, silent = ?report.silent, "machines do not answer");

        for server in &state.servers {
            let call = self.transport.witness(server.clone(), identity.clone(), report.clone());
            let (rt, server) = (self.rt.clone(), server.clone());
            let send = async move {
                match timeout(rt.as_ref(), CALL_LIMIT, call).await {
                    Some(Ok(_)) => {}
                    failed => tracing::debug!(server, ?failed, "cannot report a silent machine"),
                }
            };
            self.rt.spawn("report a silent machine", Box::pin(send));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rounds, counted from 1, in which a report is due if each probe has this result.
    fn reports(target: &mut Target, probe: Probe, rounds: u32) -> Vec<u32> {
        (1..=rounds).filter(|_| target.begin_round() && target.record(probe)).collect()
    }

    #[test]
    fn only_a_silence_that_directly_follows_an_answer_is_reported() {
        let mut target = Target::new(WatchedMachine::default());
        assert!(reports(&mut target, Probe::Unanswered, 55).is_empty(), "SESS-4");
        assert!(reports(&mut target, Probe::Answered, RETRY_ROUNDS).is_empty());
        assert!(reports(&mut target, Probe::Unknown, 20).is_empty());
        assert_eq!(reports(&mut target, Probe::Unanswered, 100), [3, 6, 8, 12]);
        assert!(!target.has_missed(1), "SESS-4");
    }

    #[test]
    fn new_orders_do_not_drop_a_machine_that_is_falling_silent() {
        let mut state = State::default();
        state.watch(vec![WatchedMachine::default()]);
        reports(&mut state.targets[0], Probe::Answered, 1);
        reports(&mut state.targets[0], Probe::Unanswered, SILENT_AFTER);
        state.watch(Vec::new());
        assert_eq!(state.report().silent.len(), 1);

        reports(&mut state.targets[0], Probe::Answered, 1);
        state.watch(Vec::new());
        assert!(state.targets.is_empty());
    }
}
