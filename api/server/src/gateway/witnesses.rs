//! Tells a dead machine from a silent agent, by the reports of the nodes that probe it: its witnesses.
//!
//! Witnesses report to every replica, and only when a machine falls silent. Their reports stay in memory.
//!
//! # Invariants
//! - `GATE-12` A node is lost before its grace period only if its machine fell silent to its witnesses while its agent
//!   was connected, its heartbeats have stopped too, and every other suspected node of its pool is lost already. The
//!   replica that held its session must not be running behind a firewall, which explains both kinds of silence.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use palisade_contract::{
    NodeId, Result, SessionId,
    node::{Node, NodePhase},
};
use palisade_proto::agent::{
    WatchedMachine, WitnessOrders, WitnessReport, witnesses_server::Witnesses,
};
use palisade_state::{ReplicaId, Tx, View, planted};
use tonic::{Request, Response, Status};

use super::{Core, Service, node_peer, refused, sessions::lock};

/// How often an agent asks which machines to watch.
const ASK_MS_MIN: u64 = 5000;
/// With many sessions, the interval is this much for each, so that a replica gets at most 50 requests a second.
const ASK_MS_EACH: u64 = 20;
/// A witness watches only a few machines.
const REPORTED_MAX: usize = 16;
/// How long a report of silence counts. Witnesses do not report at the same moment.
const REPORT_VALID: Duration = Duration::from_secs(4);
/// How long before a report of silence the early warning must have arrived. Reports that come together were held up by an
/// outage, and the node's heartbeats may be right behind them.
const WARNING_LEAD: Duration = Duration::from_millis(1500);
/// How long a node stays suspected after the last report about it.
const SUSPECT_KEPT: Duration = Duration::from_secs(8);
/// How late a heartbeat must be to count as missed.
const HEARTBEAT_LATE: Duration = Duration::from_secs(1);
/// A replica that died with a machine has been silent for at least this long when the witnesses agree, even to a leader
/// that had to be elected first.
const REPLICA_SILENT_MS: u64 = 4000;

/// A node whose machine has stopped answering a witness.
pub(super) struct Suspect {
    pool: String,
    /// The session that it had then.
    session: SessionId,
    /// The replica that held that session.
    replica: ReplicaId,
    witnesses_needed: usize,
    /// When the first early warning arrived.
    warned_at: Option<Duration>,
    reported_at: Duration,
    /// When each witness last reported it as silent.
    silent_to: BTreeMap<NodeId, Duration>,
}

impl Suspect {
    fn is_confirmed(&self, now: Duration) -> bool {
        let recent = self.silent_to.values().filter(|at| now <= **at + REPORT_VALID);
        recent.count() >= self.witnesses_needed
            && self.warned_at.is_some_and(|at| now >= at + WARNING_LEAD)
    }
}

#[tonic::async_trait]
impl Witnesses for Service {
    async fn report(
        &self,
        request: Request<WitnessReport>,
    ) -> Result<Response<WitnessOrders>, Status> {
        let (node, leaf) = node_peer(&request)?;
        self.0.hear_witness(&node, &leaf.key, request.get_ref()).await.map(Response::new)
    }
}

impl Core {
    /// Acts on the report of a node that has proven to hold `key`, and tells it which machines to watch.
    pub(crate) async fn hear_witness(
        &self,
        id: &NodeId,
        key: &str,
        report: &WitnessReport,
    ) -> Result<WitnessOrders, Status> {
        self.check_open()?;
        if report.suspected.len() + report.silent.len() > REPORTED_MAX {
            return Err(Status::invalid_argument("the report names too many nodes"));
        }
        self.take_testimony(id, key, report).await.map_err(|error| refused(&error))
    }

