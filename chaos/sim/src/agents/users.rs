//! Users of a simulated cluster with machines: they apply, scale, stop, restart and remove workloads, cordon nodes,
//! and send commands.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use palisade_chaos_common::random::Random;
use serde_json::{Value, json};

use super::{
    super::{
        nodes::{lock, now},
        runtime::world_sleep,
        world::World,
    },
    Fleet, STEADY,
    client::{Client, RETRY, Response, admin},
    guarded, judge,
    programs::SERVE,
    relations,
    rows::text,
    test_commands,
};

const WORKLOADS: u64 = 5;
/// The maximum number of errands in one request.
const ERRANDS_MAX: u64 = 12;
/// Methods that return a command.
const COMMANDS: [&str; 4] = ["nodes.ping", "instances.signal", "commands.get", "commands.cancel"];
/// How long a change is retried.
const PATIENCE: Duration = Duration::from_secs(30);
/// A secret of 32 zero bytes, as tokens show it, and its SHA-256.
const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const SECRET_SHA256: &str = "66687aadf862bd776c8fc18b8e9f8e20089714856ee233b3902a591d0d5f2925";

/// One user.
pub(crate) struct User {
    pub(crate) world: Arc<World>,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) number: u64,
    pub(crate) pause_ms: u64,
    pub(crate) random: Random,
    pub(crate) stop: Arc<AtomicBool>,
    /// How many users and clients are still running.
    pub(crate) working: Arc<AtomicU64>,
}

/// The input of `joinTokens.create` for so many machines.
pub(super) fn token_request(machines: usize) -> Value {
    json!({ "secretSha256": SECRET_SHA256, "uses": machines })
}

/// The token that such a request has created.
pub(super) fn join_token(created: &Value) -> String {
    format!("palj1.{}.{SECRET}", text(created, "/id"))
}

impl User {
    /// Runs until stopped. The first user starts by creating the join token and the untouched
    /// workload.
    pub(crate) async fn run(mut self) {
        let mut nth = 0;
        let mut owes_bad_update = self.number == 1;
        let mut owes_provider = self.number == 1;
        if self.number == 1 {
            self.found().await;
        }
        while !self.stop.load(Ordering::Relaxed) {
            let pause = self.random.within(1, self.pause_ms * 2);
            world_sleep(Duration::from_millis(pause)).await;
            nth += 1;
            if owes_bad_update
                && let Some(spec) = self.newest().as_ref().and_then(guarded::bad_update)
            {
                owes_bad_update = false;
                self.insist("workloads.apply", spec, "bad").await;
            }
            if owes_provider
                && let Some(spec) = self.newest().as_ref().and_then(relations::second_provider)
            {
                owes_provider = false;
                self.insist("workloads.apply", spec, "provider").await;
            }
            let Some((method, input)) = self.wish(nth) else { continue };
            let answer = self.insist(method, input, &format!("{nth}")).await;
            if let Some(Ok(shown)) = answer
                && COMMANDS.contains(&method)
            {
                lock(&self.fleet.book).orders.tells(&shown);
            }
        }
        if self.number == 1 {
            self.last_wish().await;
        }
        self.working.fetch_sub(1, Ordering::Relaxed);
    }

    async fn found(&mut self) {
        let machines = self.fleet.machines().count();
        let token = token_request(machines);
        while !self.stop.load(Ordering::Relaxed) {
            if let Some(Ok(made)) = self.insist("joinTokens.create", token.clone(), "token").await {
                let _ = self.fleet.token.set(join_token(&made));
                break;
            }
        }
        // Wait for all machines to join, so that each gets some of its instances.
        let is_there = |fleet: &Fleet| fleet.machines().all(|machine| machine.node_id().is_some());
        let begun = now();
        while !is_there(&self.fleet) && now() < begun + Duration::from_secs(10) {
            world_sleep(RETRY).await;
        }
        let steady = spec(STEADY, machines as u64, 100, 32 << 20, 0);
        while !self.stop.load(Ordering::Relaxed) {
            let applied = self.insist("workloads.apply", steady.clone(), "steady").await;
            if applied.is_some_and(|applied| applied.is_ok()) {
                break;
            }
        }
        for (nth, spec) in guarded::first_specs().into_iter().enumerate() {
            self.insist("workloads.apply", spec, &format!("guarded-{nth}")).await;
        }
        for (nth, spec) in relations::first_specs().into_iter().enumerate() {
            self.insist("workloads.apply", spec, &format!("related-{nth}")).await;
        }
    }

