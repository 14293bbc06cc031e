//! Runs the planned steps, and records what happened.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use palisade_chaos_common::{
    checks::{Verdict, Violation},
    clock::{self, Clock},
};

use super::{
    SPARE_NODE,
    engine::Engine,
    judge::STEPS,
    operations::{self, CommandFailed, palisade, until_serving},
    plan::{self, Kill, Step},
    server::Server,
};
use crate::{
    inject::Injected,
    rig::{Member, Rig, node_name},
    schedule::{Fault, Planned, Target},
};

const READY_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

pub(super) struct Scenario<'a> {
    rig: Arc<Rig>,
    clock: Clock,
    engines: &'a [Engine],
    /// The servers that have passed every step so far.
    servers: Vec<&'a Server>,
    pub(super) injected: Vec<Injected>,
    pub(super) verdict: Verdict,
}

impl<'a> Scenario<'a> {
    pub(super) fn new(
        rig: Arc<Rig>,
        clock: Clock,
        engines: &'a [Engine],
        servers: &'a [Arc<Server>],
    ) -> Self {
        let servers = servers.iter().map(Arc::as_ref).collect();
        Self { rig, clock, engines, servers, injected: vec![], verdict: Verdict::default() }
    }

    /// Starts each server on its own node. The spare node stays cordoned.
    pub(super) async fn deploy(&self) -> Result<()> {
        palisade(&self.rig, &["node", "cordon", &node_name(SPARE_NODE)]).await?;
        try_join_all(self.servers.iter().map(|server| operations::apply(&self.rig, server)))
            .await
            .map(drop)
    }

    /// Runs each operation and kill alone, and then combinations of them for `seconds`.
    pub(super) async fn run(&mut self, seed: u64, seconds: u64) -> Result<()> {
        try_join_all(self.servers.iter().map(|server| until_serving(server))).await?;
        for step in plan::without_a_spare() {
            self.step(step).await?;
        }
        palisade(&self.rig, &["node", "uncordon", &node_name(SPARE_NODE)]).await?;
        for step in plan::singles() {
            self.step(step).await?;
        }
        let begin = Clock::start();
        for step in plan::combinations(seed) {
            if begin.elapsed().as_secs() >= seconds || !self.can_continue() {
                break;
            }
            self.step(step).await?;
        }
        Ok(())
    }

    fn can_continue(&self) -> bool {
        !self.servers.is_empty() && self.injected.iter().all(|one| one.error.is_none())
    }

    /// The kills that could not be carried out.
    pub(super) fn skipped(&self) -> Vec<String> {
        let reason = |one: &Injected| {
            Some(format!(
                "fault {} did not happen: {}",
                one.planned.fault.name(),
                one.error.as_ref()?
            ))
        };
        self.injected.iter().filter_map(reason).collect()
    }

    async fn step(&mut self, step: Step) -> Result<()> {
        if !self.can_continue() {
            return Ok(());
        }
        let faults = step.operation.into_iter().chain(step.kill.map(|kill| kill.fault));
        let name = faults.map(Fault::name).collect::<Vec<_>>().join(" with ");
        eprintln!("{:>5} s  {name}", self.clock.elapsed().as_secs());
        let starts: Vec<usize> =
            self.servers.iter().map(|server| Ok(server.starts()?.len())).collect::<Result<_>>()?;
        let attempts =
            join_all(self.servers.iter().map(|server| self.operate(server, step.operation)));
        let (attempts, killed) = futures::join!(attempts, self.kill(step.kill));
        let is_broken = killed.as_ref().is_some_and(|killed| killed.error.is_some());
        self.injected.extend(killed);
        if is_broken {
            return Ok(());
        }
        let all = self.servers.iter().zip(attempts).zip(starts);
        let ends =
            all.map(|((server, attempt), starts)| self.finish(server, step, attempt, starts));
        let ends = join_all(ends).await;
        for (server, (injected, result)) in std::mem::take(&mut self.servers).into_iter().zip(ends)
        {
            self.injected.extend(injected);
            self.verdict.subjects += 1;
            match result {
                Ok(()) => self.servers.push(server),
                Err(error) => self.verdict.violations.push(Violation {
                    check: STEPS.to_owned(),
                    message: format!("{}, {name}: {error:#}", server.name()),
                    evidence: vec![],
                }),
            }
        }
        Ok(())
    }

