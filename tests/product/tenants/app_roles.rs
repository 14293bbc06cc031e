//! `IAM-13`: a credential for one app does that app's CI job, and reaches nothing else.

use std::{collections::BTreeSet, time::Duration};

use palisade_api::envelope::Caller;
use palisade_contract::{
    Code, MethodKind,
    method::PUBLIC,
    node::{NodeStatus, Wanted},
    node_spec,
};
use serde_json::{Value, json};

use crate::world::{World, admin};

const DRIVERS: &str = "docker docker.v2 docker.v3 docker.v4 docker.secrets";

/// The methods that name nothing of an app.
const COMMON: &str = "apps.defaults apps.list auth.canI auth.whoami cluster.trust roles.get roles.list \
    schedules.list secrets.list system.version uploads.begin uploads.complete uploads.get uploads.platforms \
    uploads.send workloads.list";

/// The methods that it may call on its own app.
const OWN: &str = "apps.compare apps.convert apps.deploy apps.document apps.down apps.get apps.images apps.lock \
    apps.project apps.pull apps.rollback apps.run apps.setSnapshotMode apps.setSnapshots apps.setVariables apps.snapshot apps.snapshots \
    apps.recordFiles apps.restorePlan apps.stage apps.unlock apps.up apps.variables apps.variableValues \
    apps.leftovers apps.clone apps.findCompose apps.exchange apps.password apps.permit apps.verify apps.deleteSnapshot \
    instances.get instances.list instances.logs instances.setGrace instances.signal \
    jobs.attach jobs.cancel jobs.get jobs.list jobs.logs jobs.steps logs.requests logs.search schedules.get secrets.get \
    secrets.remove secrets.set tunnels.exec tunnels.execWith tunnels.files workloads.get workloads.restart \
    workloads.scale workloads.start workloads.stop workloads.verdict workloads.versions";

/// A cluster with the app `shop-db`, and a credential for `shop`.
struct Site {
    world: World,
    operator: Caller,
    ci: Caller,
}

/// An app with the service `web`, which has these further fields.
fn app(name: &str, mut web: Value) -> Value {
    if web["name"].is_null() {
        web["name"] = json!("web");
    }
    if web["task"]["command"].is_null() {
        web["task"]["image"] = json!("web:1");
    }
    web["update"] = json!({"minHealthy": "0s"});
    web["shutdownDelay"] = json!("0s");

    let steps = json!([{"name": "task", "task": {"image": "report:1"}}]);
    let report = json!({"name": "report", "schedule": {"cron": "@yearly"}, "steps": steps});
    json!({"app": name, "workloads": [web], "schedules": [report]})
}

fn routed(host: &str, path: &str) -> Value {
    json!({"ports": [{"name": "http", "containerPort": 80}], "routes": [{"host": host, "path": path, "tls": false}]})
}

fn with_secret(name: &str) -> Value {
    json!({"task": {"env": {"KEY": {"secret": name}}}})
}

fn with_volume(name: &str) -> Value {
    json!({"task": {"mounts": [{"volume": name, "shared": true, "path": "/data"}]}})
}

impl Site {
    fn new() -> Self {
        let mut world = World::new();
        world.node("n1", "");
        let mut node =
            world.cx.ports.nodes.get().unwrap().find(&world.view(), "n1").unwrap().unwrap();
        node.facts.drivers.extend(DRIVERS.split(' ').map(str::to_owned));
        world.open(&node.id, &node.facts);

        let operator = world.token("operator", "operator", "").0;
        let ci = world.token("ci", "app:shop", "").0;
        let site = Self { world, operator, ci };
        site.run(&site.operator, "secrets.set", &json!({"secret": "shop-db--key", "value": "v"}));
        site.run(&site.operator, "apps.up", &app("shop-db", json!({})));
        site
    }

    /// Calls a method, and lets its job work while the agent reports success.
    fn run(&self, caller: &Caller, method: &str, input: &Value) -> Value {
        let response = self.world.done(caller, method, input);
        for _ in 0..8 {
            self.world.settle();
            self.report();
            self.world.pass(Duration::from_secs(3));
        }
        self.world.settle();
        response
    }