    async fn take_testimony(
        &self,
        id: &NodeId,
        key: &str,
        report: &WitnessReport,
    ) -> Result<WitnessOrders> {
        let view = self.context.store.view();
        let witness = self.context.ports.nodes.get()?.authenticate(&view, id, key)?;
        self.check_key(&view, key)?;

        for (node, session) in self.note_suspects(&view, &witness, report)? {
            self.judge(&node, &session).await?;
        }
        self.orders_for(&view, &witness)
    }

    fn orders_for(&self, view: &View, witness: &Node) -> Result<WitnessOrders> {
        let mut orders = WitnessOrders {
            servers: self.sessions.servers(self.options.heartbeat, || self.servers()),
            ask_again_ms: (self.sessions.count() as u64 * ASK_MS_EACH).max(ASK_MS_MIN),
            ..Default::default()
        };

        // Of all ports, a firewall most likely lets the API's pass between machines. Nothing has to listen on it.
        let port_of = |server: &String| server.rsplit_once(':')?.1.parse::<u16>().ok();
        let Some(port) = orders.servers.iter().filter_map(port_of).min() else { return Ok(orders) };
        for node in self.context.ports.nodes.get()?.watched_by(view, witness)? {
            let host = &node.facts.address;
            let machine = WatchedMachine {
                node_id: node.id.to_string(),
                address: if host.contains(':') {
                    format!("[{host}]:{port}")
                } else {
                    format!("{host}:{port}")
                },
            };
            orders.machines.push(machine);
        }
        Ok(orders)
    }

    /// Records a report. Returns the nodes on whose silence the witnesses now agree, with the sessions that they had.
    fn note_suspects(
        &self,
        view: &View,
        witness: &Node,
        report: &WitnessReport,
    ) -> Result<Vec<(NodeId, SessionId)>> {
        let (nodes, now) = (self.context.ports.nodes.get()?, self.context.rt.now());
        let mut suspects = lock(&self.sessions.suspects);
        suspects.retain(|_, suspect| now <= suspect.reported_at + SUSPECT_KEPT);

        let mut confirmed = Vec::new();
        for id in report.suspected.iter().chain(&report.silent) {
            let Some(node) = nodes.find(view, id)? else { continue };
            if node.id == witness.id || node.pool != witness.pool || node.tenant != witness.tenant {
                continue;
            }
            if let (Some(suspect), Some(session)) = (suspects.get(&node.id), &node.session)
                && suspect.session != session.id
            {
                suspects.remove(&node.id);
            }

            let suspect = match suspects.entry(node.id.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(vacant) => match self.new_suspect(view, &node)? {
                    Some(suspect) => vacant.insert(suspect),
                    None => continue,
                },
            };
            suspect.reported_at = now;
            if report.suspected.contains(id) {
                suspect.warned_at = suspect.warned_at.or(Some(now));
            } else if !planted::named("witnesses-ignored") {
                suspect.silent_to.insert(witness.id.clone(), now);
                if suspect.is_confirmed(now) && !self.is_behind_firewall(suspect) {
                    confirmed.push((node.id, suspect.session.clone()));
                }
            }
        }
        Ok(confirmed)
    }

    /// A firewall on a replica's machine drops the witnesses' probes, and keeps the leader from seeing that replica. An
    /// agent on that machine still reaches it, and moves to another replica only a few seconds later.
    fn is_behind_firewall(&self, suspect: &Suspect) -> bool {
        self.context.store.is_firewalled(suspect.replica)
            && !planted::named("firewall-taken-for-death")
    }

    /// Nothing if the agent or its replica stopped before the machine did, as in a reboot.
    fn new_suspect(&self, view: &View, node: &Node) -> Result<Option<Suspect>> {
        let Some(session) = &node.session else { return Ok(None) };
        if !view.worker_lives(&session.replica.to_string()) {
            return Ok(None);
        }

        // In a ring, a node has as many witnesses as it watches machines.
        let witnesses = self.context.ports.nodes.get()?.watched_by(view, node)?.len();
        Ok(Some(Suspect {
            pool: node.pool.clone(),
            session: session.id.clone(),
            replica: ReplicaId(session.replica),
            witnesses_needed: witnesses.max(1),
            warned_at: None,
            reported_at: self.context.rt.now(),
            silent_to: BTreeMap::new(),
        }))
    }

