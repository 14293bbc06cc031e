//! The volume directories of a simulated machine, and its agent's reports of them.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures::{
    FutureExt,
    future::{Either, select},
};
use palisade_agent::driver::Problem;
use palisade_contract::{NodeId, SessionId, volumes::VolumeReports};
use palisade_node_config::disks::{CHANGED, Disk, LABELS_KEY, Label, Removal, Report};
use palisade_proto::agent::{InstanceSpec, NodeSpec, Welcome};
use palisade_state::Tx;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{
    super::{
        net::Link,
        nodes::{lock, now},
        runtime::world_sleep,
    },
    checks::{RELEASE, ledger},
    driver::Rig,
    machine::Machine,
    programs::variable,
};

const POLL: Duration = Duration::from_millis(40);
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// How long the trash keeps a copy.
const KEEP_MS: u64 = 5000;

/// A volume's directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    pub(crate) disk: Disk,
    /// Its branch in the ledger, and the number of the last start whose writes it has. The product never sees this.
    pub(crate) data: (String, u64),
    pub(crate) contents: super::failover::Contents,
    pub(crate) files: super::captures::Files,
}

fn now_ms() -> u64 {
    u64::try_from(now().as_millis()).unwrap_or(u64::MAX)
}

impl Machine {
    /// Writes the labels of a spec that the agent has stored.
    pub(super) fn label_volumes(&self, spec: &NodeSpec) {
        let mut sections: Value = serde_json::from_slice(&spec.sections).unwrap_or_default();
        let labels = sections["hostConfig"][LABELS_KEY].take();
        for (id, label) in
            serde_json::from_value::<BTreeMap<String, Label>>(labels).unwrap_or_default()
        {
            self.state().volumes.entry(id).and_modify(|one| one.disk.label = label);
        }
    }
}

impl Rig {
    /// Creates the volumes of an instance that starts, and gives each a new generation.
    pub(super) fn open_volumes(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        for mount in spec.mounts.iter().filter(|mount| mount.volume.starts_with("vol_")) {
            let found = self.machine.state().volumes.get(&mount.volume).cloned();
            // A cluster that has lost records relies on the agent's refusals. Elsewhere, they could hide a fault.
            let is_guarded = ledger::is_database(spec) || self.fleet.is_paired(spec);
            let may_be_missing = is_guarded
                || self.fleet.epoch() > 0
                || self.machine.state().removed.contains(&mount.volume);
            let is_gone = mount.must_exist && may_be_missing;
            if is_guarded && self.machine.user_of(&mount.volume).is_some() {
                return Err(Problem::new("VOLUME_IN_USE", "another instance runs with it"));
            } else if found.as_ref().map_or(is_gone, |one| one.disk.trash_ms.is_some()) {
                return Err(Problem::new("VOLUME_MISSING", "it is missing or in the trash"));
            }
            let mut one = found.unwrap_or_default();
            if self.fleet.is_paired(spec) {
                if mount.must_exist && one.contents.live.is_none() {
                    return Err(Problem::new("VOLUME_MISSING", "it is a standby"));
                }
                one.contents.live.get_or_insert(0);
                one.disk.is_pool = true;
            }
            let label = &mut one.disk.label;
            label.name.clone_from(&mount.volume_name);
            label.tenant.get_or_insert_with(|| {
                spec.labels.get("palisade.tenant").cloned().unwrap_or_default()
            });
            variable(spec, RELEASE).clone_into(&mut one.files.release);
            one.data = self.fleet.ledger.write(self, spec, mount, &one);
            let mut state = self.machine.state();
            one.disk.add_generation(state.random.next());
            state.volumes.insert(mount.volume.clone(), one);
        }
        Ok(())
    }

    /// One pass of a move.
    pub(super) fn copy_volume(
        &self,
        (id, source): (&str, &str),
        is_last: bool,
    ) -> Result<bool, Problem> {
        let Some(home) = self.fleet.machines().find(|one| one.state().volumes.contains_key(source))
        else {
            return Ok(false);
        };
        let is_database = home.state().volumes.get(source).is_some_and(ledger::holds_database);
        let is_guarded = |user: String| is_database || self.fleet.may_have_forgotten(home, &user);
        let is_in_use = is_last && home.user_of(source).is_some_and(is_guarded);
        if home.state().life == 0 || is_in_use {
            return Err(Problem::new("UNAVAILABLE", "the source is away or in use"));
        }
        let mut copy = self.machine.state().volumes.get(id).cloned().unwrap_or_default();
        if copy.disk.is_current() || copy.disk.is_replaced() {
            return Err(Problem::new("INVALID_STATE", "the volume has been used"));
        }
        (copy.disk.generations, copy.data) = Default::default();
        if is_last && let Some(original) = home.state().volumes.get_mut(source) {
            (copy.disk.generations, copy.data) = (original.disk.hand_over(), original.data.clone());
            copy.files.release.clone_from(&original.files.release);
            copy.contents.live = original.contents.live;
        }
        self.machine.state().volumes.insert(id.to_owned(), copy);
        Ok(true)
    }

