//! Runs the steps under load, records what they find, and observes the app for them.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow, bail, ensure};
use palisade_chaos_common::{
    clock::Clock,
    history::{Operation, Outcome},
};

use super::{APP, NODES, laptop::Laptop, site::Site};
use crate::{
    fault::Fault,
    ingress::{
        judge::{Findings, REQUESTS, STEPS},
        scenario::LIMIT,
    },
    inject::Injected,
    rig::Rig,
    schedule::{Planned, Target},
};

/// These steps remove the web service for a time.
const WITHOUT_LOAD: [Fault; 3] = [Fault::FirstUp, Fault::Prune, Fault::Down];

pub(super) struct Scenario<'a> {
    pub rig: &'a Rig,
    pub laptop: &'a Laptop,
    pub site: &'a Site,
    pub node_ports: bool,
    clock: Clock,
    /// The first line of the index page in the code on the laptop.
    pub title: String,
    /// What this step has measured.
    pub note: String,
    pub injected: Vec<Injected>,
    pub findings: Findings,
}

/// What a refused or needless `up` must leave as it is.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Serving {
    /// The id, process and restart count of each instance.
    instances: BTreeSet<String>,
    migration_runs: u64,
}

impl<'a> Scenario<'a> {
    pub fn new(
        rig: &'a Rig,
        laptop: &'a Laptop,
        site: &'a Site,
        clock: Clock,
        node_ports: bool,
    ) -> Self {
        let (title, note, findings) = ("Notes".to_owned(), String::new(), Findings::default());
        Self { rig, laptop, site, node_ports, clock, title, note, injected: vec![], findings }
    }

    /// Returns the clients' requests. Each step builds on the ones before it, so the first failure ends the run.
    pub async fn run(&mut self, steps: &[Fault]) -> Result<Vec<Operation>> {
        let mut all = Vec::new();
        for &step in steps {
            let (name, at_ms) = (step.name(), self.clock.millis());
            eprintln!("{:>5} s  {name}", self.clock.elapsed().as_secs());
            let planned =
                Planned { at_ms, fault: step, target: Target::AllReplicas, lasts_ms: 0, pick: 0 };
            let mut injected = Injected::new(planned, at_ms);
            let load = (!WITHOUT_LOAD.contains(&step)).then(|| self.site.load(self.clock));
            let load = load.transpose()?;
            let result = self.perform(step).await;
            if let Some(load) = load {
                let requests = load.finish().await?;
                self.judge(name, &requests);
                all.extend(requests);
            }
            (injected.ended_ms, injected.note) =
                (self.clock.millis(), std::mem::take(&mut self.note));
            self.rig.start_all()?;
            self.rig.until_ready(LIMIT).await?;
            (injected.hit, injected.ready_ms) = (vec!["the app".into()], Some(self.clock.millis()));
            if !injected.note.is_empty() {
                eprintln!("         {}", injected.note);
            }
            self.injected.push(injected);
            let has_failed =
                result.as_ref().inspect_err(|error| eprintln!("failed: {error:#}")).is_err();
            self.findings.record(STEPS, name, result);
            if has_failed {
                // Record the app's state in the laptop's log.
                self.laptop.run(&["app", "show"]).await?;
                self.laptop.run(&["ps"]).await?;
                self.laptop.run(&["logs", "--tail", "20"]).await?;
                break;
            }
        }
        Ok(all)
    }

    fn judge(&mut self, step: &str, requests: &[Operation]) {
        for request in requests {
            let result = match &request.outcome {
                Outcome::Unknown { reason } => {
                    Err(anyhow!("at {} ms: {reason}", request.invoked / 1000))
                }
                _ => Ok(()),
            };
            self.findings.record(REQUESTS, step, result);
        }
    }

    async fn perform(&mut self, step: Fault) -> Result<()> {
        match step {
            Fault::FirstUp => self.first_up().await,
            Fault::SameUp => self.same_up().await,
            Fault::ChangeCode => self.change_code().await,
            Fault::BadMigration => self.bad_migration().await,
            Fault::KillCli => self.kill_cli().await,
            Fault::KillLeader => self.kill_leader().await,
            Fault::CutUpload => self.cut_upload().await,
            Fault::BadInput => self.bad_input().await,
            Fault::RollBack => self.roll_back().await,
            Fault::Staging => self.staging().await,
            Fault::Prune => self.prune().await,
            Fault::Down => self.down().await,
            other => bail!("{} is not a step of this scenario", other.name()),
        }
    }

    /// Changes the application's code on the laptop.
    pub(crate) fn edit(&mut self, title: &str) -> Result<()> {
        let line = |title: &str| format!("TITLE = \"{title}\"");
        let code = self.laptop.read("app/web.py")?;
        ensure!(code.contains(&line(&self.title)), "web.py has no line {}", line(&self.title));
        self.laptop.write("app/web.py", &code.replace(&line(&self.title), &line(title)))?;
        title.clone_into(&mut self.title);
        Ok(())
    }

    /// Fails unless each node serves this version of the code now. Two requests reach both instances.
    pub(crate) async fn check_title(&self, app: &str, title: &str) -> Result<()> {
        for node in (0..NODES).chain(0..NODES) {
            let page = self.site.visitor(app, node)?.get("").await?;
            ensure!(page.lines().next() == Some(title), "{app} serves {page:?}, not {title:?}");
        }
        Ok(())
    }

    /// Counts the rows of a table in the app's database.
    pub async fn rows(&self, table: &str) -> Result<u64> {
        let query = format!("SELECT count(*) FROM {table}");
        let count =
            self.laptop.ok(&["exec", "db", "--", "psql", "-U", "postgres", "-Atc", &query]).await?;
        count.trim().parse().context("psql printed no number")
    }

    /// The migration adds a row each time that it succeeds.
    pub(crate) async fn migration_runs(&self) -> Result<u64> {
        self.rows("deploys").await
    }

    pub(crate) async fn serving(&self) -> Result<Serving> {
        let instances = self.laptop.json(&["ps", "--app", APP]).await?;
        // `up` can return while an instance that it replaced is still stopping.
        let instances = instances.as_array().into_iter().flatten().filter(|one| {
            !["stopping", "stopped"].iter().any(|phase| one["status"]["phase"] == *phase)
        });
        let instances = instances.map(|one| {
            format!("{} {} {}", one["id"], one["status"]["pid"], one["status"]["restarts"])
        });
        Ok(Serving { instances: instances.collect(), migration_runs: self.migration_runs().await? })
    }

    pub(crate) async fn check_untouched(&self, before: &Serving) -> Result<()> {
        let after = self.serving().await?;
        ensure!(after == *before, "the app was {before:?}, and is {after:?}");
        Ok(())
    }
}
