//! A cluster with a marked value in each place that holds one.

use std::time::Duration;

use palisade_api::envelope::Caller;
use palisade_contract::{
    node::{NodeStatus, Wanted},
    node_spec,
};
use serde_json::{Value, json};

use crate::world::{World, admin, requester};

pub const TENANT: &str = "lab";

/// The built-in roles. Those for an app and a tenant are held in [`TENANT`], the others in the whole cluster.
pub const ROLES: [&str; 5] = ["viewer", "app:shop", "operator", "tenant-admin", "cluster-admin"];

/// The places, and their values. Those of `dns-key` and `webhook-key` must be base64.
pub const MARKS: [(&str, &str); 16] = [
    ("app-variable", "markedAppVariable"),
    ("dotenv", "markedDotenv"),
    ("env-file", "markedEnvFile"),
    ("spec-env", "markedSpecEnv"),
    ("secret", "markedSecret"),
    ("compose-secret", "markedComposeSecret"),
    ("store-password", "markedStorePassword"),
    ("store-key", "markedStoreKey"),
    ("provider-token", "markedProviderToken"),
    ("bmc-password", "markedBmcPassword"),
    ("log-sink-header", "markedLogSinkHeader"),
    ("sign-in-secret", "markedSignInSecret"),
    ("dns-key", "markedDnsKey"),
    ("webhook-path", "markedWebhookPath"),
    ("webhook-query", "markedWebhookQuery"),
    ("webhook-key", "markedWebhookKey0000000000000000"),
];

/// The methods that return the objects in which values were planted, and what was recorded about them.
pub const HOLDERS: [&str; 17] = [
    "apps.document",
    "apps.get",
    "apps.project",
    "audit.list",
    "events.list",
    "identityProviders.get",
    "ingress.get",
    "instances.get",
    "jobs.get",
    "metal.get",
    "providerAccounts.get",
    "schedules.get",
    "secrets.get",
    "subscriptions.get",
    "telemetry.list",
    "volumeStores.get",
    "workloads.get",
];

/// The name of every object of which there is only one.
const NAME: &str = "planted";

const DRIVERS: &str = "process.v3 process.v4 docker docker.v2 docker.v3 docker.v4 docker.secrets";

const COMPOSE: &str = "
services:
  web:
    image: web:1
    environment: {KEY: '${KEY}', URL: 'db://shop:${PASSWORD}@db', PLAIN: markedSpecEnv}
    env_file: web.env
    secrets: [key]
    x-palisade: {update: {minHealthy: 0s}, shutdownDelay: 0s}
secrets: {key: {file: key.txt}}
";

pub fn mark(place: &str) -> &'static str {
    MARKS.iter().find(|(name, _)| *name == place).unwrap().1
}

pub struct Site {
    pub world: World,
    pub callers: Vec<(&'static str, Caller)>,
}

impl Site {
    /// Has the app `shop`, a workload, a schedule and a job.
    pub fn new() -> Self {
        let mut world = World::new();
        world.node("n1", "");
        let mut node =
            world.cx.ports.nodes.get().unwrap().find(&world.view(), "n1").unwrap().unwrap();
        node.facts.drivers.extend(DRIVERS.split(' ').map(str::to_owned));
        world.open(&node.id, &node.facts);
        world.done(&admin(), "tenants.create", &json!({ "name": TENANT }));

        let mut callers = Vec::new();
        for role in ROLES {
            let tenant = if matches!(role, "app:shop" | "tenant-admin") { TENANT } else { "" };
            callers.push((role, world.token(&role.replace(':', "-"), role, tenant).0));
        }

        let site = Self { world, callers };
        site.plant_work();
        site
    }

    /// Also has the credentials of outside services. Do not settle it, because the reconcilers would call those.
    pub fn with_credentials() -> Self {
        let site = Self::new();
        site.plant_credentials();
        site
    }

    pub fn caller(&self, role: &str) -> &Caller {
        &self.callers.iter().find(|(name, _)| *name == role).unwrap().1
    }

    /// Calls a method as an admin.
    #[track_caller]
    pub fn plant(&self, method: &str, input: &Value) -> Value {
        match self.world.call(&requester(), method, input, false) {
            Ok(response) => response,
            Err(error) => panic!("cannot plant with {method} {input}: {error:?}"),
        }
    }

    /// Lets jobs work, while the agent reports that everything runs.
    pub fn run(&self) {
        for _ in 0..8 {
            self.world.settle();
            for node in self.world.nodes() {
                let record =
                    node_spec::read(&self.world.view(), node.as_str()).unwrap().unwrap_or_default();
                let mut status =
                    NodeStatus { generation: record.generation, ..NodeStatus::default() };
                for instance in record.spec.instances.values() {
                    let is_up = instance.wanted == Wanted::Up;
                    let seen = json!({
                        "id": instance.id, "phase": if is_up { "healthy" } else { "stopped" }, "pid": u32::from(is_up),
                        "startedAtMs": 1, "specVersion": instance.spec_version,
                    });
                    status.instances.push(serde_json::from_value(seen).unwrap());
                }
                self.world.report(&node, &status);
            }
            self.world.pass(Duration::from_secs(3));
        }
        self.world.settle();
    }

