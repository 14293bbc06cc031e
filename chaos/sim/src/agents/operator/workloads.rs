//! The task that owns one workload: it updates, scales, stops and removes it, and checks that nothing undoes that.

use std::{sync::Arc, time::Duration};

use palisade_contract::Code;
use serde_json::{Value, json};

use super::{
    super::{
        Fleet,
        checks::{INCARNATION, Key, RELEASE},
        client::Response,
        programs::CRASH,
        rows::{number, text},
    },
    Session, Task, Tenant,
    specs::{Kind, Release, Template},
};

/// What a workload is meant to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Wish {
    pub(super) count: u64,
    pub(super) is_up: bool,
    pub(super) release: String,
}

impl Wish {
    /// What a response shows. A workload that is being removed is no wish.
    pub(super) fn of(workload: &Value) -> Option<Self> {
        (workload["status"]["phase"] != "removing").then(|| Self {
            count: if workload["spec"]["mode"] == "perNode" {
                0
            } else {
                number(workload, "/count")
            },
            is_up: workload["wanted"] == "up",
            release: text(&workload["spec"]["task"]["env"][RELEASE], "").to_owned(),
        })
    }
}

pub(super) struct Owner {
    pub(super) session: Session,
    pub(super) tenant: Arc<Tenant>,
    pub(super) template: Template,
    pub(super) key: Key,
    /// The latest release that was written.
    release: Release,
    /// What the last acknowledged change left; `None` if there is no workload.
    pub(super) wish: Option<Wish>,
}

impl Task for Owner {
    async fn work(&mut self, is_restored: bool) {
        let _working = self.tenant.tasks.clone();
        if is_restored && !self.tenant.is_closing() {
            self.take_up_restored().await;
        }
        while !self.session.is_over() && !self.tenant.is_closing() {
            self.act().await;
            self.session.pause(5_000).await;
        }
        if self.tenant.is_closing() {
            self.allow_starts();
        } else {
            self.finish().await;
        }
    }
}

impl Owner {
    pub(super) fn new(session: Session, tenant: Arc<Tenant>, template: Template) -> Self {
        let key = (tenant.name.to_owned(), template.kind.name().to_owned());
        Self { session, tenant, template, key, release: Release::default(), wish: None }
    }

    /// The workload is meant to be as the backup has it, once a deploy of that time can no longer change it.
    async fn take_up_restored(&mut self) {
        self.session.client.principal = self.tenant.author.clone();
        self.withdraw_deploys().await;
        let (current, wish) = self.read().await;
        self.wish = wish;
        let incarnation = text(&current["spec"]["task"]["env"][INCARNATION], "");
        self.release.incarnation = incarnation.parse().unwrap_or_default();
    }

    async fn act(&mut self) {
        let current = self.verify_wish().await;
        let Some(wish) = self.wish.clone() else { return self.create().await };
        let kind = self.template.kind;
        match text(&current, "/status/rollout/state") {
            _ if !wish.is_up && self.session.random.coin() => return self.start().await,
            _ if wish.count == 0 && kind != Kind::PerNode && self.session.random.coin() => {
                return self.scale(self.template.count).await;
            }
            "awaitingPromotion" if self.session.random.coin() => {
                return drop(self.change("workloads.promote", json!({})).await);
            }
            "" | "complete" if kind == Kind::StopFirst && self.session.one_in(3) => {
                return self.fail_an_update().await;
            }
            "paused" | "halted" if self.session.one_in(3) => {
                return drop(self.change("workloads.resume", json!({})).await);
            }
            _ => {}
        }
        if [Kind::Volume, Kind::Shared].contains(&kind) && self.session.one_in(3) {
            return self.move_or_back_up_volume().await;
        }
        match self.session.random.below(24) {
            0..=3 => self.update(false).await,
            4 => self.update(true).await,
            5 | 6 => {
                self.update(false).await;
                self.session.pause(1_500).await;
                let _ = self.change("workloads.pause", json!({})).await;
            }
            7 => _ = self.change("workloads.rollback", json!({})).await,
            8 => self.rescale().await,
            9 | 10 => {
                self.scale(0).await;
                self.session.pause(2_000).await;
                self.remove_volume().await;
                self.scale(self.template.count).await;
            }
            11 => self.stop().await,
            12 => {
                self.allow_starts();
                self.session.fleet.checks().quotas.surge(&self.key);
                let _ = self.change("workloads.restart", json!({})).await;
            }
            13 => self.remove().await,
            14..=16 => self.deploy().await,
            17..=19 => self.stop_instances().await,
            20 | 21 => self.start_instance().await,
            _ if kind == Kind::Fragile => self.start_crashed_instance().await,
            22 if kind == Kind::Volume => self.remove_volume().await,
            _ => self.remove_secret(&current).await,
        }
    }

