//! The server's own module: the cluster, the version, events and the audit chain.

mod clock;
mod cluster;
mod members;
mod own_certificate;
mod records;
mod roles;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
};

use palisade_contract::{
    Catalog, Context, Error, Finding, Method, MethodContext, Module, Nothing, Registry, Resource,
    Result, Severity, Watched,
    api::{self, DoctorReport, ServerVersion, ShardsRequest, TrustBundle},
};
use palisade_state::{Role, Store, View, limits::IDEMPOTENCY_MAX, port::ClusterStatus};
use serde_json::Value;

use self::{
    cluster::{links, shards, status},
    records::{audit, events, time, verify},
};
use crate::{
    methods,
    pki::{Live, not_after_ms},
};

const CLUSTER_READ: &str = "compute:cluster:read";
/// What an operator of the cluster sees of it: the messages name things of all tenants.
pub(crate) const SYSTEM_READ: &str = "compute:system:read";
/// Allows `/metrics` and nothing else.
pub(crate) const METRICS_READ: &str = "compute:metrics:read";
const VERSION_READ: &str = "compute:version:read";
const TRUST_READ: &str = "compute:trust:read";
const EVENTS_READ: &str = "compute:events:read";
const AUDIT_READ: &str = "compute:audit:read";

const EXPIRY_WARNING_MS: u64 = 60 * 24 * 3600 * 1000;

#[derive(Default)]
struct Attached {
    modules: Vec<Weak<dyn Module>>,
    live: Option<Arc<Live>>,
    undeclared: Option<Finding>,
    reconciler_roles: BTreeMap<&'static str, Role>,
}

/// The module `server`.
pub struct ServerModule {
    version: String,
    attached: Arc<OnceLock<Attached>>,
}

impl ServerModule {
    /// For a program of this version.
    #[must_use]
    pub fn new(version: &str) -> Arc<Self> {
        Arc::new(Self { version: version.to_owned(), attached: Arc::default() })
    }

    /// Lets it see the other modules and the certificates of the moment, once the process is put together.
    pub(crate) fn attach(&self, registry: &Registry, live: &Arc<Live>) {
        let modules = registry.modules().iter().map(Arc::downgrade).collect();
        let attached = Attached {
            modules,
            live: Some(live.clone()),
            undeclared: methods::undeclared(registry, methods::TABLE),
            reconciler_roles: registry
                .reconcilers()
                .iter()
                .map(|reconciler| (reconciler.name(), reconciler.role()))
                .collect(),
        };
        if self.attached.set(attached).is_err() {
            tracing::warn!("the server module was attached twice");
        }
    }
}