    fn plant_work(&self) {
        self.plant(
            "secrets.set",
            &json!({"secret": NAME, "tenant": TENANT, "value": mark("secret")}),
        );
        let task = json!({"command": ["true"], "env": {"PLAIN": mark("spec-env"), "KEY": {"secret": NAME}}});
        self.plant(
            "workloads.apply",
            &json!({"workload": NAME, "name": NAME, "tenant": TENANT, "task": task}),
        );

        let steps = json!([{"name": "task", "task": task}]);
        self.plant("jobs.run", &json!({"name": "once", "tenant": TENANT, "steps": steps}));
        let yearly = json!({"cron": "@yearly"});
        self.plant(
            "schedules.apply",
            &json!({"name": NAME, "tenant": TENANT, "steps": steps, "schedule": yearly}),
        );

        let variables = json!({"KEY": mark("app-variable")});
        self.plant(
            "apps.setVariables",
            &json!({"app": "shop", "tenant": TENANT, "set": variables}),
        );
        let files = json!({
            "compose.yaml": COMPOSE, "key.txt": mark("compose-secret"),
            ".env": format!("PASSWORD={}", mark("dotenv")), "web.env": format!("PAY_KEY={}", mark("env-file")),
        });
        self.plant("apps.deploy", &json!({"app": "shop", "tenant": TENANT, "files": files}));
        self.run();
    }

    fn plant_credentials(&self) {
        for place in ["provider-token", "bmc-password", "log-sink-header"] {
            self.plant("secrets.set", &json!({"secret": place, "value": mark(place)}));
        }
        for (method, input) in credential_users() {
            self.plant(method, &input);
        }

        let store = json!({
            "store": NAME, "url": "s3:https://store.test/backups", "password": mark("store-password"),
            "accessKeyId": "id", "secretAccessKey": mark("store-key"),
        });
        self.plant("volumeStores.set", &store);
        let sign_in = json!({
            "provider": NAME, "issuer": "https://id.test", "clientId": "palisade", "clientSecret": mark("sign-in-secret"),
        });
        self.plant("identityProviders.set", &sign_in);
        let dns = json!({"domain": "a.test", "server": "ns.a.test", "tsigName": "key", "tsigSecret": mark("dns-key")});
        self.plant("ingress.setDns", &dns);

        let webhook = json!({
            "name": NAME, "tenant": TENANT, "secret": format!("whsec_{}", mark("webhook-key")),
            "url": format!("https://pager.test/{}?key={}", mark("webhook-path"), mark("webhook-query")),
        });
        self.plant("subscriptions.create", &webhook);
    }

    fn ids(&self, method: &str) -> Vec<String> {
        let list = self.plant(method, &json!({}));
        let items = list["items"].as_array().unwrap().iter();
        items.map(|item| item["id"].as_str().unwrap().to_owned()).collect()
    }

    /// The planted objects that a path parameter can name.
    pub fn names(&self, parameter: &str) -> Vec<String> {
        let names: &[&str] = match parameter {
            "instance" => return self.ids("instances.list"),
            "job" => return self.ids("jobs.list"),
            "app" => &["shop"],
            "name" => &[NAME, "shop", "default"],
            "node" => &["n1"],
            "pool" => &["default"],
            "principal" => &["admin"],
            "role" => &["viewer"],
            "secret" => &[NAME, "shop--key", "provider-token", "bmc-password", "log-sink-header"],
            "step" => &["task"],
            "tenant" => &[TENANT],
            "workload" => &[NAME, "shop-web"],
            _ => &[NAME],
        };
        names.iter().map(|name| (*name).to_owned()).collect()
    }
}

/// A method's inputs, apart from its path and its tenant. A dry run of a change shows what it would replace.
pub fn bodies(method: &str) -> Vec<Value> {
    let task = json!({"command": ["false"]});
    match method {
        "audit.list" | "events.list" => vec![json!({"from": 0, "limit": 1000})],
        "logs.requests" | "logs.search" | "usage.history" => {
            vec![json!({"workload": NAME}), json!({"workload": "shop-web"})]
        }
        "timeline.get" => Vec::from([NAME, "shop-web", "n1"].map(|name| json!({ "name": name }))),
        "auth.canI" => vec![json!({"action": "workloads.get"})],
        "apps.clone" => vec![json!({"from": "shop"})],
        "apps.run" => vec![json!({"service": "web"})],
        "apps.setVariables" => vec![json!({"set": {"KEY": "other"}})],
        "apps.up" => vec![json!({"workloads": [{"name": "web", "task": {"image": "web:2"}}]})],
        "secrets.set" => vec![json!({"value": "other"})],
        "workloads.apply" => vec![json!({"name": NAME, "task": task})],
        "workloads.scale" => vec![json!({"count": 2})],
        _ => vec![json!({})],
    }
}

/// The calls that make credentials of the cluster's secrets `provider-token`, `bmc-password` and `log-sink-header`.
pub fn credential_users() -> [(&'static str, Value); 3] {
    let config =
        json!({"token": {"secret": "provider-token"}, "endpoint": "https://cloud.test/v1"});
    let bmc = json!({"url": "https://bmc.test", "username": "admin", "password": {"secret": "bmc-password"}});
    [
        (
            "providerAccounts.apply",
            json!({"name": NAME, "provider": "hetzner-cloud", "config": config}),
        ),
        ("metal.apply", json!({"name": NAME, "bmc": bmc})),
        (
            "telemetry.set",
            json!({"name": NAME, "shipLogs": "https://logs.test", "shipAuthSecret": "log-sink-header"}),
        ),
    ]
}