    /// Declares a node dead whose witnesses agree, if the rest of `GATE-12` holds as far as this replica knows.
    async fn judge(&self, id: &NodeId, session: &SessionId) -> Result<()> {
        let nodes = self.context.ports.nodes.get()?;
        let view = self.context.store.linearizable().await?;
        let Some(node) = nodes.find(&view, id.as_str())? else { return Ok(()) };
        if !self.misses_heartbeats(&node) || self.suspects_others(&view, &node)? {
            return Ok(());
        }

        let mut trial = Tx::new(view);
        nodes.machine_died(&mut trial, id, session)?;
        if !trial.is_empty() {
            tracing::warn!(node = %id, "a node's machine answers neither its replica nor other nodes");
            self.context.commit(|tx| nodes.machine_died(tx, id, session)).await?;
        }
        Ok(())
    }

    /// Only the replica that holds a session knows of its heartbeats. If that one is silent too, the leader decides.
    fn misses_heartbeats(&self, node: &Node) -> bool {
        let Some(session) = &node.session else { return true };
        if session.replica != self.context.store.replica().0 {
            return self.silent_replicas().contains(&session.replica);
        }

        let Some(handle) = self.sessions.get(&node.id) else { return false };
        let heard = *lock(&handle.heard);
        let limit = self.options.heartbeat + HEARTBEAT_LATE;
        heard.is_some_and(|heard| self.context.rt.now() >= heard + limit)
            || planted::named("heartbeats-ignored")
    }

    /// Several silent machines may be the visible edge of a network fault. The guard against a mass loss counts only
    /// disconnected nodes, so it needs the ordinary timers to see the whole fault. A suspect still counts once its
    /// session has timed out, because witnesses repeat their reports for longer than that takes.
    fn suspects_others(&self, view: &View, node: &Node) -> Result<bool> {
        let nodes = self.context.ports.nodes.get()?;
        for (id, suspect) in lock(&self.sessions.suspects).iter() {
            if *id == node.id || suspect.pool != node.pool {
                continue;
            }
            let Some(other) = nodes.find(view, id.as_str())? else { continue };
            if other.session.is_none() && planted::named("disconnected-suspect-ignored") {
                continue;
            }
            if other.phase != NodePhase::Lost {
                return Ok(!planted::named("mass-silence-trusted"));
            }
        }
        Ok(false)
    }

    /// Empty unless this replica leads.
    fn silent_replicas(&self) -> Vec<u64> {
        let members = self.context.store.status().members.into_iter();
        let silent = members.filter(|member| member.last_ack_ms >= Some(REPLICA_SILENT_MS));
        silent.map(|member| member.id.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_needs_an_early_warning_and_recent_reports_of_all_witnesses() {
        let seconds = Duration::from_secs;
        let node = |number: u8| NodeId::parse(&format!("nd_{number:026}")).unwrap();
        let mut suspect = Suspect {
            pool: String::new(),
            session: SessionId::parse(&format!("ss_{:026}", 1)).unwrap(),
            replica: ReplicaId(1),
            witnesses_needed: 2,
            warned_at: Some(seconds(3)),
            reported_at: seconds(6),
            silent_to: BTreeMap::from([(node(1), seconds(6))]),
        };
        assert!(!suspect.is_confirmed(seconds(6)));

        suspect.silent_to.insert(node(2), seconds(7));
        assert!(suspect.is_confirmed(seconds(7)));
        assert!(!suspect.is_confirmed(seconds(11)));

        for warned_at in [None, Some(seconds(6))] {
            suspect.warned_at = warned_at;
            assert!(!suspect.is_confirmed(seconds(7)), "GATE-12");
        }
    }
}
