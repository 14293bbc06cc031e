//! Creates the tenants and the provider pool, starts the operator's other tasks, and may remove a tenant later.
//!
//! The first cluster backup comes after all this, so no restore takes it back.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use palisade_contract::Principal;
use serde_json::{Value, json};

use super::{
    super::{
        super::nodes::now,
        Fleet,
        checks::Quota,
        cloud,
        rows::text,
        users::{join_token, token_request},
    },
    Activity, Session, Task, Tenant, apps, data, nodes, pair, pipelines, queue, routes, snapshots,
    specs::{CLOUD, CPU_MILLI, Kind, Template},
    sweeps, workloads,
};

const TENANTS: [&str; 2] = ["north", "south"];
/// How many kinds of workload one run has. With few, each meets the others and the faults more often.
const KINDS: usize = 3;
/// Enough for machines that join again and again.
const JOINS_MAX: usize = 100;

pub(super) async fn run(mut session: Session) {
    let operator = session.operator.clone();
    let created = session.require("joinTokens.create", token_request(JOINS_MAX)).await;
    session.fleet.token.get_or_init(|| join_token(&created));
    // Secrets can be set once the cluster has created its first key.
    let header = json!({ "secret": "ssh", "value": cloud::SSH_HEADER });
    session.require("secrets.set", header).await;
    if operator.has(Activity::Cloud) {
        create_pool(&mut session).await;
    }

    let has_tenants = operator.has(Activity::Workloads) || operator.has(Activity::Pipelines);
    if has_tenants {
        start_tenants(&mut session).await;
    } else if operator.has(Activity::Cloud) {
        nodes::start_visitor(&session);
    }
    let open = |name| operator.session(name, session.client.principal.clone());
    if operator.has(Activity::Apps) {
        apps::start(open("apps")).await;
    }
    if operator.has(Activity::Routes) {
        routes::start(open("routes")).await;
    }
    if operator.has(Activity::Snapshots) {
        snapshots::start(open("snapshots")).await;
    }
    if operator.has(Activity::Failover) {
        pair::start(open("pair"));
    }
    if operator.has(Activity::Queue) {
        operator.spawn(queue::run(open("queue")));
    }
    if operator.has(Activity::Sweeps) {
        operator.spawn(sweeps::run(open("sweeps")));
    }
    nodes::start(open("nodes"));
    if operator.has(Activity::Databases) || operator.plan.mix.loses_records() {
        operator.spawn(data::run(open("data")));
    }

    // Whatever has waited for its quota must start by itself.
    session.await_open_nodes().await;
    for tenant in TENANTS.into_iter().filter(|_| has_tenants) {
        session.fleet.checks().quotas.limits.remove(tenant);
        let quotas = json!({ "instances": null, "cpu": null });
        let _ = session.call("tenants.update", json!({ "tenant": tenant, "quotas": quotas })).await;
    }
}

/// The kinds of workload that both tenants have.
fn choose_kinds(session: &mut Session) -> Vec<Kind> {
    let operator = &session.operator;
    if !operator.has(Activity::Workloads) {
        return Vec::new();
    }
    // An exclusive instance shows that the early loss of a dead machine does not shorten its fencing.
    let required = operator.plan.kind.or(operator.has(Activity::Deaths).then_some(Kind::Exclusive));
    let mut kinds = Kind::ALL;
    session.random.shuffle(&mut kinds);
    kinds.sort_by_key(|kind| Some(*kind) != required);
    kinds[..KINDS].to_vec()
}

async fn start_tenants(session: &mut Session) {
    let operator = session.operator.clone();
    let store = json!({ "store": "default", "url": "/backups", "password": "simulated" });
    session.require("volumeStores.set", store).await;
    let kinds = choose_kinds(session);
    let has_network = kinds.contains(&Kind::Networked);
    if has_network {
        session.require("network.enable", json!({})).await;
        // Every node is an ingress node, so a rented one is still a peer when it is returned.
        session.require("ingress.enable", json!({})).await;
    }

    // With a visitor, the tenants stay out of the pool, because their instances would keep its machine.
    let is_about_network = operator.plan.kind == Some(Kind::Networked);
    let wants_visitor = kinds.is_empty() || is_about_network || (has_network && session.one_in(2));
    let has_cloud = operator.has(Activity::Cloud);
    for name in TENANTS {
        let may_rent = has_cloud && !wants_visitor;
        let template = |kind: &Kind| Template::new(*kind, name, may_rent, &mut session.random);
        let mut templates: Vec<Template> = kinds.iter().map(template).collect();
        templates.iter_mut().for_each(|template| template.has_network = has_network);
        let tenant = create_tenant(session, name, &templates).await;
        if has_network {
            let grant = json!({ "domain": format!("{name}.test"), "to": name });
            session.require("domains.grant", grant).await;
        }

        let open = |task: &str| operator.session(&format!("{name}/{task}"), tenant.author.clone());
        for template in templates {
            operator.start(workloads::Owner::new(
                open(template.kind.name()),
                tenant.clone(),
                template,
            ));
        }
        if operator.has(Activity::Pipelines) {
            operator.start(pipelines::Pipelines::new(open("jobs"), tenant.clone()));
        }
        if name == TENANTS[1] && session.one_in(3) {
            let session = operator.session(name, session.client.principal.clone());
            operator.start(Remover { session, tenant });
        }
    }
    if has_cloud && wants_visitor {
        nodes::start_visitor(session);
    }
}

