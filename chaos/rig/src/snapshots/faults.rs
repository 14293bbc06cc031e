//! Runs a command of the CLI, and injects a fault into its job.

use std::{pin::pin, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use futures::future::{Either, select};
use palisade_chaos_common::clock;

use super::{
    scenario::{RESUMED, Scenario},
    site::{APP, Site},
};
use crate::{
    fault::Fault,
    http::BASE,
    ingress::scenario::LIMIT,
    inject::Injected,
    proc,
    rig::{Member, Volume, node_name},
    schedule::{Planned, Target},
};

const POLL: Duration = Duration::from_millis(30);
/// A pause can be very short.
const PAUSE_POLL: Duration = Duration::from_millis(5);
/// The shortest time that a fault lasts.
const HOLD: Duration = Duration::from_secs(5);
/// The product's longest pause, and time for a write.
const RESUME_LIMIT: Duration = Duration::from_secs(25);

/// When a fault hits. The store always hangs from the job's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Timing {
    /// While a capture copies, and while a restore fills its volumes
    Early,
    /// While a capture has paused the app, and while a restore stops it and switches
    Late,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Capture,
    Restore,
}

/// A fault that is in effect.
enum Active<'a> {
    Killed(Arc<Member>),
    Filled(&'a Volume),
    Hung(&'a Member),
}

impl Active<'_> {
    fn end(self) -> Result<()> {
        match self {
            Self::Killed(member) => member.start(),
            Self::Filled(disk) => disk.free(),
            Self::Hung(store) => store.resume().map(drop),
        }
    }
}

/// The processes that a signal has stopped. The rig's namespace has only its own.
pub(super) fn paused_processes() -> Vec<u32> {
    proc::all().into_iter().filter(|(_, stat)| stat.is_stopped).map(|(pid, _)| pid).collect()
}

impl Site<'_> {
    /// The id of the app's unfinished job.
    async fn active_job(&self) -> Result<Option<String>> {
        let jobs = self.rig.http.list(&format!("{BASE}/jobs?active=true"), LIMIT).await?;
        let job = jobs.iter().find(|job| job["subject"] == APP);
        Ok(job.and_then(|job| job["id"].as_str()).map(str::to_owned))
    }

    pub(crate) async fn await_jobs(&self) -> Result<()> {
        let waiting = clock::Clock::start();
        while let Some(job) = self.active_job().await? {
            if waiting.elapsed() > self.options.limit() {
                bail!("job {job} does not end");
            }
            clock::sleep(POLL * 10).await;
        }
        Ok(())
    }

    async fn is_at_step(&self, name: &str) -> Result<bool> {
        let Some(job) = self.active_job().await? else { return Ok(false) };
        let steps = self.rig.http.list(&format!("{BASE}/jobs/{job}/steps"), LIMIT).await?;
        Ok(steps.iter().any(|step| step["name"] == name && step["state"] == "running"))
    }

    /// Returns the name of the stage once the job has reached it, and never if the job passes it unseen.
    async fn await_stage(&self, job: Job, timing: Timing) -> Result<&'static str> {
        let (step, stage) = match (job, timing) {
            (Job::Capture, Timing::Early) => ("snapshot", "the copy"),
            (Job::Capture, Timing::Late) => ("snapshot", "the pause"),
            (Job::Restore, Timing::Early) => ("data:fill", "the fill"),
            (Job::Restore, Timing::Late) => ("data:switch", "the switch"),
        };
        while !self.is_at_step(step).await? {
            clock::sleep(POLL).await;
        }
        while (job, timing) == (Job::Capture, Timing::Late) && paused_processes().is_empty() {
            clock::sleep(PAUSE_POLL).await;
        }
        Ok(stage)
    }

    /// Returns the fault and the name of its victim.
    fn inject(&self, fault: Fault, node: usize, leader: usize) -> Result<(Active<'_>, String)> {
        let kill = |member: &Arc<Member>| member.kill().map(|_| Active::Killed(member.clone()));
        Ok(match fault {
            Fault::KillAgent => (kill(&self.rig.agents[node])?, node_name(node)),
            Fault::KillLeader => {
                (kill(&self.rig.replicas[leader])?, format!("replica {}", leader + 1))
            }
            Fault::FullDisk => {
                self.disks[node].fill(0)?;
                (Active::Filled(&self.disks[node]), node_name(node))
            }
            Fault::HangStore => {
                let store = self.store.as_ref().context("there is no store")?;
                store.pause()?;
                (Active::Hung(store), "the store".to_owned())
            }
            other => bail!("{} is not a fault of this scenario", other.name()),
        })
    }
}

