//! How each method is tried: with inputs that lead to what is of another tenant.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::world::{INTRUDER, Things, VICTIM};

/// What is to be answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// It is denied, or there is no such thing.
    Refused,
    /// It is refused, or the input is not one.
    Invalid,
    /// What is the caller's own, or everybody's.
    Own,
}

/// A way to try a method.
#[derive(Clone, Debug)]
pub struct Case {
    pub input: Value,
    pub expect: Expect,
}

const NO_SECRET: &str = "0000000000000000000000000000000000000000000000000000000000000000";

fn refused(inputs: impl IntoIterator<Item = Value>) -> Vec<Case> {
    inputs.into_iter().map(|input| Case { input, expect: Expect::Refused }).collect()
}

fn one(expect: Expect, input: Value) -> Vec<Case> {
    vec![Case { input, expect }]
}

/// A thing by each of its names, without a tenant, with its own, and with none.
fn of(field: &str, names: &[&str], extra: &Value) -> Vec<Case> {
    let tenants = [None, Some(VICTIM), Some("")];
    let with = |name: &str, tenant: Option<&str>| {
        let mut input = extra.clone();
        input[field] = json!(name);
        if let Some(tenant) = tenant {
            input["tenant"] = json!(tenant);
        }
        input
    };
    refused(names.iter().flat_map(|name| tenants.map(|tenant| with(name, tenant))))
}

/// A list: the own part of it, and that of others.
fn list(own: Expect, extra: impl IntoIterator<Item = Value>) -> Vec<Case> {
    let mut cases = refused([json!({"tenant": VICTIM}), json!({"tenant": ""})]);
    cases.extend(refused(extra));
    cases.push(Case { input: json!({}), expect: own });
    cases.push(Case { input: json!({"tenant": null}), expect: own });
    cases
}

fn workloads(victim: &Things, all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let names = ["ledger", victim.workload.as_str()];
    for method in ["get", "start", "stop", "restart", "remove"] {
        let name: &'static str = match method {
            "get" => "workloads.get",
            "start" => "workloads.start",
            "stop" => "workloads.stop",
            "restart" => "workloads.restart",
            _ => "workloads.remove",
        };
        all.insert(name, of("workload", &names, &json!({})));
    }
    for name in [
        "workloads.history",
        "workloads.versions",
        "workloads.verdict",
        "workloads.pause",
        "workloads.resume",
        "workloads.promote",
    ] {
        all.insert(name, of("workload", &names, &json!({})));
    }
    all.insert("workloads.rollback", of("workload", &names, &json!({"to": 1})));
    all.insert("workloads.scale", of("workload", &names, &json!({"count": 7})));
    let task = json!({"command": ["/bin/true"]});
    let mut apply = of("workload", &["ledger"], &json!({"name": "ledger", "task": task}));
    // Without a tenant it would be one of the caller's own, which has that name too.
    apply.retain(|case| case.input.get("tenant").is_some());
    let strange = json!({"workload": victim.workload, "name": "mine", "task": task});
    apply.extend(one(Expect::Invalid, strange));
    all.insert("workloads.apply", apply);
    all.insert("workloads.list", list(Expect::Own, [json!({"pool": "default", "tenant": VICTIM})]));

    let first = &victim.instances[0];
    let names = [first["id"].as_str().unwrap(), first["name"].as_str().unwrap()];
    all.insert("instances.history", of("instance", &names, &json!({})));
    let explained = ["ledger", &victim.workload, names[0], names[1], "vault-1", &victim.node];
    all.insert("timeline.get", of("name", &explained, &json!({})));
    all.insert("instances.get", of("instance", &names, &json!({})));
    all.insert("instances.setGrace", of("instance", &names, &json!({"seconds": 1})));
    all.insert("instances.signal", of("instance", &names, &json!({"signal": "HUP"})));
    all.insert("instances.logs", of("instance", &names, &json!({"tail": 5})));
    let by = [
        json!({"workload": "ledger"}),
        json!({"workload": victim.workload}),
        json!({"node": "vault-1"}),
        json!({"node": victim.node}),
        json!({"node": "no-such-node"}),
    ];
    all.insert("usage.get", list(Expect::Own, by.clone()));
    let mut past = of("workload", &["ledger", &victim.workload], &json!({}));
    past.extend(of("instance", &names, &json!({})));
    past.extend(of("node", &["vault-1", &victim.node], &json!({})));
    all.insert("usage.history", past);
    for method in ["usage.routes", "logs.requests"] {
        all.insert(method, of("workload", &["ledger", &victim.workload], &json!({})));
    }
    let mut logs = of("workload", &["ledger", &victim.workload], &json!({}));
    logs.extend(of("instance", &names, &json!({})));
    all.insert("logs.search", logs);
    all.insert("tunnels.exec", of("instance", &names, &json!({})));
    all.insert("tunnels.execWith", of("instance", &names, &json!({"user": "root"})));
    all.insert("tunnels.files", of("instance", &names, &json!({})));
    all.insert("tunnels.forward", of("instance", &names, &json!({"port": "80"})));
    all.insert("instances.list", list(Expect::Own, by));

    all.insert("volumes.list", list(Expect::Own, []));
    all.insert("volumes.get", of("volume", &["ledger-1.data"], &json!({})));
    all.insert("volumes.remove", of("volume", &["ledger-1.data"], &json!({"force": true})));
}