async fn create_pool(session: &mut Session) {
    let account = json!({ "name": CLOUD, "provider": cloud::ID, "sshKeySecret": "ssh" });
    session.require("providerAccounts.apply", account).await;
    session.require("providerPools.apply", provider_pool()).await;
}

pub(super) fn provider_pool() -> Value {
    json!({
        "name": CLOUD,
        "account": CLOUD,
        "autoscale": true,
        "max": 2,
        "scaleDownAfterSeconds": 3,
        "flavors": [{ "name": "small", "offer": cloud::OFFER, "image": "simulated" }],
        "bootstrap": { "binaryUrl": "https://files.invalid/palisade", "sha256": "0".repeat(64) },
    })
}

/// Creates a tenant whose quota holds its first instances and little more.
async fn create_tenant(
    session: &mut Session,
    name: &'static str,
    templates: &[Template],
) -> Arc<Tenant> {
    let machines = session.fleet.machines().count() as u64;
    let first = |one: &Template| if one.kind == Kind::PerNode { machines } else { one.count };
    let instances = templates.iter().map(first).sum::<u64>() + session.random.within(1, 2);
    let cpu_milli = (instances + session.random.below(4)) * CPU_MILLI;
    session.fleet.checks().quotas.limits.insert(name.to_owned(), Quota { instances, cpu_milli });
    let quotas = json!({ "instances": instances, "cpu": cpu_milli as f64 / 1000.0 });
    session.require("tenants.create", json!({ "name": name, "quotas": quotas })).await;
    // The default that comes with the quota would go with it, and the next apply would restart each process.
    let limits = json!({ "tenant": name, "defaultCpu": CPU_MILLI as f64 / 1000.0 });
    session.require("tenants.setLimits", limits).await;
    // An isolated tenant cannot use host paths.
    session.require("tenants.setIsolation", json!({ "tenant": name, "enabled": false })).await;
    let author = create_principal(session, name, "author").await;
    let approver = create_principal(session, name, "approver").await;
    Arc::new(Tenant { name, author, approver, is_closing: false.into(), tasks: Arc::default() })
}

pub(super) async fn create_principal(session: &mut Session, tenant: &str, name: &str) -> Principal {
    let roles = vec!["tenant-admin".to_owned()];
    let token = json!({
        "name": format!("{tenant}-{name}"),
        "tenant": tenant,
        "roles": roles,
        "secretSha256": session.random.hex64(),
    });
    let created = session.require("apiTokens.create", token).await;
    Principal { name: format!("token/{}", text(&created, "/id")), roles, tenant: tenant.to_owned() }
}

/// Removes a tenant late in the run: first without force, which must lose nothing (`SAFE-3`), and then with it.
struct Remover {
    session: Session,
    tenant: Arc<Tenant>,
}

impl Task for Remover {
    async fn work(&mut self, _: bool) {
        let Self { session, tenant } = self;
        let at = session.operator.plan.length / 2;
        session.wait(Duration::MAX, |_| now() >= at).await;
        tenant.is_closing.store(true, Ordering::Relaxed);
        session.wait(Duration::MAX, |_| tenant.is_idle()).await;

        // The backup of a restored cluster may have the removal already.
        let own = json!({ "tenant": tenant.name });
        if session.require("tenants.get", own.clone()).await["state"] == "active" {
            remove_tenant(session, tenant.name).await;
        }
        let is_deleted = |tenant: Value| tenant["state"] == "deleted";
        let has_gone = |fleet: &Fleet| {
            fleet.read("tenants.get", own.clone()).is_some_and(|read| read.is_ok_and(is_deleted))
        };
        session.await_open_nodes().await;
        session.expect("quiet", "the tenant's deletion", has_gone).await;
        session.fleet.nodes.tell(|| format!("{:?}", session.fleet.read("tenants.get", own)));
    }
}

async fn remove_tenant(session: &mut Session, name: &str) {
    let own = json!({ "tenant": name });
    if !session.one_in(4) {
        // This leaves only volumes.
        remove_all(session, name, ("workloads.list", "workloads.remove"), "workload").await;
        let is_empty = |list: Vec<Value>| list.is_empty();
        let limit = Duration::from_secs(15);
        session
            .wait(limit, |fleet| fleet.list("workloads.list", own.clone()).is_some_and(is_empty))
            .await;
        remove_all(session, name, ("secrets.list", "secrets.remove"), "secret").await;
    }
    let snapshot = session.fleet.observe();
    let has_workloads =
        snapshot.workloads.iter().any(|(key, one)| key.0 == name && one.phase != "removing");
    let is_refused = session.call("tenants.remove", own.clone()).await.is_err();
    session.fleet.eyes.verify("SAFE-3", is_refused || !has_workloads, || {
        format!("tenant {name} was removed with its workloads, without force")
    });
    if is_refused {
        session.fleet.checks().data.released.insert(name.to_owned());
        session.require("tenants.remove", json!({ "tenant": name, "force": true })).await;
    }
}

async fn remove_all(
    session: &mut Session,
    tenant: &str,
    (list, remove): (&'static str, &'static str),
    field: &str,
) {
    let listed = session.require(list, json!({ "tenant": tenant })).await;
    for item in listed["items"].as_array().into_iter().flatten() {
        let _ = session.call(remove, json!({ field: item["name"], "tenant": tenant })).await;
    }
}