    fn wish(&mut self, nth: u64) -> Option<(&'static str, Value)> {
        if self.random.below(4) == 0 {
            return self.order(nth);
        }
        let name = format!("work-{}", self.random.below(WORKLOADS));
        let one = json!({ "workload": name });
        let wish = match self.random.below(20) {
            0..=8 => {
                let (count, cpu) = (self.random.within(1, 4), 100 * self.random.within(2, 14));
                let memory = self.random.within(16, 700) << 20;
                // A few kinds of task, so that some changes replace what runs and some do not.
                let kind = self.random.below(3);
                let mut spec = spec(&name, count, cpu, memory, kind);
                if kind == 2 {
                    spec["resources"][super::widgets::NAME] = json!({});
                }
                ("workloads.apply", spec)
            }
            9..=11 => {
                let count = self.random.within(1, 5);
                ("workloads.scale", json!({ "workload": name, "count": count }))
            }
            12 => ("workloads.stop", one),
            13 | 14 => ("workloads.start", one),
            15 => ("workloads.restart", one),
            16 => ("workloads.remove", one),
            nth => {
                let method = if nth == 17 { "nodes.cordon" } else { "nodes.uncordon" };
                (method, json!({ "node": self.node() }))
            }
        };
        Some(wish)
    }

    /// A machine's name.
    fn node(&mut self) -> String {
        let count = self.fleet.machines().count();
        let chosen = self.fleet.machines().nth(self.random.index(count));
        chosen.map_or(String::new(), |machine| machine.name.clone())
    }

    /// A request that sends a command to an agent, or checks on one.
    fn order(&mut self, nth: u64) -> Option<(&'static str, Value)> {
        match self.random.below(8) {
            0 => Some(("nodes.ping", json!({ "node": self.node() }))),
            1 | 2 => self.signal(),
            3 => self.look("commands.get"),
            4 => self.look("commands.cancel"),
            _ => {
                let errands: Vec<Value> = (0..self.random.within(1, ERRANDS_MAX))
                    .map(|at| {
                        let kind = match self.random.below(8) {
                            0 => test_commands::LAST,
                            1 | 2 => test_commands::AGAIN,
                            _ => test_commands::ONCE,
                        };
                        let errand = format!("{}-{nth}-{at}", self.number);
                        json!({ "errand": errand, "kind": kind, "node": self.node() })
                    })
                    .collect();
                Some(("errands.ask", json!({ "errands": errands })))
            }
        }
    }

    /// A request about a command that appears to be unfinished.
    fn look(&mut self, method: &'static str) -> Option<(&'static str, Value)> {
        let open = lock(&self.fleet.book).orders.open();
        let command = open.get(self.random.index(open.len()))?;
        Some((method, json!({ "command": command })))
    }

    /// A request to signal a placed instance, except those of the untouched workload.
    fn signal(&mut self) -> Option<(&'static str, Value)> {
        let placed = judge::placed(&self.newest()?, "work-");
        let instance = placed.get(self.random.index(placed.len()))?;
        let signal = if self.random.coin() { "HUP" } else { "KILL" };
        lock(&self.fleet.book).orders.signals(instance, signal);
        Some(("instances.signal", json!({ "instance": instance, "signal": signal })))
    }

    /// Retries a call until it gets a definite response. Returns `None` if it never does.
    pub(super) async fn insist(
        &mut self,
        method: &'static str,
        input: Value,
        key: &str,
    ) -> Option<Response> {
        let number = self.number;
        let mut client = Client {
            world: self.world.clone(),
            fleet: self.fleet.clone(),
            principal: admin(&format!("user-{number}")),
            random: Random::part(self.random.next(), key),
            patience: Some(PATIENCE),
        };
        let response = client.insist(method, &input, &format!("user-{number}-{key}")).await;
        self.fleet.nodes.tell(|| match &response {
            Some(Ok(_)) => format!("user {number}: {method} {input}: ok"),
            Some(Err(error)) => format!("user {number}: {method} {input}: {error}"),
            None => format!("user {number}: {method} {input}: no response"),
        });
        self.fleet.nodes.note(&[9, number, u64::from(matches!(response, Some(Ok(_))))]);
        response
    }
}

pub(super) fn spec(name: &str, count: u64, cpu_milli: u64, memory: u64, kind: u64) -> Value {
    let mut spec = json!({
        "workload": name,
        "name": name,
        "count": count,
        "task": { "command": [SERVE, kind.to_string()] },
        "resources": { "cpumem": {
            "cpu-request": format!("{}.{}", cpu_milli / 1000, cpu_milli % 1000 / 100),
            "memory-request": memory,
        } },
        "stopGrace": "1s",
        "update": { "minHealthy": "0s" },
        "restart": { "backoffInitial": "200ms", "backoffMax": "2s" },
    });
    if kind == 0 {
        // Node specs store so large an environment as a template.
        spec["task"]["env"] = json!({ "PADDING": "x".repeat(2048) });
    }
    if kind == 1 {
        spec["health"] = json!({ "exec": { "command": ["check"] }, "interval": "1s" });
    }
    spec
}
