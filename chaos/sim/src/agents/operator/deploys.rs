//! Deploys that wait for an approval, and may be cancelled after it. `SAFE-5`: the approval undoes nothing that was asked for meanwhile.

use serde_json::{Value, json};

use super::{
    super::{Fleet, checks::RELEASE, rows::text},
    FOLLOW,
    specs::Kind,
    step_state,
    workloads::{Owner, Wish},
};

/// The pending approval of a job.
fn approval(fleet: &Fleet, tenant: &str, job: &str) -> Option<Value> {
    let held = fleet.list("approvals.list", json!({ "tenant": tenant, "state": "held" }))?;
    held.into_iter().find(|one| text(one, "/reason").contains(job))
}

impl Owner {
    pub(super) async fn deploy(&mut self) {
        let Some(before) = self.wish.clone().filter(|wish| wish.is_up) else { return };
        let has_secret = self.session.random.coin();
        let mut spec = self.next_spec(false, has_secret).await;
        if self.template.kind != Kind::PerNode {
            spec["count"] = before.count.into();
        }
        let input = self.input(json!({ "spec": spec, "approvals": 1 }));
        let Some(job) = self.session.submit("workloads.deploy", input).await else { return };
        let tenant = self.tenant.name;
        let held = self.session.poll(FOLLOW, |fleet| approval(fleet, tenant, &job)).await;
        if held.is_some() && has_secret {
            let secret = text(&spec, "/task/env/PASSWORD/secret");
            self.verify_secret_is_kept(secret, "a deploy that awaits approval").await;
        }
        match self.session.random.below(7) {
            0 => self.stop().await,
            1 => self.rescale().await,
            2 => self.update(false).await,
            3 => self.remove().await,
            _ => {}
        }
        self.session.fleet.checks().quotas.surge(&self.key);
        match held.filter(|_| !self.session.one_in(6)) {
            Some(held) => self.approve(&held).await,
            None => self.session.cancel(&job).await,
        }
        let is_decided = |state: String| !matches!(state.as_str(), "queued" | "running");
        let has_committed =
            |fleet: &Fleet| step_state(fleet, &job, "commit").is_some_and(is_decided);
        self.session.expect("quiet", "a deploy to commit or fail", has_committed).await;
        let (_, found) = self.read().await;
        self.session.fleet.eyes.verify("SAFE-5", self.is_kept(&before, found.as_ref()), || {
            let (name, wish) = (&self.session.name, &self.wish);
            format!("{name} was left as {wish:?} while {job} was held, but is now {found:?}")
        });
        self.wish = found;

        let is_applied = step_state(&self.session.fleet, &job, "commit").as_deref() == Some("done");
        if is_applied && self.session.random.coin() {
            self.cancel_rollout(&job, text(&spec["task"]["env"][RELEASE], "")).await;
        }
    }

    /// Cancels the deploys that a restore has brought back. One that awaits approval would never end.
    pub(super) async fn withdraw_deploys(&mut self) {
        for job in self.session.unfinished_jobs(self.tenant.name, &[&self.key.1]).await {
            self.session.fleet.checks().quotas.surge(&self.key);
            self.session.cancel(&job).await;
            let has_gone_back = |fleet: &Fleet| {
                let has_ended = fleet.checks().tasks.outcome(&job).is_some();
                has_ended || step_state(fleet, &job, "undo").is_some_and(|state| state != "queued")
            };
            self.session.expect("quiet", "a restored deploy to go back", has_gone_back).await;
        }
    }

    /// `APP-4`: cancels a deploy that has applied `release`. Only a workload with data may keep that.
    async fn cancel_rollout(&mut self, job: &str, release: &str) {
        self.session.fleet.checks().quotas.surge(&self.key);
        self.session.cancel(job).await;
        // The step writes the earlier spec in the transaction that starts it.
        let has_begun =
            |fleet: &Fleet| step_state(fleet, job, "undo").is_some_and(|state| state != "queued");
        self.session.expect("quiet", "a cancelled deploy to go back", has_begun).await;

        let (_, found) = self.read().await;
        let (fleet, name) = (&self.session.fleet, &self.session.name);
        let size = |wish: &Wish| (wish.count, wish.is_up);
        fleet.eyes.verify(
            "SAFE-5",
            self.wish.as_ref().map(size) == found.as_ref().map(size),
            || format!("{name} was {:?} when {job} was cancelled, but is now {found:?}", self.wish),
        );
        let has_data = matches!(self.template.kind, Kind::Volume | Kind::HostPath);
        if !has_data && step_state(fleet, job, "fan-out").as_deref() == Some("cancelled") {
            let is_back = found.as_ref().is_some_and(|found| found.release != release);
            fleet.eyes.verify("APP-4", is_back, || {
                format!("{job} was cancelled, but {name} keeps its release {release}")
            });
        }
        self.wish = found;
    }

    /// Whether each change since `before` is still in effect.
    fn is_kept(&self, before: &Wish, found: Option<&Wish>) -> bool {
        match (&self.wish, found) {
            (Some(wish), Some(found)) if wish.release == before.release => {
                (wish.count, wish.is_up) == (found.count, found.is_up)
            }
            _ => self.is_wished(found),
        }
    }

    async fn approve(&mut self, held: &Value) {
        let input = json!({ "approval": held["id"], "digest": held["digest"] });
        self.session.client.principal = self.tenant.approver.clone();
        let response = self.session.call("approvals.approve", input).await;
        let is_released = response.is_ok_and(|record| record["state"] == "released");
        let is_stale = self.wish.as_ref().is_none_or(|wish| !wish.is_up);
        self.session.fleet.eyes.verify("QUO-7", !(is_stale && is_released), || {
            format!(
                "{} was released although {} was stopped or removed",
                held["id"], self.session.name
            )
        });
        self.session.client.principal = self.tenant.author.clone();
    }
}