fn volumes(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    for method in [
        "volumes.move",
        "volumes.promote",
        "volumes.backup",
        "volumes.backups",
        "volumes.switch",
        "volumes.undelete",
        "volumes.export",
    ] {
        all.insert(method, of("volume", &["ledger-1.data"], &json!({})));
    }
    all.insert("volumes.send", of("volume", &["ledger-1.data"], &json!({"job": "jb_1"})));
    // Without a tenant, these would be for a volume of the caller's own.
    for method in ["volumes.restore", "volumes.import", "volumes.findBackups"] {
        all.insert(
            method,
            refused(
                [VICTIM, ""].map(|tenant| json!({"volume": "ledger-1.data", "tenant": tenant})),
            ),
        );
    }
    all.insert("volumeStores.list", refused([json!({})]));
    all.insert(
        "volumeStores.set",
        refused([json!({"store": "mine", "url": "/etc", "password": "x"})]),
    );
    for method in ["volumeStores.remove", "volumeStores.get", "volumeStores.survey"] {
        all.insert(method, refused([json!({"store": "default"})]));
    }
}

fn uploads(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let digest = format!("sha256:{NO_SECRET}");
    all.insert("uploads.list", list(Expect::Own, []));
    for method in ["uploads.get", "uploads.send", "uploads.complete", "uploads.remove"] {
        all.insert(method, of("digest", &[&digest], &json!({})));
    }
    all.insert("uploads.builders", refused([json!({"tenant": VICTIM}), json!({"tenant": ""})]));
    let build = |tenant| json!({"app": "shop", "node": "vault-1", "tenant": tenant});
    all.insert("uploads.build", refused([build(VICTIM), build("")]));
    all.insert("uploads.platforms", refused([json!({"tenant": VICTIM})]));
    let begin = |tenant| json!({"digest": digest, "name": "web", "tenant": tenant});
    all.insert("uploads.begin", refused([begin(VICTIM), begin("")]));
    let restore =
        |tenant| json!({"uploads": [{"digest": digest, "name": "web"}], "tenant": tenant});
    all.insert("uploads.restore", refused([restore(VICTIM), restore("")]));
}

fn services(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    all.insert("services.list", list(Expect::Own, []));
    all.insert("services.prometheus", list(Expect::Own, []));
    all.insert("services.get", of("service", &["ledger"], &json!({})));
    let (node, bundle) = (json!({"node": "vault-1"}), json!({"bundle": "base"}));
    for (name, input) in [
        ("bundles.list", json!({})),
        ("bundles.get", bundle.clone()),
        ("bundles.apply", json!({"name": "base"})),
        ("bundles.remove", bundle),
        ("bundles.assign", json!({"bundle": "base", "all": true})),
        ("bundles.unassign", json!({"bundle": "base", "all": true})),
        ("pins.list", json!({})),
        ("pins.set", json!({"node": "vault-1", "provision": "db", "from": "shared-1"})),
        ("pins.remove", json!({"node": "vault-1", "provision": "db"})),
        ("plans.get", node.clone()),
        ("plans.dependents", node),
        ("plans.preview", json!({"node": "vault-1", "bundle": {"name": "base"}})),
    ] {
        all.insert(name, refused([input]));
    }
}

fn network(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    all.insert("addresses.list", list(Expect::Own, []));
    for name in ["network.get", "network.enable", "network.disable", "network.check"] {
        all.insert(name, refused([json!({})]));
    }
}