    /// The input that names the workload, with more fields.
    pub(super) fn input(&self, mut fields: Value) -> Value {
        fields["tenant"] = self.tenant.name.into();
        fields["workload"] = self.template.kind.name().into();
        fields
    }

    /// Reads the workload; `Null` if there is none.
    pub(super) async fn read(&mut self) -> (Value, Option<Wish>) {
        match self.session.call("workloads.get", self.input(json!({}))).await {
            Ok(workload) => {
                let wish = Wish::of(&workload);
                (workload, wish)
            }
            Err(_) => (Value::Null, None),
        }
    }

    /// Whether `found` is what was last asked for. An automatic revert is part of the wish.
    pub(super) fn is_wished(&self, found: Option<&Wish>) -> bool {
        match (&self.wish, found) {
            (Some(wish), Some(found)) if self.template.reverts => {
                (wish.count, wish.is_up) == (found.count, found.is_up)
            }
            (wish, found) => wish.as_ref() == found,
        }
    }

    /// `SAFE-5`: the workload is as its last change left it. Returns it.
    async fn verify_wish(&mut self) -> Value {
        let (workload, found) = self.read().await;
        self.session.fleet.eyes.verify("SAFE-5", self.is_wished(found.as_ref()), || {
            format!("{} was left as {:?}, but is now {found:?}", self.session.name, self.wish)
        });
        self.wish = found;
        workload
    }

    /// Calls a method that changes the workload and returns it.
    async fn change(&mut self, method: &'static str, fields: Value) -> Response {
        let response = self.session.call(method, self.input(fields)).await;
        if let Ok(workload) = &response {
            self.wish = Wish::of(workload);
        }
        response
    }

    /// What follows may start instances that were stopped.
    pub(super) fn allow_starts(&self) {
        self.session.fleet.checks().stops.allowed.remove(&self.key);
    }

    /// The spec of a new release, whose secret exists.
    pub(super) async fn next_spec(&mut self, crashes: bool, has_secret: bool) -> Value {
        let (before, session) = (&self.release, &mut self.session);
        let number = before.number + 1;
        self.release = Release {
            number,
            incarnation: before.incarnation,
            crashes,
            is_large: before.is_large ^ session.one_in(4),
            has_port: before.has_port ^ session.one_in(3),
            has_canary: session.one_in(4) && !session.is_over(),
            secret: has_secret.then(|| format!("{}-{number}", self.key.1)),
        };
        if let Some(secret) = &self.release.secret {
            session.require("secrets.set", self.tenant.secret(secret)).await;
        }
        self.template.spec(&self.release)
    }

    async fn create(&mut self) {
        self.release = Release {
            number: self.release.number,
            // No earlier workload had this, also in an epoch that a restore has undone.
            incarnation: self.release.number + 1,
            ..Release::default()
        };
        let mut spec = self.next_spec(false, false).await;
        if self.template.kind != Kind::PerNode {
            spec["count"] = self.template.count.into();
        }
        let _ = self.change("workloads.apply", spec).await;
    }

    pub(super) async fn update(&mut self, crashes: bool) {
        let has_secret = self.session.one_in(4);
        let mut spec = self.next_spec(crashes, has_secret).await;
        if self.wish.as_ref().is_some_and(|wish| !wish.is_up) {
            spec["wanted"] = "offline".into();
        }
        self.session.fleet.checks().quotas.surge(&self.key);
        let _ = self.change("workloads.apply", spec).await;
    }

    /// `ROLL-5`: rolls out a good release and then one that crashes, and interrupts neither.
    async fn fail_an_update(&mut self) {
        for crashes in [false, true] {
            self.update(crashes).await;
            let (key, limit) = (self.key.clone(), Duration::from_secs(10));
            let has_ended = |fleet: &Fleet| {
                fleet.observe().workloads.get(&key).is_none_or(|one| one.rollout != "progressing")
            };
            self.session.wait(limit, has_ended).await;
            if self.session.is_over() || self.tenant.is_closing() {
                return;
            }
        }
    }

