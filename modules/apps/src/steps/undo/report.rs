//! Says which version each service runs after a deploy that has not succeeded, and how to go back.

use std::collections::BTreeMap;

use palisade_contract::Result;
use palisade_jobs::Step;
use palisade_state::Tx;
use serde_json::{Map, json};

use super::Undo;
use crate::{
    admit::own_workload,
    journal::Fate,
    records::{Kind, Member},
    snapshots::{Snapshot, chooser::taken_on_leaving},
};

const SUMMARY_CHARS_MAX: usize = 600;

/// What became of one service.
#[derive(Default)]
struct Service {
    text: String,
    /// It is not as the last successful deploy left it.
    differs: bool,
    would_downgrade: bool,
}

impl Undo {
    /// Sets the step's message and outputs. `unhealthy` has, by full name, why a workload has not recovered.
    pub(super) fn report(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        unhealthy: &BTreeMap<String, String>,
    ) -> Result<()> {
        let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut differs = false;
        let mut downgraded = Vec::new();
        let mut culprits = Map::new();
        for member in self.running.app.members.iter().filter(|member| member.kind == Kind::Workload)
        {
            let mut service = self.describe(tx, member)?;
            if let Some(why) = unhealthy.get(&member.name) {
                service.text = format!("{}, but not healthy ({why})", service.text);
            }
            differs |= service.differs;
            if service.would_downgrade {
                downgraded.push(member.service.as_str());
            }
            if let Some(entry) = self.journal.entry(&member.name)
                && let Some(instance) = &entry.culprit
            {
                let culprit = json!({ "workload": member.name, "instance": instance });
                culprits.insert(member.service.clone(), culprit);
            }
            groups.entry(service.text).or_default().push(member.service.as_str());
        }

        let mut lines = Vec::new();
        for (text, services) in groups {
            lines.push(format!("{}: {text}", services.join(", ")));
        }
        if !self.journal.schedules_problem.is_empty() {
            let why = &self.journal.schedules_problem;
            lines.push(format!("the schedules are not taken back, because {why}"));
        }
        lines.extend(self.data_advice(step, tx)?);
        step.output("services", lines.clone());
        step.output("culprits", culprits);
        if differs && let Some(advice) = self.advice(&downgraded) {
            step.output("advice", advice.as_str());
            lines.push(advice);
        }

        if !self.journal.workloads.is_empty() || !self.journal.schedules_problem.is_empty() {
            let summary = lines.join("; ");
            step.say(&summary);
            self.journal.summary = summary.chars().take(SUMMARY_CHARS_MAX).collect();
        }
        Ok(())
    }

    /// How to get the data back, if a step has run or a service was updated.
    fn data_advice(&self, step: &Step<'_>, tx: &mut Tx) -> Result<Option<String>> {
        let (app, deploy) = (&self.running.app, &self.running.deploy);
        let Some(good) = self.history.good.as_ref().filter(|_| !self.is_superseded()) else {
            return Ok(None);
        };
        if deploy.steps.is_empty() && self.journal.workloads.is_empty() {
            return Ok(None);
        }

        let own = Snapshot::usable(tx.view(), app)?
            .into_iter()
            .find(|taken| taken.before == Some(deploy.version));
        // Its own has what an earlier attempt may have damaged.
        let snapshot = taken_on_leaving(step.cx, tx.view(), app, good.version)?.or(own);
        Ok(snapshot.map(|snapshot| {
            format!(
                "if the deploy has damaged any data, `{}` returns the app and its data to {}",
                snapshot.restore_command(app),
                snapshot.time()
            )
        }))
    }

    fn describe(&self, tx: &mut Tx, member: &Member) -> Result<Service> {
        let (app, own) = (&self.running.app, self.journal.entry(&member.name));
        let mut changes = self.history.leftovers(&member.name);
        if let Some(entry) = own.filter(|entry| entry.fate != Fate::Undone) {
            changes.insert(0, (self.running.deploy.version, entry));
        }
        let earlier = match &self.history.good {
            Some(good) if changes.len() <= 1 => format!("deploy {}", good.version),
            _ => "an earlier deploy".to_owned(),
        };
        let workload = own_workload(tx, &app.tenant, &app.name, &member.name)?;

        let mut service = Service { differs: !changes.is_empty(), ..Service::default() };
        let state = if workload.is_none_or(|workload| workload.is_removing) {
            "not deployed".to_owned()
        } else if let Some((version, entry)) = changes.first()
            && let Some(applied) = entry.applied()
        {
            let standing = applied.versions.standing(tx)?;
            service.would_downgrade = standing.would_downgrade;
            match (standing.runs_new, standing.runs_old) {
                (true, true) => format!("on deploy {version} and {earlier}"),
                (true, false) => format!("on deploy {version}"),
                (false, true) => format!("on {earlier}"),
                (false, false) => format!("on deploy {version}, with no healthy instance"),
            }
        } else {
            format!("on {earlier}")
        };

        service.text = match own.map(|entry| &entry.fate) {
            Some(Fate::Undone) => format!("taken back, {state}"),
            Some(Fate::Kept(why)) => format!("{state}, not taken back because {why}"),
            _ => state,
        };
        Ok(service)
    }

    fn advice(&self, downgraded: &[&str]) -> Option<String> {
        if self.is_superseded() {
            return None;
        }
        let good = self.history.good.as_ref()?.version;

        let command = format!("palisade app rollback {}", self.running.app.argument());
        let advice = format!("`{command}` returns the whole app to deploy {good}");
        if downgraded.is_empty() {
            return Some(advice);
        }
        let services = downgraded.join(", ");
        Some(format!("if the older version of {services} can read the newer data, {advice}"))
    }
}
