//! The task that protects and opens the routes of one host, and does all that could lose a protection (`ING-9`).
//!
//! In a run, the host belongs either to two workloads that hand it to each other, or to an app.

use std::time::Duration;

use palisade_contract::harms::HarmKind;
use serde_json::{Value, json};

use super::{
    super::{
        Fleet,
        checks::{
            RELEASE,
            protections::{ADMIN, HOST, OWNER, ROOT, served},
        },
        programs::{CRASH, SERVE},
        rows::number,
    },
    Session, Task,
    specs::{resources, task},
};

const APP: &str = "portal";
/// Its instances leave the capacity to the other tasks.
const CPU_MILLI: u64 = 10;
/// How long it waits for a rollout or a move. A release that crashes has halted by then.
const PATIENCE: Duration = Duration::from_secs(8);

struct Site {
    session: Session,
    /// Whether an app has the routes, in place of two workloads.
    is_app: bool,
    /// The last number of a release or an allow list.
    serial: u64,
    /// The newest known version of the workload or the app; 0 until it has been deployed.
    version: u64,
    /// The workload that has the routes, and the one that they move to next.
    holder: &'static str,
    heir: &'static str,
}

pub(super) async fn start(mut session: Session) {
    session.require("tenants.create", json!({ "name": OWNER })).await;
    session.require("tenants.setIsolation", json!({ "tenant": OWNER, "enabled": false })).await;
    session.require("domains.grant", json!({ "domain": HOST, "to": OWNER })).await;

    let is_app = session.random.coin();
    let site = Site { session, is_app, serial: 0, version: 0, holder: "blue", heir: "green" };
    site.session.operator.clone().start(site);
}

impl Task for Site {
    async fn work(&mut self, is_restored: bool) {
        if is_restored {
            // Meanwhile, the restored routes must have the protections that they had in the backup.
            self.session.pause(4_000).await;
            self.start_again().await;
        }
        while !self.session.is_over() {
            if self.is_app {
                self.change_app().await;
            } else {
                self.change_workload().await;
            }
            self.session.pause(4_000).await;
        }

        if self.is_app {
            self.down().await;
        } else {
            self.remove_holder().await;
        }
    }
}

fn workload(name: &str) -> Value {
    json!({ "workload": name, "tenant": OWNER })
}

fn app() -> Value {
    json!({ "app": APP, "tenant": OWNER })
}

/// Whether routers get all routes of the host from this workload.
fn has_all_routes(fleet: &Fleet, name: &str) -> bool {
    let Some((replica, _)) = fleet.newest_replica() else { return false };
    let routes = fleet.view_of(replica).map(|view| served(&view)).unwrap_or_default();
    let backend = format!("{OWNER}/{name}");
    !routes.is_empty() && routes.iter().all(|route| route.backend == backend)
}

impl Site {
    /// Consents to opening the routes, in the next calls and in the check.
    fn waive(&mut self) {
        self.session.allowed = &[HarmKind::OpenRoute];
        self.session.fleet.checks().protections.waive();
    }

    /// Removes whatever has the routes. A backup may be from the middle of their move.
    async fn start_again(&mut self) {
        self.waive();
        for job in self.session.unfinished_jobs(OWNER, &[APP, self.holder, self.heir]).await {
            self.session.cancel(&job).await;
        }
        self.down().await;
        for name in [self.holder, self.heir] {
            if self.session.call("workloads.remove", workload(name)).await.is_ok() {
                self.await_removal(name).await;
            }
        }
    }

    /// A route that is open, or has an allow list which no route has had.
    fn route(&mut self, path: &str, is_protected: bool) -> Value {
        let mut route = json!({ "host": HOST, "path": path, "tls": false });
        if is_protected {
            self.serial += 1;
            route["allow"] =
                json!([format!("10.{}.{}.0/24", self.serial / 256, self.serial % 256)]);
        }
        route
    }

    /// The root, and mostly a path below it. Records the consent to them.
    fn next_routes(&mut self) -> Vec<Value> {
        let is_protected = self.session.random.coin();
        let mut routes = vec![self.route(ROOT, is_protected)];
        if !self.session.one_in(3) {
            let is_protected = !self.session.one_in(5);
            routes.push(self.route(ADMIN, is_protected));
        }
        let protects_both = routes.iter().filter(|route| route["allow"].is_array()).count() == 2;
        self.session.allowed = if protects_both { &[] } else { &[HarmKind::OpenRoute] };
        self.session.fleet.checks().protections.applying(&routes);
        routes
    }

    /// A new release. Only one that crashes is reverted, and not always.
    fn spec(&mut self, name: &str, program: &str, routes: &[Value]) -> Value {
        self.serial += 1;
        let reverts = program == CRASH && !self.session.one_in(4);
        let min_healthy = if program == CRASH { "3s" } else { "1s" };
        let mut spec = json!({
            "name": name,
            "task": task(OWNER, program),
            "resources": resources(CPU_MILLI),
            "ports": [{ "name": "http" }],
            "routes": routes,
            "stopGrace": "1s",
            "update": { "minHealthy": min_healthy, "healthDeadline": "20s", "autoRevert": reverts },
            "restart": { "backoffInitial": "500ms", "backoffMax": "2s" },
        });
        spec["task"]["env"][RELEASE] = self.serial.to_string().into();
        spec
    }

    /// Follows a job, or gives it only a moment. Cancels it unless it has succeeded, and returns whether it has.
    async fn conclude(&mut self, job: &str) -> bool {
        if self.version > 0 && self.session.one_in(3) {
            self.session.pause(2_000).await;
        } else if self.session.succeeds(job).await {
            return true;
        }
        self.session.cancel(job).await;
        self.session.wait(PATIENCE, |fleet| fleet.checks().tasks.outcome(job).is_some()).await;
        false
    }

