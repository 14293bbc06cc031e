//! What a site knows about the workflows that its section lists. It is kept in memory only: after a restart,
//! installers report again.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use bytes::Bytes;
use palisade_site::{BOOTS_MAX, Machine};

use crate::{Site, cache::Cached, installer::Report};

/// By workflow ID.
#[derive(Default)]
pub(crate) struct Workflows(pub BTreeMap<String, Workflow>);

pub(crate) struct Workflow {
    pub machine: Machine,
    /// The secret in the URL at which its installer reports.
    pub key: String,
    /// How often its machine has asked for the installer.
    pub boots: u32,
    /// Its machine has been told to reboot into the installed system.
    pub finished: bool,
    /// The installer's last report, and when it arrived.
    pub report: Option<(Report, Instant)>,
    /// What the installer should do.
    pub step: Option<Step>,
}

/// One instruction to one run of the installer.
pub(crate) struct Step {
    /// Random. It is also the secret in the URL of the content.
    pub id: String,
    pub boot_id: String,
    pub instruction: String,
    pub content: Content,
}

/// What the installer downloads for a step.
#[derive(Clone)]
pub(crate) enum Content {
    Image(Arc<Cached>),
    Archive(Bytes),
    Nothing,
}

impl Workflow {
    pub(crate) fn is_looping(&self) -> bool {
        self.boots > BOOTS_MAX
    }
}

impl Workflows {
    pub fn follow(&mut self, site: &Site, machines: &[Machine]) {
        let mut before = std::mem::take(&mut self.0);
        for machine in machines {
            let mut workflow = before.remove(&machine.workflow).unwrap_or_else(|| Workflow {
                machine: Machine::default(),
                key: hex::encode(site.secret("installer", &machine.workflow)),
                boots: 0,
                finished: false,
                report: None,
                step: None,
            });
            workflow.machine.clone_from(machine);
            self.0.insert(machine.workflow.clone(), workflow);
        }
    }

    /// Counts a boot, and returns the installer's key if the machine should run it (`SITE-2`).
    pub fn boot(&mut self, uuid: &str, mac: &str) -> Option<String> {
        let mut running = self.0.values_mut().filter(|workflow| !workflow.finished);
        let workflow = running.find(|workflow| workflow.machine.matches(uuid, mac))?;
        workflow.boots = workflow.boots.saturating_add(1);
        (!workflow.is_looping()).then(|| workflow.key.clone())
    }

    /// Records an installer's report, and returns its instruction.
    pub fn report(&mut self, key: &str, report: Report) -> String {
        let mut running = self.0.values_mut().filter(|workflow| !workflow.finished);
        let Some(workflow) = running.find(|workflow| {
            same_secret(&workflow.key, key)
                && palisade_site::same_uuid(&workflow.machine.uuid, &report.uuid)
        }) else {
            return "reboot".to_owned();
        };
        // `SITE-3`.
        let step = workflow.step.as_ref().filter(|step| step.boot_id == report.boot_id);
        let instruction = step.map_or("wait", |step| &step.instruction).to_owned();
        workflow.report = Some((report, Instant::now()));
        instruction
    }

    pub fn content(&self, step_id: &str) -> Option<Content> {
        let mut steps = self.0.values().filter_map(|workflow| workflow.step.as_ref());
        steps.find(|step| same_secret(&step.id, step_id)).map(|step| step.content.clone())
    }
}

/// Compares in a time that does not depend on where the two differ.
fn same_secret(left: &str, right: &str) -> bool {
    let difference = left.bytes().zip(right.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
    left.len() == right.len() && difference == 0
}