fn ingress(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    for name in ["routes.list", "routes.certificates", "domains.list"] {
        all.insert(name, list(Expect::Own, []));
    }
    for name in ["routes.removeCertificate", "routes.renewCertificate"] {
        all.insert(name, of("name", &["ledger.test"], &json!({})));
    }
    let upload = |tenant| json!({"tenant": tenant, "chain": "x", "key": "x"});
    all.insert("routes.addCertificate", refused([VICTIM, ""].map(upload)));
    all.insert("ingress.ca", refused([VICTIM, ""].map(|tenant| json!({"tenant": tenant}))));
    for (name, input) in [
        ("ingress.get", json!({})),
        ("ingress.enable", json!({})),
        ("ingress.disable", json!({})),
        ("ingress.setEab", json!({"keyId": "id", "key": "a2V5"})),
        ("ingress.setDns", json!({"domain": "ledger.test", "hook": "hook"})),
        ("ingress.setAddress", json!({"address": "192.0.2.100"})),
        ("ingress.removeAddress", json!({"address": "192.0.2.100"})),
        ("ingress.removeDns", json!({"domain": "ledger.test"})),
        ("domains.grant", json!({"domain": "ledger.test", "to": INTRUDER})),
        ("domains.revoke", json!({"domain": "ledger.test"})),
    ] {
        all.insert(name, refused([input]));
    }
}

fn pools(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    for name in ["pools.list", "pools.usage", "reservations.list", "offers.list"] {
        all.insert(name, list(Expect::Own, []));
    }
    for name in ["dailyUsage.list", "dailyUsage.export"] {
        all.insert(name, list(Expect::Own, []));
    }
    all.insert("pools.get", of("name", &["default"], &json!({})));
    let mut pending = refused([json!({"name": "default", "tenant": VICTIM})]);
    pending.extend(one(Expect::Own, json!({"name": "default"})));
    all.insert("pools.pending", pending);
    for name in ["pools.apply", "pools.remove", "pools.fit"] {
        all.insert(name, refused([json!({"name": "default"})]));
    }
    for name in ["rebalance.plan", "rebalance.run"] {
        all.insert(name, refused([json!({})]));
    }
    let amount = |to: &str| json!({to: INTRUDER, "cpu": "1", "memory": "1G", "ttlSeconds": 60, "pool": "default"});
    all.insert("reservations.create", refused([amount("holder")]));
    all.insert("reservations.remove", of("reservation", &["rsv_1"], &json!({})));
    all.insert("offers.create", of("pool", &["default"], &amount("to")));
    for name in ["offers.accept", "offers.withdraw"] {
        all.insert(name, of("offer", &["ofr_1"], &json!({})));
    }
}

fn bare_metal(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let bmc = json!({"url": "https://bmc.test", "username": "a", "password": {"secret": "s"}});
    all.insert("metal.apply", refused([json!({"name": "m", "owner": INTRUDER, "bmc": bmc})]));
    all.insert("metal.remove", refused([json!({"name": "m"})]));
    for name in [
        "metal.get",
        "metal.refresh",
        "metal.powerOn",
        "metal.powerOff",
        "metal.powerCycle",
        "metal.networkBoot",
        "metal.retire",
        "signers.get",
        "signers.revoke",
        "signers.remove",
        "images.get",
        "images.remove",
        "profiles.get",
        "profiles.remove",
        "workflows.get",
        "workflows.cancel",
    ] {
        all.insert(name, of("name", &["m"], &json!({})));
    }
    for name in ["metal.list", "signers.list", "images.list", "profiles.list", "workflows.list"] {
        all.insert(name, list(Expect::Own, []));
    }
    let key = "MCowBQYDK2VwAyEARsFhuFw+cM8hPyyE85dO4iNyKebPhaaDN1UyCRQe0vA=";
    let signers =
        [VICTIM, ""].map(|tenant| json!({"name": "s", "tenant": tenant, "publicKey": key}));
    all.insert("signers.add", refused(signers));
    let signature = format!("{}==", "A".repeat(86));
    let image = json!({"url": "https://images.test/a", "sha256": NO_SECRET, "signature": signature, "signer": "s"});
    all.insert("images.apply", of("name", &["i"], &image));
    all.insert("profiles.apply", of("name", &["p"], &json!({"image": "i"})));
    all.insert("workflows.start", of("name", &["m"], &json!({"profile": "p", "eraseDisk": true})));
}

