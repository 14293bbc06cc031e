//! The task that deploys, rolls back and removes an app, in a tenant of its own.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    super::{
        Fleet,
        checks::{MIGRATED, RELEASE},
        programs::{CRASH, FINISH, SERVE, WORK},
        rows::text,
    },
    FOLLOW, Session, Task,
    setup::create_principal,
    specs::{CPU_MILLI, resources, task},
    step_state, variables,
};

const TENANT: &str = "west";
const APP: &str = "shop";
/// How long the last deploy may take, and how often it is tried. A node can still be returning from a fault.
const LAST: (Duration, usize) = (Duration::from_secs(45), 3);
/// How long the operator follows a deploy that is to be taken back.
const TAKE_BACK: Duration = Duration::from_secs(25);

struct Apps {
    session: Session,
    release: u64,
    /// The release that last changed the database.
    db_release: u64,
    /// The latest job, which may still run.
    job: Option<String>,
}

pub(super) async fn start(mut session: Session) {
    session.require("tenants.create", json!({ "name": TENANT })).await;
    session.client.principal = create_principal(&mut session, TENANT, "author").await;
    session.operator.clone().start(Apps { session, release: 0, db_release: 0, job: None });
}

impl Task for Apps {
    async fn work(&mut self, is_restored: bool) {
        if is_restored {
            // A deploy of the backup continues, unless the restore has cancelled it.
            self.job = self.session.unfinished_jobs(TENANT, &[APP]).await.pop();
            variables::remove(&mut self.session, TENANT).await;
        }
        while !self.session.is_over() {
            match self.session.random.below(17) {
                0 => _ = self.submit("apps.rollback", own()).await,
                1 => self.down().await,
                2 => self.cancel().await,
                3 | 4 => _ = self.up(CRASH).await,
                5 | 6 => _ = self.up(WORK).await,
                7..=10 => self.abandon().await,
                11 | 12 => self.fail_update().await,
                13 | 14 => variables::change(&mut self.session, TENANT).await,
                _ => _ = self.up(FINISH).await,
            }
            self.session.pause(6_000).await;
        }
        self.session.await_open_nodes().await;
        self.finish().await;
    }
}

fn own() -> Value {
    json!({ "app": APP, "tenant": TENANT })
}

fn is_done(fleet: &Fleet, job: &str, step: &str) -> bool {
    step_state(fleet, job, step).as_deref() == Some("done")
}

fn member(name: &str, program: &str, release: u64) -> Value {
    let mut spec = json!({
        "name": name,
        "task": task(TENANT, program),
        "resources": resources(CPU_MILLI),
        "stopGrace": "1s",
        "update": { "minHealthy": "1s", "healthDeadline": "20s" },
    });
    spec["task"]["env"][RELEASE] = release.to_string().into();
    spec
}

impl Apps {
    /// The next release: a database, a migration, a web service that needs both, and sometimes a worker.
    fn document(&mut self, migration: &str) -> Value {
        self.release += 1;
        let (mut db, mut web) =
            (member("db", SERVE, self.db_release), member("web", SERVE, self.release));
        db["task"]["mounts"] = json!([{ "volume": "data", "shared": true, "path": "data" }]);
        web["task"]["env"][MIGRATED] = "true".into();
        web["requires"] = json!(["db"]);
        let worker = self.session.random.coin().then(|| member("worker", SERVE, 0));
        let mut document = own();
        document["workloads"] = [db, web].into_iter().chain(worker).collect();
        document["steps"] = json!([{ "spec": member("migrate", migration, self.release) }]);
        document["after"] =
            json!({ "migrate": { "db": "healthy" }, "web": { "migrate": "completed" } });
        document
    }

    /// Returns the job, unless the call was refused or changed nothing.
    async fn submit(&mut self, method: &'static str, input: Value) -> Option<String> {
        let response = self.session.call(method, input).await.ok()?;
        let job = response["job"].as_str()?.to_owned();
        self.job = Some(job.clone());
        Some(job)
    }