    fn begin(&self, fault: Fault, target: Target, lasts_ms: u64) -> Injected {
        let at_ms = self.clock.millis();
        Injected::new(Planned { at_ms, fault, target, lasts_ms, pick: 0 }, at_ms)
    }

    async fn operate(&self, server: &Server, operation: Option<Fault>) -> Attempt {
        let Some(operation) = operation else { return (None, Ok(())) };
        let mut injected = self.begin(operation, Target::Agent(server.node), 0);
        injected.hit = vec![server.name().to_owned()];
        let result = operations::perform(&self.rig, server, operation).await;
        injected.ended_ms = self.clock.millis();
        (Some(injected), result)
    }

    /// Checks a server once the kill is over. `starts` is how often it had started before the step.
    async fn finish(
        &self,
        server: &Server,
        step: Step,
        attempt: Attempt,
        starts: usize,
    ) -> Attempt {
        let (mut injected, mut result) = attempt;
        if let (Some(injected), Err(error)) = (&mut injected, &result)
            && step.kill.is_some()
            && error.is::<CommandFailed>()
        {
            injected.note = format!("repeated, because {error:#}");
            result = operations::perform(&self.rig, server, injected.planned.fault).await;
        }
        let checked = async {
            result?;
            until_serving(server).await?;
            let may_restart = step.operation.is_some()
                || step.kill.is_some_and(|kill| kill.fault == Fault::KillEngine);
            ensure!(may_restart || server.starts()?.len() == starts, "the server was restarted");
            Ok(())
        };
        let result = checked.await;
        if let (Some(injected), Ok(())) = (&mut injected, &result) {
            injected.ready_ms = Some(self.clock.millis());
        }
        (injected, result)
    }

    async fn kill(&self, kill: Option<Kill>) -> Option<Injected> {
        let kill = kill?;
        clock::sleep_ms(kill.after_ms).await;
        let target = if kill.fault == Fault::KillLeader {
            Target::Leader
        } else {
            Target::Agent(self.servers.first()?.node)
        };
        let mut injected = self.begin(kill.fault, target, kill.down_ms);
        match self.kill_and_restart(kill, &mut injected).await {
            Ok(()) => injected.ready_ms = Some(self.clock.millis()),
            Err(error) => injected.error = Some(format!("{error:#}")),
        }
        Some(injected)
    }

    /// Kills the leader, or the agents or engines of all servers, and waits until they respond again.
    async fn kill_and_restart(&self, kill: Kill, injected: &mut Injected) -> Result<()> {
        let nodes = || self.servers.iter().map(|server| server.node);
        let members: Vec<&Member> = match kill.fault {
            Fault::KillAgent => nodes().map(|node| &*self.rig.agents[node]).collect(),
            Fault::KillEngine => nodes().map(|node| &self.engines[node].dockerd).collect(),
            _ => {
                let leader = clock::poll(READY_LIMIT, POLL, || self.rig.leader()).await;
                vec![&self.rig.replicas[leader.context("no leader is known")?]]
            }
        };
        injected.hit = members.iter().map(|member| member.name.clone()).collect();
        members.iter().try_for_each(|member| member.kill().map(drop))?;
        clock::sleep_ms(kill.down_ms).await;
        injected.ended_ms = self.clock.millis();
        if kill.fault == Fault::KillEngine {
            injected.note = format!("live-restore: {}", kill.live_restore);
            try_join_all(nodes().map(|node| self.engines[node].start(kill.live_restore))).await?;
        } else {
            members.iter().try_for_each(|member| member.start())?;
        }
        self.rig.until_ready(READY_LIMIT).await?;
        try_join_all(nodes().map(|node| self.ping(node))).await.map(drop)
    }

    async fn ping(&self, node: usize) -> Result<()> {
        let name = node_name(node);
        let ping = || async { palisade(&self.rig, &["node", "ping", &name]).await.ok() };
        clock::poll(READY_LIMIT, POLL, ping)
            .await
            .ok_or_else(|| self.rig.agents[node].complaint("does not respond"))
    }
}

/// The record of a server's operation, if the step has one, and the result so far.
type Attempt = (Option<Injected>, Result<()>);