    /// The input of a rollback, which sometimes names a version in `field`. It has no consent to open a route.
    fn rollback(&mut self, mut input: Value, field: &str) -> Value {
        if self.session.one_in(3) {
            input[field] = self.session.random.within(1, self.version).into();
        }
        self.session.allowed = &[];
        self.session.fleet.checks().protections.rolling_back();
        input
    }

    async fn change_workload(&mut self) {
        match self.session.random.below(12) {
            _ if self.version == 0 => self.update(SERVE).await,
            0..=2 => self.update(CRASH).await,
            3 | 4 => {
                let input = self.rollback(workload(self.holder), "to");
                let _ = self.session.call("workloads.rollback", input).await;
            }
            5 | 6 => self.deploy().await,
            7 | 8 => self.hand_over().await,
            9 => self.remove_holder().await,
            _ => self.update(SERVE).await,
        }
    }

    /// Applies a new release, and waits for its rollout. Returns its version, unless it was refused.
    async fn apply(&mut self, name: &str, program: &str, routes: &[Value]) -> Option<u64> {
        let mut spec = self.spec(name, program, routes);
        spec["workload"] = name.into();
        spec["tenant"] = OWNER.into();
        let applied = self.session.call("workloads.apply", spec).await.ok()?;

        let (key, version) = ((OWNER.to_owned(), name.to_owned()), number(&applied, "/version"));
        let has_ended = |fleet: &Fleet| {
            let snapshot = fleet.checks().snapshot.clone();
            let listed = snapshot.workloads.get(&key);
            listed
                .is_some_and(|listed| listed.version >= version && listed.rollout != "progressing")
        };
        self.session.wait(PATIENCE, has_ended).await;
        Some(version)
    }

    async fn update(&mut self, program: &str) {
        let routes = self.next_routes();
        if let Some(version) = self.apply(self.holder, program, &routes).await {
            self.version = version;
        }
    }

    async fn deploy(&mut self) {
        let routes = self.next_routes();
        let mut input = workload(self.holder);
        input["spec"] = self.spec(self.holder, SERVE, &routes);
        input["spec"]["tenant"] = OWNER.into();
        if let Some(job) = self.session.submit("workloads.deploy", input).await {
            self.conclude(&job).await;
        }
    }

    /// Moves the routes to the heir, which protects them. Then removes either the old holder, or the heir, whose routes
    /// fall back to a spec that lacks those protections.
    async fn hand_over(&mut self) {
        let (holder, heir) = (self.holder, self.heir);
        let mut offered = self.next_routes();
        let mut taken = Vec::new();
        for (route, path) in offered.iter_mut().zip([ROOT, ADMIN]) {
            route["moveTo"] = heir.into();
            taken.push(self.route(path, true));
        }
        if self.apply(holder, SERVE, &offered).await.is_none() {
            return;
        }

        self.session.fleet.checks().protections.applying(&taken);
        let Some(version) = self.apply(heir, SERVE, &taken).await else { return };
        if self.session.wait(PATIENCE, |fleet| has_all_routes(fleet, heir)).await {
            self.session.fleet.observe();
        } else {
            // Either of them may have a route that the other does not get.
            self.waive();
        }

        if self.session.random.coin() {
            (self.holder, self.heir, self.version) = (heir, holder, version);
        }
        self.remove(self.heir).await;
    }

    async fn remove_holder(&mut self) {
        self.waive();
        if std::mem::take(&mut self.version) > 0 {
            self.remove(self.holder).await;
        }
    }

    /// Removes a workload, and waits until it is gone.
    async fn remove(&mut self, name: &str) {
        // After a move that has stalled, the other workload may have only the open route.
        self.session.allowed = &[HarmKind::OpenRoute];
        self.session.require("workloads.remove", workload(name)).await;
        self.await_removal(name).await;
    }

    async fn await_removal(&self, name: &str) {
        let key = (OWNER.to_owned(), name.to_owned());
        let is_gone = |fleet: &Fleet| !fleet.checks().snapshot.workloads.contains_key(&key);
        self.session.wait(Duration::MAX, |fleet| is_gone(fleet) || self.session.is_over()).await;
    }

    async fn change_app(&mut self) {
        match self.session.random.below(10) {
            _ if self.version == 0 => self.up(SERVE).await,
            0..=2 => self.up(CRASH).await,
            3 | 4 => {
                let input = self.rollback(app(), "version");
                self.deploy_app("apps.rollback", input).await;
            }
            5 => self.down().await,
            _ => self.up(SERVE).await,
        }
    }

    /// Deploys two members, either of which may get the path below the root.
    async fn up(&mut self, program: &str) {
        let mut of_web = self.next_routes();
        if self.version == 0 {
            // Taking back a first deploy removes the members with their routes.
            self.waive();
        }
        let of_office = if self.session.one_in(3) { of_web.split_off(1) } else { Vec::new() };
        let web = self.spec("web", program, &of_web);
        let mut office = self.spec("office", SERVE, &of_office);
        // Only its routes change.
        office["task"]["env"][RELEASE] = "0".into();

        let mut document = app();
        document["workloads"] = json!([web, office]);
        document["atomic"] = self.session.random.coin().into();
        self.deploy_app("apps.up", document).await;
    }

    async fn deploy_app(&mut self, method: &'static str, input: Value) {
        let Ok(response) = self.session.call(method, input).await else { return };
        if let Some(job) = response["job"].as_str()
            && self.conclude(job).await
        {
            self.version = number(&response, "/version");
        }
    }

    async fn down(&mut self) {
        self.waive();
        self.version = 0;
        // It is refused if there is no app.
        let _ = self.session.call("apps.down", app()).await;
    }
}
