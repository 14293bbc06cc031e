//! Two operators of a tenant that asks for approvals: one deploys, scales and removes workloads, the other approves.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use palisade_chaos_common::{
    clock::{self, Clock},
    history::Deployed,
};
use serde_json::{Value, json};

use crate::{
    http::{Access, BASE, Http, Request},
    rig::Rig,
};

const TENANT: &str = "chaos-ops";
/// How long a request is retried with the same idempotency key. Longer than any fault.
const LIMIT: Duration = Duration::from_secs(180);
/// The pause between steps, which gives instances time to start.
const PAUSE_MS: u64 = 1_500;
const GONE_LIMIT: Duration = Duration::from_secs(60);

pub(crate) struct Operators {
    asker: Http,
    approver: Http,
}

fn text(record: &Value, pointer: &str) -> String {
    record.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

impl Operators {
    /// Creates the tenant, its policy and the operators' tokens.
    pub(crate) async fn hire(rig: &Rig) -> Result<Self> {
        let admin = async |line: String| {
            let args: Vec<_> = line.split(' ').map(Into::into).collect();
            rig.binary.run(&rig.context_file(), &args).await
        };
        admin(format!("tenant create {TENANT}")).await?;
        admin(format!("approval policy set {TENANT} --require 1=1 --kind workloads.remove"))
            .await?;
        let operator = async |name: &str| {
            let token =
                admin(format!("api-token create {name} --role operator --tenant {TENANT}")).await?;
            Http::new(Arc::new(Access {
                token: token.trim().to_owned(),
                ..Access::clone(&rig.access)
            }))
        };
        Ok(Self { asker: operator("asker").await?, approver: operator("approver").await? })
    }

    /// Deploys workloads one at a time until `stop` is set, then waits until all are removed.
    pub(crate) async fn run(self, stop: Arc<AtomicBool>) -> Vec<Deployed> {
        let mut all = vec![];
        while !stop.load(Ordering::Relaxed) {
            let mut one = Deployed { name: format!("ops-{}", all.len()), ..Deployed::default() };
            one.broke_off = self.deploy(&mut one).await.err().map(|error| format!("{error:#}"));
            all.push(one);
            clock::sleep_ms(PAUSE_MS).await;
        }
        let clock = Clock::start();
        while clock.elapsed() < GONE_LIMIT && all.iter().any(|one| !one.is_gone) {
            if let Ok(left) = self.asker.list(&format!("{BASE}/workloads"), GONE_LIMIT).await {
                for one in &mut all {
                    one.is_gone = left.iter().all(|record| record["name"] != one.name);
                }
            }
            clock::sleep_ms(200).await;
        }
        all
    }

    async fn deploy(&self, seen: &mut Deployed) -> Result<()> {
        let name = seen.name.clone();
        let path = format!("{BASE}/workloads/{name}");
        let ask = async |request: Request| {
            let answer = self.asker.ask(&request, LIMIT).await;
            clock::sleep_ms(PAUSE_MS).await;
            answer.map(|answer| answer.body)
        };
        let spec = json!({
            "name": name,
            "count": 1,
            "task": {"command": ["/bin/sleep", "3600"]},
            "resources": {"cpumem": {"cpu-request": 0.05, "memory-request": "16MiB"}},
        });
        ask(Request::put(&path, &name, spec)).await?;
        ask(Request::post(format!("{path}/scale"), &name, json!({"count": 3}))).await?;
        let held = ask(Request::delete(&path, &name)).await?;
        seen.asked = text(&held, "/state");
        let all = self.asker.list(&format!("{BASE}/workloads"), LIMIT).await?;
        let stays = |one: &&Value| one["name"] == name && one["status"]["phase"] != "removing";
        seen.count_while_held =
            all.iter().find(stays).and_then(|one| one["spec"]["count"].as_u64());
        if seen.asked == "held" {
            let path = format!("{BASE}/approvals/{}/approve", text(&held, "/id"));
            let approve = Request::post(path, &name, json!({"digest": held["digest"]}));
            seen.approved = text(&self.approver.ask(&approve, LIMIT).await?.body, "/state");
        }
        Ok(())
    }
}