fn providers(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let flavors = json!([{"name": "small", "offer": "small", "image": "debian-12"}]);
    let pool =
        json!({"name": "p", "owner": INTRUDER, "account": "a", "max": 1, "flavors": flavors});
    all.insert("providerPools.apply", refused([pool]));
    let server = json!({"machine": "m", "name": "p", "serverId": "1"});
    all.insert("providerPools.adopt", refused([server]));
    all.insert("providerAccounts.apply", refused([json!({"name": "a", "provider": "none"})]));
    for name in ["providerAccounts.list", "providerPools.list"] {
        all.insert(name, refused([json!({})]));
    }
    for name in [
        "providerAccounts.get",
        "providerAccounts.offers",
        "providerAccounts.check",
        "providerAccounts.remove",
        "providerPools.get",
        "providerPools.remove",
    ] {
        all.insert(name, refused([json!({"name": "a"})]));
    }
    all.insert("machines.create", of("machine", &["m"], &json!({"pool": "p"})));
    for name in ["machines.get", "machines.start", "machines.stop", "machines.remove"] {
        all.insert(name, of("machine", &["m"], &json!({})));
    }
    for name in ["machines.list", "machines.usage", "machines.pools"] {
        all.insert(name, list(Expect::Own, []));
    }
}

fn nodes(victim: &Things, all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let names = ["vault-1", victim.node.as_str(), "shared-1"];
    for name in ["nodes.get", "nodes.history", "nodes.cordon", "nodes.uncordon", "nodes.readmit"] {
        all.insert(name, of("node", &names, &json!({})));
    }
    for name in ["nodes.resources", "nodes.fix", "nodes.setCapacity", "nodes.setLabels"] {
        all.insert(name, of("node", &names, &json!({})));
    }
    all.insert("nodes.ping", of("node", &names, &json!({})));
    all.insert("nodes.remove", of("node", &names, &json!({"force": true})));
    all.insert("nodes.list", list(Expect::Own, [json!({"tenant": VICTIM, "phase": "ready"})]));
    let made = json!({"secretSha256": NO_SECRET, "tenant": VICTIM});
    all.insert("joinTokens.create", refused([made]));
    all.insert("joinTokens.list", list(Expect::Own, []));
    let revoke = of("token", &[victim.join_token.as_str()], &json!({}));
    all.insert("joinTokens.revoke", revoke);
}

fn jobs(victim: &Things, all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let ids = [victim.job.as_str()];
    for name in ["jobs.get", "jobs.steps", "jobs.cancel", "jobs.rerun"] {
        all.insert(name, of("job", &ids, &json!({})));
    }
    all.insert("jobs.logs", of("job", &ids, &json!({"step": "task"})));
    all.insert("jobs.attach", of("job", &ids, &json!({"step": "task"})));
    all.insert("jobs.list", list(Expect::Own, [json!({"job": victim.job})]));
    let steps = json!([{"name": "task", "task": {"command": ["true"]}}]);
    let pipeline = |tenant| json!({"name": "nightly", "tenant": tenant, "steps": steps, "schedule": {"cron": "@daily"}});
    for name in ["jobs.run", "schedules.apply"] {
        all.insert(name, refused([VICTIM, ""].map(pipeline)));
    }
    apps(all);
    all.insert("schedules.list", list(Expect::Own, []));
    all.insert("schedules.run", of("name", &["nightly"], &json!({})));
    for name in ["schedules.get", "schedules.pause", "schedules.resume", "schedules.remove"] {
        all.insert(name, of("name", &["nightly"], &json!({})));
    }
    for name in ["instances.start", "instances.stop", "instances.restart", "instances.rebuild"] {
        let mut cases = of("workload", &["ledger", &victim.workload], &json!({}));
        cases.extend(refused(victim.instances.iter().map(|one| json!({"instances": [one["id"]]}))));
        all.insert(name, cases);
    }
    let spec = json!({"name": "ledger", "task": {"command": ["true"]}});
    let deploy = |tenant| json!({"workload": "ledger", "tenant": tenant, "spec": spec});
    all.insert("workloads.deploy", refused([VICTIM, ""].map(deploy)));
    for name in ["nodes.drain", "nodes.drainPlan"] {
        all.insert(name, of("node", &["vault-1", &victim.node, "shared-1"], &json!({})));
    }
    let target = json!({"nodes": ["vault-1"]});
    let upgrade =
        json!({"url": "http://127.0.0.1:9/palisade", "sha256": NO_SECRET, "target": target});
    for (name, input) in [
        ("fleet.run", json!({"command": ["true"], "target": target})),
        ("fleet.reboot", json!({ "target": target })),
        ("fleet.list", json!({})),
        ("fleet.get", json!({ "operation": victim.job })),
        ("fleet.results", json!({ "operation": victim.job })),
        ("agents.upgrade", upgrade),
    ] {
        all.insert(name, refused([input]));
    }
}