    /// Deploys the next release, and sometimes follows it. Returns its document.
    async fn up(&mut self, migration: &str) -> Value {
        let document = self.document(migration);
        let job =
            self.submit("apps.up", document.clone()).await.filter(|_| !self.session.one_in(4));
        if let Some(job) = job
            && self.session.succeeds(&job).await
        {
            self.verify_deployed(&job, &document).await;
            self.up_worker(document.clone()).await;
        }
        document
    }

    /// `APP-6`: deploys only a worker, from files in which the web service has changed too.
    async fn up_worker(&mut self, mut document: Value) {
        let db = document["workloads"][0].take();
        document["workloads"] =
            json!([db, member("web", CRASH, 0), member("worker", SERVE, self.release)]);
        document["part"] = json!({ "only": ["worker"] });
        let Some(job) = self.submit("apps.up", document).await else { return };
        if !self.session.succeeds(&job).await {
            return;
        }

        let web = self.release_of("web").await;
        let fleet = &self.session.fleet;
        let has_migrated = fleet.checks().tasks.has_succeeded(&job, "migrate");
        fleet.eyes.verify("APP-6", web == self.release.to_string() && !has_migrated, || {
            format!("deploy {job} of the worker has changed web, or has run the migration")
        });
    }

    /// `IAM-13`: the app runs processes on its nodes, so a role for the app cannot deploy it.
    async fn verify_confined(&mut self, document: &Value) {
        let client = &mut self.session.client;
        client.principal.name = "token/ci".to_owned();
        client.principal.roles = vec![format!("app:{APP}")];
        let Some(response) = client.insist("apps.up", document, "confined").await else { return };

        self.session.fleet.eyes.verify("IAM-13", response.is_err(), || {
            "a role for an app has deployed a process".to_owned()
        });
    }

    /// A deploy that has succeeded has run its step, and left nothing for the same document to do.
    async fn verify_deployed(&mut self, job: &str, document: &Value) {
        let fleet = self.session.fleet.clone();
        let has_run = fleet.checks().tasks.has_succeeded(job, "migrate");
        fleet.eyes.verify("APP-2", has_run, || {
            format!("deploy {job} is done, but its step has not succeeded")
        });
        let again = self.session.require("apps.up", document.clone()).await;
        // A fault may have taken an instance down since.
        self.job = again["job"].as_str().map(str::to_owned);
        fleet.eyes.verify(
            "APP-2",
            matches!(text(&again, "/change"), "unchanged" | "started"),
            || format!("after deploy {job}, the same document is deployed again: {again}"),
        );
    }

    /// Deploys a good release, and then one that is cancelled, or is atomic and crashes.
    async fn abandon(&mut self) {
        let good = self.document(FINISH);
        let Some(job) = self.submit("apps.up", good).await else { return };
        if !self.session.succeeds(&job).await || self.session.is_over() {
            return;
        }

        let (good, is_atomic) = (self.release, self.session.random.coin());
        if !self.session.one_in(3) {
            self.db_release = good + 1;
        }
        let mut document = self.document(FINISH);
        document["atomic"] = is_atomic.into();
        let web = &mut document["workloads"][1];
        web["update"]["minHealthy"] = "3s".into();
        if is_atomic {
            web["task"]["command"] = json!([CRASH]);
        }
        let Some(job) = self.submit("apps.up", document).await else { return };
        if !is_atomic {
            let step = if self.session.one_in(3) { "apply:db" } else { "apply:web" };
            self.session.wait(FOLLOW, |fleet| is_done(fleet, &job, step)).await;
            self.cancel().await;
        }

        let outcome =
            self.session.poll(TAKE_BACK, |fleet| fleet.checks().tasks.outcome(&job)).await;
        if outcome.as_deref() == Some(if is_atomic { "failed" } else { "cancelled" }) {
            self.verify_taken_back(&job, good).await;
        }
    }