    pub(super) fn remove_volume(&self, request: &Removal) -> Result<(), Problem> {
        let Some(mut one) = self.machine.state().volumes.get(&request.volume).cloned() else {
            return Ok(());
        };
        if request.is_stale(&one.disk) {
            return Err(Problem::new(CHANGED, "it was written after the last report"));
        }
        self.machine.state().volumes.remove(&request.volume);
        self.machine.state().removed.push(request.volume.clone());
        self.fleet.ledger.removed(self, &request.volume, &one);
        if !request.purge && !one.disk.generations.is_empty() {
            let is_awaited = self.fleet.ledger.is_named(&request.volume);
            one.disk
                .trash_ms
                .get_or_insert((now_ms(), now_ms() + if is_awaited { 3_600_000 } else { KEEP_MS }));
            self.machine.state().volumes.insert(request.volume.clone(), one);
        }
        Ok(())
    }

    /// Reports all volumes, and then those that change. It never returns.
    pub(super) async fn report_volumes(&self, link: &Link, welcome: &Welcome) {
        let mut sent: Option<BTreeMap<String, Disk>> = None;
        loop {
            let is_kept =
                |one: &Directory| one.disk.trash_ms.is_none_or(|(_, until_ms)| now_ms() < until_ms);
            self.machine.state().volumes.retain(|_, one| is_kept(one));
            let all: BTreeMap<String, Disk> = self
                .machine
                .state()
                .volumes
                .iter()
                .map(|(id, one)| (id.clone(), one.disk.clone()))
                .collect();
            let reports = match &sent {
                None => Report::pages(all.clone()),
                Some(sent) if *sent == all => Vec::new(),
                Some(sent) => {
                    let report = Report {
                        disks: all
                            .clone()
                            .into_iter()
                            .filter(|(id, one)| sent.get(id) != Some(one))
                            .collect(),
                        gone: sent
                            .keys()
                            .filter(|id| !all.contains_key(*id))
                            .map(|id| (id.clone(), String::new()))
                            .collect(),
                        ..Default::default()
                    };
                    vec![report]
                }
            };
            sent = Some(all);
            for mut report in reports {
                report.incarnation.clone_from(&self.machine.state().incarnation);
                let call = pin!(self.send_report(link, welcome, json!(report).to_string()));
                if !matches!(
                    select(call, world_sleep(CALL_LIMIT)).await,
                    Either::Left((Some(()), _))
                ) {
                    sent = None;
                    break;
                }
            }
            world_sleep(POLL).await;
        }
    }

    async fn send_report(&self, link: &Link, welcome: &Welcome, json: String) -> Option<()> {
        let (node, session) =
            NodeId::parse(&welcome.node_id).zip(SessionId::parse(&welcome.session_id))?;
        link.cross().await.then_some(())?;
        self.fleet.nodes.tell(|| format!("{}: reports {json}", self.machine.name));
        let (there, _) = self.fleet.door(link.to)?;
        let cx = lock(&self.fleet.doors).get(&link.to)?.context.clone();
        let store = async move {
            let reports = cx.service::<dyn VolumeReports>().ok()?;
            let build = |tx: &mut Tx| reports.report(&cx, tx, (&node, &session), json.as_bytes());
            let mut trial = Tx::new(cx.store.linearizable().await.ok()?);
            build(&mut trial).ok()?;
            (trial.is_empty() || cx.commit(build).await.is_ok()).then_some(())
        };
        let (mut sender, response) = oneshot::channel();
        let serve = async move {
            let stored = match select(pin!(sender.closed()), pin!(store)).await {
                Either::Left(_) => None,
                Either::Right((stored, _)) => stored,
            };
            let _ = sender.send(stored);
        };
        self.fleet.nodes.spawn(there, serve.boxed());
        response.await.ok()??;
        link.back().cross().await.then_some(())
    }
}