    fn report(&self) {
        for node in self.world.nodes() {
            let record =
                node_spec::read(&self.world.view(), node.as_str()).unwrap().unwrap_or_default();
            let mut status = NodeStatus { generation: record.generation, ..NodeStatus::default() };
            for instance in record.spec.instances.values() {
                let (phase, pid) =
                    if instance.wanted == Wanted::Up { ("healthy", 1) } else { ("stopped", 0) };
                let seen = json!({
                    "id": instance.id, "phase": phase, "pid": pid, "startedAtMs": 1, "specVersion": instance.spec_version,
                });
                status.instances.push(serde_json::from_value(seen).unwrap());
            }
            self.world.report(&node, &status);
        }
    }

    #[track_caller]
    fn succeed(&self, caller: &Caller, method: &str, input: &Value) {
        let response = self.run(caller, method, input);
        let job = self.world.done(caller, "jobs.get", &json!({"job": response["job"]}));
        assert_eq!(job["state"], "done", "{job}");
    }

    #[track_caller]
    fn assert_denied(&self, method: &str, input: &Value, reason: &str) {
        self.world.back_off();
        let error = self.world.call(&self.ci, method, input, false).unwrap_err();
        assert_eq!(error.code, Code::AccessDenied, "{input}: {error}");
        assert!(error.detail.contains(reason), "{input}: {error}");
    }

    /// The methods that authorize a call on the parts of an app. An unknown field keeps their handlers from running.
    fn open_methods(&self, app: &str, tenant: Option<&str>) -> BTreeSet<String> {
        let record = self.world.done(&admin(), "apps.get", &json!({"app": app}));
        let all_fields = json!({
            "app": app, "workload": format!("{app}-web"), "instance": record["instances"][0]["id"].as_str().unwrap(),
            "job": record["deploy"]["job"], "secret": format!("{app}--key"), "name": format!("{app}-report"),
            "node": "n1", "tenant": tenant, "unknown": true,
        });

        let mut open = BTreeSet::new();
        for (method, _) in
            self.world.registry.methods().iter().filter(|(method, _)| method.action != PUBLIC)
        {
            let (name, mut input) = (method.full_name(), all_fields.clone());
            if name.starts_with("logs.") {
                input["app"] = Value::Null;
            }
            let writes = matches!(method.kind, MethodKind::Mutation | MethodKind::Destructive);
            if method.audited {
                self.world.back_off();
            }
            let response = self.world.call(&self.ci, &name, &input, writes);
            if !response.is_err_and(|error| error.code == Code::AccessDenied) {
                open.insert(name);
            }
        }
        open
    }
}