/// All records of a kind that a tenant has, or that there are.
fn of_tenant(kind: &'static str) -> impl Fn(&Value) -> Resource + Send + Sync + 'static {
    move |input| {
        let tenant = input.get("tenant").and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant(kind, "", tenant)
    }
}

fn findings(attached: &Attached, cx: &Context, view: &View) -> DoctorReport {
    let findings = palisade_contract::doctor::findings(&attached.modules, cx, view);
    let ok = findings.iter().all(|finding| finding.severity != Severity::Error);
    DoctorReport { ok, findings }
}

/// What is found when idempotency keys leave before their time: how many are known, and how many left
/// early since the cluster was formed. It goes once there is room again.
fn forgotten_early((known, early): (usize, u64)) -> Option<Finding> {
    let is_full = known >= IDEMPOTENCY_MAX / 10 * 9;
    (early > 0 && is_full).then(|| Finding {
        check: "idempotency.forgotten-early".to_owned(),
        severity: Severity::Warning,
        message: format!(
            "{early} idempotency keys were evicted before their 24 hours were over, because more \
             than {IDEMPOTENCY_MAX} were in use; a request retried with one of them will be \
             applied again"
        ),
        fix: "retry requests within minutes rather than hours; above a sustained 11 writes per \
             second, keys cannot be kept for 24 hours"
            .to_owned(),
        count: Some(early),
    })
}

impl Module for ServerModule {
    fn name(&self) -> &'static str {
        "server"
    }

    fn tables(&self) -> Vec<palisade_state::Declared> {
        vec![
            palisade_contract::harms::stored::POLICY.declared(),
            crate::presented::SIGN_OUTS.declared(),
            palisade_contract::replica_settings::SETTINGS.declared(),
        ]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                CLUSTER_READ,
                members::CLUSTER_WRITE,
                SYSTEM_READ,
                METRICS_READ,
                VERSION_READ,
                TRUST_READ,
                EVENTS_READ,
                AUDIT_READ,
            ],
            resource_types: vec!["cluster", "replica", "system", "event", "audit"],
        }
    }

    fn methods(&self) -> Vec<Method> {
        let mut methods = self.cluster_methods();
        methods.extend(members::methods(&self.attached));
        methods.extend(self.system_methods());
        methods.extend([
            api::LIST_EVENTS
                .read(EVENTS_READ, events)
                .summary("List events in commit order.")
                .list()
                .watched(Watched::Numbered(View::last_event))
                .on(of_tenant("event")),
            api::LIST_AUDIT
                .read(AUDIT_READ, audit)
                .summary("List audit records in order.")
                .list()
                .watched(Watched::Numbered(View::last_audit))
                .on(of_tenant("audit")),
            api::VERIFY_AUDIT
                .query(AUDIT_READ, verify)
                .summary("Verify the part of the audit chain that this replica retains.")
                .on(|_| Resource::cluster("audit", "")),
        ]);
        methods
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let mut found = vec![];
        let status = cx.store.status();
        let finding = |check: &str, severity, message: String, fix: &str| Finding {
            check: check.to_owned(),
            severity,
            message,
            fix: fix.to_owned(),
            count: None,
        };
        found.extend(clock::findings(view, &status, cx.rt.wall_ms())?);
        found.extend(fault(&*cx.store, &status));
        found.extend(palisade_contract::replica_settings::finding(view, &members::ids(&status))?);
        for warning in status.warnings {
            let (severity, fix) = advice(&warning);
            let message = format!("replica {}: {warning}", status.replica);
            found.push(finding("cluster.replica", severity, message, fix));
        }
        if let Some(short) = status.no_space {
            found.push(finding(
                "cluster.no-space",
                Severity::Error,
                format!("{short}; all writes are rejected while it is the leader"),
                "free up space on that disk, if need be by deleting data/ballast in the replica's directory, and \
                 writes resume automatically; reads with `--local` still work",
            ));
        }
        if let Err(broken) = view.verify_audit() {
            let fix =
                "compare with an exported audit chain; do not trust records from that point on";
            found.push(finding("audit.broken", Severity::Error, broken.to_string(), fix));
        }
        if let Some(attached) = self.attached.get() {
            found.extend(attached.undeclared.clone());
            found.extend(roles::finding(view, &attached.reconciler_roles));
        }
        found.extend(forgotten_early(view.idempotency_keys()));
        let silent = status.members.iter().filter(|m| m.last_ack_ms.is_some_and(|ms| ms > 10_000));
        for member in silent {
            let message = format!("replica {} ({}) is not responding", member.id, member.peer_addr);
            found.push(finding(
                "cluster.member-silent",
                Severity::Warning,
                message,
                "check that it runs, and that the other replicas can connect to it",
            ));
        }
        let live = self.attached.get().and_then(|attached| attached.live.clone());
        let own = live.as_ref().map(|live| live.own()).unwrap_or_default();
        found.extend(own_certificate::finding(&own, status.replica.0, cx.rt.wall_ms()));
        let expires = live
            .map_or(u64::MAX, |live| not_after_ms(live.authority().cert_der()).unwrap_or(u64::MAX));
        if expires.saturating_sub(view.clock().wall_ms) < EXPIRY_WARNING_MS {
            let message = format!("the cluster's CA expires at {}", time(expires));
            found.push(finding(
                "pki.ca-expires",
                Severity::Warning,
                message,
                "rotate it before then with `palisade pki rotate`",
            ));
        }
        Ok(found)
    }
}

/// The finding of a replica that does not serve.
fn fault(store: &dyn Store, status: &ClusterStatus) -> Option<Finding> {
    let (why, fix) = match &status.fault {
        Some(fault) => (fault.as_str(), "check its log, fix the cause and restart it"),
        None if store.is_firewalled(status.replica) => (
            "calls from the other replicas do not reach it",
            "it is running: repair the links to its peer port, which `palisade cluster status` lists",
        ),
        None => return None,
    };
    Some(Finding {
        check: "cluster.fault".to_owned(),
        severity: Severity::Error,
        message: format!("replica {} is not serving: {why}", status.replica),
        fix: fix.to_owned(),
        count: None,
    })
}