    /// `APP-10`: deploys a web service that crashes, in a deploy that is not atomic.
    async fn fail_update(&mut self) {
        // Only a completed rollout makes a version good whatever a fault does to it later, and a first deploy has none.
        for _ in 0..2 {
            let good = self.document(FINISH);
            let Some(job) = self.submit("apps.up", good).await else { return };
            if !self.session.succeeds(&job).await || self.session.is_over() {
                return;
            }
        }

        let good = self.release;
        let mut document = self.document(FINISH);
        document["workloads"][1]["update"]["minHealthy"] = "3s".into();
        document["workloads"][1]["task"]["command"] = json!([CRASH]);
        let Some(job) = self.submit("apps.up", document).await else { return };
        let outcome =
            self.session.poll(TAKE_BACK, |fleet| fleet.checks().tasks.outcome(&job)).await;
        if outcome.as_deref() != Some("failed") || is_done(&self.session.fleet, &job, "wait:web") {
            return;
        }

        let web = self.release_of("web").await;
        self.session.fleet.eyes.verify("APP-10", web == good.to_string(), || {
            format!("deploy {job} has failed, but web has release {web} instead of {good}")
        });
    }

    /// The web service has the release `good` again, and a database that has run on its volume keeps the new one.
    async fn verify_taken_back(&mut self, job: &str, good: u64) {
        let (web, db) = (self.release_of("web").await, self.release_of("db").await);
        let fleet = &self.session.fleet;
        fleet.eyes.verify("APP-4", web == good.to_string(), || {
            format!("deploy {job} was taken back, but web has release {web} instead of {good}")
        });
        if is_done(fleet, job, "wait:db") {
            let ran = self.db_release;
            fleet.eyes.verify("APP-5", db == ran.to_string(), || {
                format!("db ran release {ran} on its volume, and {job} took it back to {db}")
            });
        }
    }

    /// The release in a service's newest spec.
    async fn release_of(&mut self, service: &str) -> String {
        let input = json!({ "workload": format!("{APP}-{service}"), "tenant": TENANT });
        let workload = self.session.require("workloads.get", input).await;
        text(&workload["spec"]["task"]["env"][RELEASE], "").to_owned()
    }

    async fn cancel(&mut self) {
        if let Some(job) = self.job.take() {
            self.session.cancel(&job).await;
        }
    }

    /// `APP-3`: the volumes are released only for a removal that asks for that.
    async fn down(&mut self) {
        let mut input = own();
        if self.session.random.coin() {
            let Ok(app) = self.session.call("apps.get", own()).await else { return };
            let ids = app["volumes"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|one| text(one, "/id").to_owned());
            self.session.fleet.checks().data.released.extend(ids);
            input["volumes"] = true.into();
        }
        self.submit("apps.down", input).await;
    }

    /// When the faults are over, a deploy succeeds whatever came before, and leaves only its own workloads.
    async fn finish(&mut self) {
        let (fleet, (limit, tries)) = (self.session.fleet.clone(), LAST);
        for _ in 0..tries {
            self.cancel().await;
            let document = self.document(FINISH);
            let Some(job) = self.submit("apps.up", document.clone()).await else {
                self.session.pause(6_000).await;
                continue;
            };
            let outcome =
                self.session.poll(limit, |fleet| fleet.checks().tasks.outcome(&job)).await;
            if outcome.as_deref() == Some("done") {
                self.verify_deployed(&job, &document).await;
                let wanted = document["workloads"].as_array().map_or(0, Vec::len);
                let is_pruned = |fleet: &Fleet| {
                    fleet
                        .list("workloads.list", json!({ "tenant": TENANT }))
                        .is_some_and(|all| all.len() == wanted)
                };
                self.session.expect("quiet", "an app to be pruned", is_pruned).await;
                return self.verify_confined(&document).await;
            }
            // After a restore of the cluster, the operator of the data may still have to decide about a missing volume.
            self.session.pause(6_000).await;
        }
        let app = self.session.call("apps.get", own()).await.unwrap_or_default();
        fleet.eyes.breach(
            "quiet",
            format!("long after the faults, no deploy succeeds: {}", text(&app, "/message")),
        );
    }
}
