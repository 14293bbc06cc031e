//! Deploys that wait for an approval. `SAFE-5`: the approval undoes nothing that was asked for meanwhile.

use serde_json::{Value, json};

use super::{
    super::{Fleet, rows::text},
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
            None => _ = self.session.call("jobs.cancel", json!({ "job": job })).await,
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