/// The severity and the fix of a replica's warning, which its status has only as text.
fn advice(warning: &str) -> (Severity, &'static str) {
    if palisade_contract::released_text::blocks_writes(warning) {
        let fix = "check the other replicas' disks, and that large packets pass between the replicas (MTU)";
        return (Severity::Error, fix);
    }
    let fix = "the replica is still serving; docs/internals/storage.md explains each warning";
    (Severity::Warning, fix)
}

impl ServerModule {
    fn cluster_methods(&self) -> Vec<Method> {
        let attached = self.attached.clone();
        vec![
            api::GET_CLUSTER.query(CLUSTER_READ,
                |cx: &MethodContext, _, _: Nothing| Ok(status(cx.context.store.status())),
            )
            .summary("Get the cluster's members, its leader and their replication progress.")
            .on(|_| Resource::cluster("cluster", "")),
            api::TEST_LINKS.read(CLUSTER_READ, links)
                .summary("Test the responding replica's link to each other member, on new connections.")
                .on(|_| Resource::cluster("cluster", "")),
            api::GET_SHARDS.query(CLUSTER_READ, |_, view: &View, input: ShardsRequest| {
                Ok(shards(view, &input))
            })
            .summary("Get the number of shards that each replica owns in each role, or each lease with its fence.")
            .on(|_| Resource::cluster("cluster", "")),
            api::GET_TRUST.query(TRUST_READ,
                move |cx: &MethodContext, _, _: Nothing| {
                    let status = cx.context.store.status();
                    let live = attached.get().and_then(|attached| attached.live.as_ref());
                    let live = live.ok_or_else(|| Error::internal("not attached"))?;
                    Ok(TrustBundle {
                        lineage: status.lineage,
                        cluster: status.cluster,
                        pins: live.pins(),
                        ca_pem: live.roots_pem(),
                    })
                },
            )
            .summary("Get the CA certificates and pins that a client needs to trust this cluster.")
            .on(|_| Resource::cluster("cluster", "")),
        ]
    }

    fn system_methods(&self) -> Vec<Method> {
        let (version, attached) = (self.version.clone(), self.attached.clone());
        vec![
            api::GET_VERSION
                .query(VERSION_READ, move |cx: &MethodContext, _, _: Nothing| {
                    Ok(ServerVersion {
                        version: version.clone(),
                        replica: cx.context.store.replica().0,
                        entry_format: palisade_state::command::FORMAT_MAX,
                    })
                })
                .summary("Get the version of the responding replica.")
                .on(|_| Resource::cluster("system", "")),
            api::SELF_CHECK
                .query(SYSTEM_READ, move |cx: &MethodContext, view: &View, _: Nothing| {
                    let attached = attached.get().ok_or_else(|| Error::internal("not attached"))?;
                    Ok(findings(attached, &cx.context, view))
                })
                .summary("Run the health checks of all modules and return their findings.")
                .on(|_| Resource::cluster("system", "")),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_were_forgotten_early_are_a_finding_until_there_is_room_again() {
        assert!(forgotten_early((IDEMPOTENCY_MAX, 0)).is_none(), "full, and nothing is lost yet");
        let found = forgotten_early((IDEMPOTENCY_MAX, 3)).unwrap();
        assert_eq!((found.severity, found.count), (Severity::Warning, Some(3)));
        assert!(found.message.contains("3 idempotency keys were evicted"), "{}", found.message);
        assert!(forgotten_early((IDEMPOTENCY_MAX - 1_000, 3)).is_some(), "a tick lets some go");
        assert!(forgotten_early((IDEMPOTENCY_MAX / 2, 3)).is_none());
    }

    #[test]
    fn the_advice_for_a_warning_starts_with_a_word_that_can_be_capitalized() {
        let (_, fix) = advice("the disk is slow");
        assert!(fix.split(' ').next().unwrap().chars().all(char::is_alphabetic), "{fix}");
    }
}