impl Scenario<'_> {
    /// Runs a command until its job has ended. Returns whether it has reported success, which it must without a fault.
    pub async fn command(&mut self, args: &str, job: Job, fault: Option<Fault>) -> Result<bool> {
        let (site, line) = (self.site, format!("exec palisade {args}"));
        site.say(&format!("  palisade {args}"));
        let Some(fault) = fault else { return site.shell.run(&line).await.map(|_| true) };

        let leader = site.rig.leader().await.context("there is no leader")?;
        let timing = if fault == Fault::HangStore { Timing::Early } else { site.options.timing };
        let (command, aim) =
            (Box::pin(site.shell.attempt(&line)), pin!(site.await_stage(job, timing)));
        let (stage, command) = match select(command, aim).await {
            Either::Right((stage, command)) => (stage?, command),
            Either::Left((ended, _)) => {
                let (has_succeeded, printed) = ended?;
                if !has_succeeded {
                    bail!("`palisade {args}` failed before the fault:\n{printed}");
                }
                self.missed.push(format!("{} came too late for `palisade {args}`", fault.name()));
                return Ok(true);
            }
        };

        let at_ms = site.clock.millis();
        let planned = Planned { at_ms, fault, target: Target::AllReplicas, lasts_ms: 0, pick: 0 };
        let mut injected = Injected::new(planned, at_ms);
        injected.note = format!("during {stage}");
        site.say(&format!("  {} during {stage}", fault.name()));

        let mut has_succeeded = false;
        if fault == Fault::KillCli {
            // This sends SIGKILL.
            drop(command);
            (injected.hit, injected.ended_ms) = (vec!["the CLI".to_owned()], at_ms);
        } else {
            // The two timings together hit both nodes in both jobs.
            let node = usize::from((job == Job::Capture) == (timing == Timing::Early));
            let (active, victim) = site.inject(fault, node, leader)?;
            self.endure(job, fault).await;
            active.end()?;
            (injected.hit, injected.ended_ms) = (vec![victim], site.clock.millis());

            let printed;
            (has_succeeded, printed) = command.await?;
            let error = printed.lines().find(|line| line.starts_with("error"));
            let outcome =
                if has_succeeded { "the command succeeded" } else { error.unwrap_or(&printed) };
            site.say(&format!("  {outcome}"));
        }

        site.rig.until_ready(LIMIT).await?;
        site.await_jobs().await?;
        injected.ready_ms = Some(site.clock.millis());
        self.injected.push(injected);
        Ok(has_succeeded)
    }

    /// Lets a fault last. The app must serve meanwhile, unless its disk is full or a restore may have stopped it.
    async fn endure(&mut self, job: Job, fault: Fault) {
        clock::sleep(if fault == Fault::HangStore { 2 * HOLD } else { HOLD }).await;
        // A service with a standby stops if its agent is away for as long as a pause may last.
        if fault == Fault::KillAgent && self.site.options.pools {
            return;
        }
        if fault == Fault::HangStore || (job == Job::Capture && fault != Fault::FullDisk) {
            let written = self.writer.next_write(RESUME_LIMIT).await;
            self.record(RESUMED, written.map(drop).context("while the fault lasted"));
        }
    }
}