fn apps(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let web = json!({"name": "web", "task": {"command": ["true"]}});
    let app = |tenant| json!({"app": "books", "tenant": tenant, "workloads": [web]});
    all.insert("apps.up", refused([VICTIM, ""].map(app)));
    let image = json!({"name": "web", "task": {"image": "web"}});
    let pull = |tenant| json!({"app": "books", "tenant": tenant, "services": [image]});
    all.insert("apps.pull", refused([VICTIM, ""].map(pull)));
    all.insert("apps.defaults", list(Expect::Own, []));
    all.insert("apps.exchange", of("app", &["books"], &json!({"volume": "books_dir"})));
    all.insert("apps.recordFiles", of("app", &["books"], &json!({})));
    all.insert("apps.compare", of("app", &["books"], &json!({"volume": "books_dir"})));
    all.insert("apps.run", of("app", &["books"], &json!({"service": "web"})));
    all.insert("apps.lock", of("app", &["books"], &json!({"message": "closed"})));
    all.insert("apps.clone", of("from", &["books"], &json!({"app": "copy"})));
    all.insert("apps.permit", of("app", &["books"], &json!({"permit": ["network"]})));
    all.insert("apps.restorePlan", of("app", &["books"], &json!({})));
    all.insert("apps.variableValues", of("app", &["books"], &json!({})));
    all.insert("apps.leftovers", of("app", &["books"], &json!({})));
    all.insert("apps.password", of("app", &["books"], &json!({})));
    all.insert("apps.verify", of("app", &["books"], &json!({})));
    all.insert("apps.unlock", of("app", &["books"], &json!({})));
    all.insert("apps.list", list(Expect::Own, []));
    for (name, input) in [
        ("apps.deploy", json!({})),
        ("apps.setVariables", json!({"set": {"A": "1"}})),
        (
            "apps.findCompose",
            json!({"document": {"workloads": [{"name": "web", "task": {"image": "web"}}]}}),
        ),
        ("apps.convert", json!({"project": {}})),
        ("apps.stage", json!({"project": {}, "record": "", "secrets": []})),
    ] {
        // Without a tenant, these are about a new app of the caller's.
        all.insert(name, of("app", &["books"], &input).split_off(1));
    }
    for name in
        ["apps.project", "apps.variables", "apps.snapshot", "apps.snapshots", "apps.setSnapshots"]
    {
        all.insert(name, of("app", &["books"], &json!({})));
    }
    all.insert("apps.setSnapshotMode", of("app", &["books"], &json!({"mode": "plain"})));
    all.insert("apps.deleteSnapshot", of("app", &["books"], &json!({"snapshot": "s0000001"})));
    for name in ["apps.get", "apps.document", "apps.images", "apps.rollback", "apps.down"] {
        all.insert(name, of("app", &["books"], &json!({})));
    }
}

fn commands(victim: &Things, all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let ids = [victim.command.as_str()];
    all.insert("commands.get", of("command", &ids, &json!({})));
    all.insert("commands.cancel", of("command", &ids, &json!({})));
    let by = [
        json!({"node": "vault-1"}),
        json!({"node": victim.node}),
        json!({"node": "shared-1"}),
        json!({"node": "no-such-node"}),
        json!({"kind": "agent.ping", "tenant": VICTIM}),
    ];
    all.insert("commands.list", list(Expect::Own, by));
}