    /// Scales to another count than the current one.
    pub(super) async fn rescale(&mut self) {
        let current = self.wish.as_ref().map_or(0, |wish| wish.count);
        let count = match current {
            _ if self.template.kind.is_elastic() => {
                (current + self.session.random.within(1, 3)) % 4
            }
            0 => self.template.count,
            _ => 0,
        };
        self.scale(count).await;
    }

    async fn scale(&mut self, count: u64) {
        if self.template.kind != Kind::PerNode {
            self.allow_starts();
            self.session.fleet.checks().data.unpin(&self.key);
            let _ = self.change("workloads.scale", json!({ "count": count })).await;
        }
    }

    async fn start(&mut self) {
        self.allow_starts();
        let _ = self.change("workloads.start", json!({})).await;
    }

    pub(super) async fn stop(&mut self) {
        if self.change("workloads.stop", json!({})).await.is_ok() {
            self.allow_starts();
            self.hold_stopped(None).await;
        }
    }

    pub(super) async fn remove(&mut self) {
        self.allow_starts();
        if self.change("workloads.remove", json!({})).await.is_ok() {
            self.wish = None;
        }
    }

    /// `SAFE-7`: the secret of the current spec cannot be removed. Any earlier one may be, if nothing needs it.
    async fn remove_secret(&mut self, current: &Value) {
        let used = text(current, "/spec/task/env/PASSWORD/secret");
        if used.is_empty() || self.template.reverts {
            let secret =
                format!("{}-{}", self.key.1, self.session.random.within(1, self.release.number));
            let input = json!({ "secret": secret, "tenant": self.tenant.name });
            return drop(self.session.call("secrets.remove", input).await);
        }
        self.verify_secret_is_kept(used, "its workload's spec").await;
    }

    pub(super) async fn verify_secret_is_kept(&mut self, secret: &str, user: &str) {
        let input = json!({ "secret": secret, "tenant": self.tenant.name });
        let is_refused = self.session.call("secrets.remove", input).await.is_err();
        self.session.fleet.eyes.verify("SAFE-7", is_refused, || {
            format!("secret {}/{secret} was removed, although {user} needs it", self.tenant.name)
        });
    }

    /// Removes one of the workload's volumes. `SAFE-7`: without force, not one that an instance needs.
    async fn remove_volume(&mut self) {
        let (number, force) = (self.session.random.within(1, 3), self.session.one_in(3));
        let name = format!("{}-{number}.data", self.key.1);
        let listed = self.session.fleet.list("volumes.list", json!({ "tenant": self.tenant.name }));
        let is_it = |one: &Value| one["name"] == name.as_str() && one["state"] != "deleting";
        let Some(volume) = listed.into_iter().flatten().find(is_it) else { return };
        let (id, fleet) = (text(&volume, "/id").to_owned(), self.session.fleet.clone());
        fleet.checks().data.released.insert(id.clone());
        let input = json!({ "volume": id, "tenant": self.tenant.name, "force": force });
        let is_refused = self.session.call("volumes.remove", input).await.is_err();
        if is_refused {
            fleet.checks().data.released.remove(&id);
        }
        let is_needed = self.wish.as_ref().is_some_and(|wish| wish.count >= number);
        fleet.eyes.verify("SAFE-7", is_refused || force || !is_needed, || {
            format!(
                "volume {}/{name} was removed, although its workload needs it",
                self.tenant.name
            )
        });
    }

    /// Replaces a release that crashes or whose rollout is held, so that the workload can converge.
    async fn finish(&mut self) {
        self.session.await_open_nodes().await;
        loop {
            let current = self.verify_wish().await;
            let crashes = current["spec"]["task"]["command"][0] == CRASH;
            let is_open = !matches!(text(&current, "/status/rollout/state"), "" | "complete");
            if self.wish.is_none() || !(crashes || is_open) {
                return;
            }
            let mut spec = self.next_spec(false, false).await;
            spec["wanted"] = current["wanted"].clone();
            match self.change("workloads.apply", spec).await {
                Err(error) if error.code == Code::QuotaExceeded => self.session.pause(500).await,
                _ => return,
            }
        }
    }
}