fn words(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn every_method_is_denied_unless_it_is_listed_and_names_the_app() {
    let site = Site::new();
    site.succeed(&site.ci, "apps.up", &app("shop", json!({})));

    assert_eq!(site.open_methods("shop", None), &words(COMMON) | &words(OWN));
    assert_eq!(site.open_methods("shop-db", None), words(COMMON));
    assert_eq!(
        site.open_methods("shop", Some("acme")),
        words("auth.canI auth.whoami cluster.trust roles.get roles.list system.version")
    );

    site.world.done(&site.ci, "secrets.set", &json!({"secret": "shop--key", "value": "v"}));
    for list in ["apps.list", "workloads.list", "schedules.list", "secrets.list", "jobs.list"] {
        let items = site.world.done(&site.ci, list, &json!({}))["items"].to_string();
        assert!(items.contains("shop") && !items.contains("shop-db"), "{list}: {items}");
    }
    site.assert_denied("apps.get", &json!({"app": "shop", "tenant": "acme"}), "of tenant acme");
    site.assert_denied(
        "logs.search",
        &json!({"workload": "shop-web,shop-db-web"}),
        "limited to app shop",
    );
    let past = site.world.call_past(&site.ci, "workloads.get", &json!({"workload": "shop-web"}));
    assert_eq!(past.unwrap_err().code, Code::AccessDenied);
}

#[test]
fn it_deploys_enters_rolls_back_and_removes_its_app() {
    let site = Site::new();
    let (world, ci, shop) = (&site.world, &site.ci, json!({"app": "shop"}));
    assert_eq!(world.call(ci, "apps.get", &shop, false).unwrap_err().code, Code::NotFound);
    world.done(
        ci,
        "uploads.begin",
        &json!({"digest": format!("sha256:{}", "a".repeat(64)), "name": "shop-web"}),
    );

    // `up` finds out by a dry run whether a value has changed.
    let secret = json!({"secret": "shop--key", "value": "v", "onlyIfChanged": true});
    world.done(ci, "secrets.set", &secret);
    assert_eq!(world.call(ci, "secrets.set", &secret, true).unwrap()["version"], 1);
    for web in [routed("shop.test", "/"), with_volume("data")] {
        world.call(ci, "apps.up", &app("shop", web), true).unwrap();
    }

    site.succeed(ci, "apps.up", &app("shop", json!({})));
    site.succeed(ci, "apps.up", &app("shop", with_secret("shop--key")));
    let record = world.done(ci, "apps.get", &shop);
    world.done(ci, "tunnels.exec", &json!({"instance": record["instances"][0]["id"]}));
    site.succeed(ci, "apps.rollback", &shop);

    let command =
        world.done(ci, "apps.run", &json!({"app": "shop", "service": "web", "command": ["true"]}));
    world.done(ci, "jobs.steps", &json!({"job": command["id"]}));
    site.succeed(ci, "apps.down", &json!({"app": "shop", "volumes": true}));
}

#[test]
fn its_specs_reach_neither_another_app_nor_the_node() {
    let site = Site::new();
    site.succeed(&site.ci, "apps.up", &app("shop", json!({})));
    site.world.done(&site.operator, "apps.up", &app("blog", routed("blog.v.test", "/")));
    site.world.done(&site.operator, "apps.up", &app("wiki", routed("*.wiki.test", "/")));

    let sidecar = json!({"name": "side", "command": ["x"], "container": {"privileged": true}});
    for (web, reason) in [
        (with_secret("shop-db--key"), "secret shop-db--key"),
        (
            json!({"task": {"container": {"pullSecret": {"secret": "shop-db--key"}}}}),
            "secret shop-db--key",
        ),
        (with_volume("shop-db_data"), "volume shop-db_data"),
        (with_volume("shop_db_data"), "volume shop_db_data"),
        (routed("BLOG.v.test", "/login"), "host blog.v.test"),
        (routed("*.v.test", "/"), "host *.v.test"),
        (routed("en.wiki.test", "/"), "host en.wiki.test"),
        (json!({"requires": ["shop-db-web"]}), "name shop-db-web"),
        (json!({"provides": ["db-web"]}), "name shop-db-web"),
        (json!({"name": "db-x"}), "name shop-db-x"),
        (json!({"ports": [{"name": "ssh", "port": 22}]}), "port 22"),
        (json!({"task": {"command": ["sh"]}}), "outside a container"),
        (json!({"task": {"mounts": [{"hostPath": "/etc", "path": "/host"}]}}), "hostPath"),
        (json!({"task": {"container": {"hostNetwork": true}}}), "hostNetwork"),
        (json!({"sidecars": [sidecar]}), "privileged"),
    ] {
        site.assert_denied("apps.up", &app("shop", web), reason);
    }

    let spec = app("shop", with_secret("shop-db--key"))["workloads"][0].clone();
    site.assert_denied(
        "apps.run",
        &json!({"app": "shop", "service": "web", "workload": spec}),
        "secret",
    );
    site.assert_denied("apps.pull", &json!({"app": "shop", "services": [spec]}), "secret");
}

#[test]
fn a_name_that_it_requires_cannot_become_another_apps() {
    let site = Site::new();
    site.world.done(&site.ci, "apps.up", &app("shop", json!({"requires": ["shop-mail-web"]})));

    let later = site.world.call(&site.operator, "apps.up", &app("shop-mail", json!({})), false);
    assert!(later.unwrap_err().detail.contains("belongs to app shop"));
}

#[test]
fn it_keeps_what_an_operator_has_shared_but_never_the_node() {
    let site = Site::new();
    let mut sharing = app("shop", with_secret("shop-db--key"));
    site.succeed(&site.operator, "apps.up", &sharing);
    sharing["workloads"][0]["task"]["image"] = json!("web:2");
    site.succeed(&site.ci, "apps.up", &sharing);
    site.assert_denied(
        "secrets.set",
        &json!({"secret": "shop-db--key", "value": "w"}),
        "limited to app shop",
    );

    let is_isolated = || site.world.rows().iter().any(|row| row.contains("\"isIsolated\":true"));
    assert!(is_isolated());
    let privileged = app("shop", json!({"task": {"container": {"privileged": true}}}));
    site.world.done(&site.operator, "apps.up", &privileged);
    assert!(!is_isolated());

    let record = site.world.done(&site.ci, "apps.get", &json!({"app": "shop"}));
    site.assert_denied(
        "tunnels.exec",
        &json!({"instance": record["instances"][0]["id"]}),
        "privileged",
    );
    site.assert_denied("apps.up", &privileged, "privileged");
}

#[test]
fn the_history_and_the_lock_name_the_token() {
    let site = Site::new();
    site.succeed(&site.ci, "apps.up", &app("shop", json!({})));
    site.run(&site.operator, "apps.lock", &json!({"app": "shop", "message": "sale"}));

    let shop = site.world.done(&site.ci, "apps.get", &json!({"app": "shop"}));
    assert_eq!(shop["history"][0]["tokenName"], "ci");
    assert!(shop["lock"]["lockedBy"].as_str().unwrap().starts_with("operator (token/"), "{shop}");
}

#[test]
fn previews_need_a_pattern_which_covers_nothing_else() {
    let mut site = Site::new();
    let mut preview = app("shop-pr-12", json!({}));
    preview["expires"] = json!("3d");
    let previews = site.world.token("previews", "app:shop-pr-*", "").0;
    site.succeed(&previews, "apps.up", &preview);
    site.assert_denied("apps.up", &preview, "app:shop");

    site.ci = previews;
    for other in ["shop", "shop-pr", "shop-prod", "shop-pr-1--x"] {
        site.assert_denied("apps.up", &app(other, json!({})), "app:shop-pr-*");
    }
    site.assert_denied("apps.up", &app("shop-pr-13", with_secret("shop--key")), "secret");
}

#[test]
fn a_preview_gets_a_host_below_productions_and_expires_with_its_secret() {
    let mut site = Site::new();
    let previews = site.world.token("previews", "app:shop-pr-*", "").0;
    let preview = |web: Value| {
        let mut document = app("shop-pr-12", web);
        document["expires"] = json!("1m");
        document
    };

    let web = routed("shop.test", "/");
    site.world.done(&site.ci, "apps.up", &app("shop", web.clone()));
    site.world.done(&site.ci, "apps.lock", &json!({"app": "shop", "message": "sale"}));
    site.world.call(&previews, "apps.up", &preview(web), true).unwrap();

    site.world.done(&previews, "secrets.set", &json!({"secret": "shop-pr-12--key", "value": "v"}));
    site.succeed(&previews, "apps.up", &preview(with_secret("shop-pr-12--key")));
    // Each call lets 24 seconds pass.
    for _ in 0..3 {
        site.run(&previews, "apps.list", &json!({}));
    }
    for list in ["apps.list", "secrets.list"] {
        assert_eq!(site.world.done(&previews, list, &json!({}))["items"], json!([]), "{list}");
    }
}

#[test]
fn the_role_needs_a_valid_pattern() {
    let world = World::new();
    let refusal = |role: &str| {
        let input = json!({"name": "ci", "secretSha256": "0".repeat(64), "roles": [role]});
        world.call(&admin(), "apiTokens.create", &input, false).unwrap_err().code
    };
    for role in ["app:", "app:*", "app:-*", "app:shop*", "app:a-*-b", "app:a--b"] {
        assert_eq!(refusal(role), Code::InvalidInput, "{role}");
    }
}

#[test]
fn it_keeps_the_labels_that_an_operator_has_deployed_and_adds_none() {
    let site = Site::new();
    let deploy = |caller: &Caller, labels: &str| {
        let web = format!(
            "image: 'web:1', labels: [{labels}], x-palisade: {{update: {{minHealthy: 0s}}}}"
        );
        let files = json!({"compose.yaml": format!("services: {{web: {{{web}}}}}")});
        site.succeed(caller, "apps.deploy", &json!({"app": "shop", "files": files}));
        let mut workload =
            site.world.done(caller, "workloads.get", &json!({"workload": "shop-web"}));
        workload["spec"]["task"]["container"]["labels"].take()
    };
    assert_eq!(deploy(&site.operator, "tier=web"), json!({"tier": "web"}));
    assert_eq!(deploy(&site.ci, "tier=web, proxy=on"), json!({"tier": "web"}));

    let by_hand = app("shop", json!({"task": {"container": {"labels": {"proxy": "on"}}}}));
    let refusal = site.world.call(&site.ci, "apps.up", &by_hand, false).unwrap_err();
    assert!(refusal.detail.contains("the label proxy"), "{refusal:?}");
}