fn cluster(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let address = "10.0.0.4:7411";
    for (name, input) in [
        ("cluster.addReplica", json!({"csr": "x", "peerAddr": address, "apiAddr": address})),
        ("cluster.backup", json!({})),
        ("cluster.backups", json!({})),
        ("cluster.risks", json!({})),
        (
            "appBackups.read",
            json!({"app": "shop", "source": {"lineage": "l", "url": "/nowhere", "password": "p"}}),
        ),
        ("appBackups.restore", json!({"readJob": "job_none"})),
        ("backupSetting.get", json!({})),
        ("backupSetting.coverage", json!({})),
        ("backupSetting.set", json!({})),
        ("backupSetting.disable", json!({})),
        ("backupSetting.saveUploads", json!({})),
        ("rebuild.get", json!({})),
        ("rebuild.start", json!({})),
        ("rebuild.finish", json!({})),
        ("cluster.drain", json!({"replica": 1})),
        ("cluster.links", json!({})),
        ("cluster.removeReplica", json!({"replica": 1})),
        ("cluster.setAddress", json!({"replica": 1, "apiAddr": address})),
        ("cluster.shards", json!({})),
        ("cluster.status", json!({})),
        ("cluster.transferLeader", json!({})),
        ("system.selfCheck", json!({})),
    ] {
        all.insert(name, refused([input]));
    }
    let key = NO_SECRET;
    for (name, input) in [
        ("telemetry.set", json!({"name": "all", "logLevel": "debug"})),
        ("telemetry.remove", json!({"name": "all"})),
        ("hostConfigs.apply", json!({"pool": "default", "modules": ["nbd"]})),
        ("hostConfigs.retry", json!({"pool": "default"})),
        ("hostConfigs.remove", json!({"pool": "default"})),
        ("hostConfigs.get", json!({"pool": "default"})),
        ("hostConfigs.list", json!({})),
        ("joinAllowlist.add", json!({"id": "a"})),
        ("joinAllowlist.remove", json!({"id": "a"})),
        ("joinAllowlist.list", json!({})),
        ("telemetry.list", json!({})),
        ("telemetry.nodes", json!({})),
        ("telemetry.targets", json!({})),
        ("pki.status", json!({})),
        ("pki.certificates", json!({})),
        ("pki.rotate", json!({})),
        ("pki.advance", json!({"force": true, "phase": "adding", "rotation": 1})),
        ("pki.abort", json!({})),
        ("pki.revoke", json!({"key": key})),
        ("pki.revocations", json!({})),
        ("pki.revocation", json!({"key": key})),
    ] {
        all.insert(name, refused([input]));
    }
    all.insert("cluster.trust", one(Expect::Own, json!({})));
    all.insert("system.version", one(Expect::Own, json!({})));
}

/// Who may do what in another tenant.
fn access(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let bot = "ledger-bot";
    all.insert("principals.create", refused([json!({"name": "mine", "tenant": VICTIM})]));
    all.insert("principals.list", list(Expect::Own, []));
    all.insert("principals.get", of("principal", &[bot, "admin"], &json!({})));
    all.insert("principals.update", refused([json!({"principal": bot, "disabled": true})]));
    all.insert("principals.remove", refused([json!({"principal": bot})]));
    all.insert(
        "roleBindings.create",
        of("principal", &[bot, "nobody"], &json!({"role": "viewer"})),
    );
    let by = [json!({"principal": bot, "tenant": VICTIM})];
    let mut listed = list(Expect::Own, by);
    listed.extend(one(Expect::Own, json!({"principal": bot})));
    all.insert("roleBindings.list", listed);
    let bound = format!("{bot}.operator.{VICTIM}");
    for name in ["roleBindings.get", "roleBindings.remove"] {
        all.insert(name, of("binding", &[bound.as_str()], &json!({})));
    }
    let actions = json!(["compute:workloads:scale"]);
    all.insert("roles.create", refused([json!({"name": "mine", "actions": actions})]));
    all.insert("roles.list", one(Expect::Own, json!({})));
    all.insert("roles.get", one(Expect::Own, json!({"role": "operator"})));
    all.insert("roles.update", refused([json!({"role": "viewer", "actions": actions})]));
    all.insert("roles.remove", refused([json!({"role": "viewer"})]));
}

fn sign_in(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    all.insert("identityProviders.list", refused([json!({})]));
    for name in ["identityProviders.get", "identityProviders.set", "identityProviders.remove"] {
        all.insert(name, refused([json!({"provider": "corp"})]));
    }
    let rule = json!({"provider": "corp", "claims": ["groups=mine"], "role": "viewer"});
    all.insert("signinRules.create", of("name", &["mine"], &rule));
    all.insert("signinRules.list", list(Expect::Own, []));
    all.insert("signinRules.remove", of("rule", &["team", &format!("team.{VICTIM}")], &json!({})));
    all.insert("signin.choices", one(Expect::Own, json!({})));
    all.insert("signin.logout", one(Expect::Invalid, json!({"token": 1})));
    for name in ["signin.begin", "signin.finish", "signin.device", "signin.poll", "signin.jwt"] {
        all.insert(name, one(Expect::Invalid, json!({"provider": "corp"})));
    }
}

fn tenants(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let own = || one(Expect::Own, json!({"tenant": INTRUDER}));
    all.insert("tenants.list", list(Expect::Own, []));
    for name in ["tenants.get", "tenants.usage", "tenants.limits"] {
        let mut cases = refused([VICTIM, ""].map(|tenant| json!({"tenant": tenant})));
        cases.extend(own());
        all.insert(name, cases);
    }
    // Nobody grants his own tenant anything either.
    let both = |extra: &Value| {
        refused([VICTIM, INTRUDER, ""].map(|tenant| {
            let mut input = extra.clone();
            input["tenant"] = json!(tenant);
            input
        }))
    };
    all.insert("tenants.create", refused(["mine", VICTIM].map(|name| json!({"name": name}))));
    all.insert("tenants.update", both(&json!({"quotas": {"instances": 1000}})));
    all.insert("tenants.setLimits", both(&json!({"requireCpu": false})));
    all.insert("tenants.setIsolation", both(&json!({"enabled": false})));
    all.insert("tenants.setDefaultIsolation", refused([json!({"enabled": false})]));
    all.insert("tenants.suspend", both(&json!({"reason": "mine"})));
    all.insert("tenants.resume", both(&json!({})));
    all.insert("tenants.remove", both(&json!({"force": true})));
}

/// Of a secret of another tenant, of the cluster's keys, and of values that are not the caller's to set.
fn secrets(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let names = ["ledger-password"];
    let mut set = of("secret", &names, &json!({"value": "mine"}));
    // Without a tenant it would be one of the caller's own.
    set.retain(|case| case.input.get("tenant").is_some());
    all.insert("secrets.set", set);
    all.insert("secrets.get", of("secret", &names, &json!({})));
    all.insert("secrets.remove", of("secret", &names, &json!({})));
    all.insert("secrets.list", list(Expect::Own, []));
    for name in ["sshCa.get", "sshCa.create", "sshCa.rotate", "sshCa.remove"] {
        all.insert(name, refused([json!({})]));
    }
    let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINdamAGCsQq31Uv+08lkBzoO4XLz2qYjJa8CGmj3B1Ea";
    let sign = ["vault-1", "shared-1"].map(|node| json!({"node": node, "publicKey": key}));
    all.insert("sshCa.sign", refused(sign));
    for name in ["identity.get", "identity.export", "identity.rotate", "identity.disable"] {
        all.insert(name, refused([json!({})]));
    }
    all.insert("identity.enable", refused([json!({"issuer": "https://id.example.com"})]));
    all.insert("secretKeys.list", refused([json!({})]));
    all.insert("secretKeys.rotate", refused([json!({})]));
}

/// Of what waits for approval in another tenant, and of what that one asks to be approved.
fn approvals(victim: &Things, all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let ids = [victim.approval.as_str()];
    all.insert("approvals.get", of("approval", &ids, &json!({})));
    all.insert("approvals.approve", of("approval", &ids, &json!({"digest": NO_SECRET})));
    for name in ["approvals.reject", "approvals.withdraw"] {
        all.insert(name, of("approval", &ids, &json!({"reason": "mine"})));
    }
    all.insert("approvals.list", list(Expect::Own, [json!({"state": "held", "tenant": VICTIM})]));
    let call = |input: Value| json!([{"method": "workloads.remove", "input": input}]);
    let strange = call(json!({"workload": "ledger", "tenant": VICTIM}));
    let own = call(json!({"workload": victim.workload}));
    all.insert(
        "approvals.create",
        refused([
            json!({"tenant": VICTIM, "calls": call(json!({"workload": "ledger"}))}),
            json!({"tenant": "", "calls": call(json!({"workload": "ledger"}))}),
            json!({"calls": strange}),
            json!({"calls": own}),
        ]),
    );
    all.insert("approvalPolicies.list", list(Expect::Own, []));
    let mut shown = refused([VICTIM, "_", ""].map(|tenant| json!({"tenant": tenant})));
    shown.extend(one(Expect::Own, json!({"tenant": INTRUDER})));
    all.insert("approvalPolicies.get", shown);
    let set = ["_", VICTIM].map(|tenant| json!({"tenant": tenant, "mode": "off"}));
    all.insert("approvalPolicies.set", refused(set));
}

/// Of a subscription of another tenant, and of one that would be sent its events.
fn subscriptions(all: &mut BTreeMap<&'static str, Vec<Case>>) {
    let names = ["ledger-pager"];
    let secret = format!("whsec_{}", "A".repeat(32));
    let made = json!({"url": "https://mine.test/", "secret": secret});
    let mut create = of("name", &["mine"], &made);
    create.extend(of("name", &names, &json!({"sink": "mine@1"})));
    create.extend(refused([json!({
        "name": "spy", "url": "https://mine.test/", "secret": secret, "ofTenant": VICTIM, "tenant": "",
    })]));
    // Without a tenant it would be one of the caller's own.
    create.retain(|case| case.input.get("tenant").is_some());
    create.extend(one(
        Expect::Invalid,
        json!({
            "name": "spy", "url": "https://mine.test/", "secret": secret, "ofTenant": VICTIM,
        }),
    ));
    all.insert("subscriptions.create", create);
    let notify = json!({"name": "spy", "channel": "slack", "url": "https://mine.test/"});
    all.insert("notifications.set", refused([notify]));
    all.insert("subscriptions.list", list(Expect::Own, []));
    for name in [
        "subscriptions.get",
        "subscriptions.deliveries",
        "subscriptions.remove",
        "subscriptions.pause",
        "subscriptions.resume",
        "subscriptions.test",
        "deadLetters.list",
        "deadLetters.replay",
    ] {
        all.insert(name, of("subscription", &names, &json!({})));
    }
    all.insert("deadLetters.drop", of("subscription", &names, &json!({"lost": 1})));
    let url = json!({"url": "https://mine.test/"});
    all.insert("subscriptions.update", of("subscription", &names, &url));
    all.insert("subscriptions.rotate", of("subscription", &names, &json!({"secret": secret})));
}

/// The ways to try each method, by its name.
pub fn fixtures(victim: &Things) -> BTreeMap<&'static str, Vec<Case>> {
    let mut all = BTreeMap::new();
    workloads(victim, &mut all);
    nodes(victim, &mut all);
    services(&mut all);
    uploads(&mut all);
    volumes(&mut all);
    ingress(&mut all);
    network(&mut all);
    pools(&mut all);
    providers(&mut all);
    bare_metal(&mut all);
    commands(victim, &mut all);
    jobs(victim, &mut all);
    cluster(&mut all);
    access(&mut all);
    sign_in(&mut all);
    tenants(&mut all);
    secrets(&mut all);
    approvals(victim, &mut all);
    subscriptions(&mut all);
    let numbered = || {
        let mut cases = list(Expect::Own, [json!({"tenant": VICTIM, "from": 0})]);
        cases.extend(one(Expect::Own, json!({"from": 0, "limit": 1000})));
        cases.extend(one(Expect::Own, json!({"cursor": "0@memory"})));
        cases
    };
    all.insert("events.list", numbered());
    all.insert("audit.list", numbered());
    for name in ["audit.verify", "audit.key", "audit.checkpoints"] {
        all.insert(name, refused([json!({})]));
    }
    all.insert("audit.export", refused([json!({}), json!({"from": 1, "to": 1})]));
    let token = json!({"secretSha256": NO_SECRET, "name": "mine", "roles": ["operator"]});
    let of_tenant = |tenant: &str| {
        let mut token = token.clone();
        token["tenant"] = json!(tenant);
        token
    };
    let of_bot = json!({"secretSha256": NO_SECRET, "name": "mine", "principal": "ledger-bot"});
    all.insert("apiTokens.create", refused([token.clone(), of_tenant(VICTIM), of_bot]));
    all.insert("apiTokens.list", refused([json!({})]));
    let revoke = ["ledger-operator", victim.api_token.as_str()];
    all.insert("apiTokens.revoke", refused(revoke.map(|name| json!({"token": name}))));
    let keep = [json!({"credentials": ["ledger-operator"]}), json!({"restored": true})];
    all.insert("auth.keep", refused(keep));
    all.insert("auth.whoami", one(Expect::Own, json!({})));
    let asked = json!({"action": "workloads.get", "resource": {"id": "ledger", "tenant": VICTIM}});
    all.insert("auth.canI", one(Expect::Own, asked));
    all
}
