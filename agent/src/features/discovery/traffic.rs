//! Turns the node's spec into the router's plan, and the router's status into conditions.

use std::{
    future::ready,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use palisade_node_config::{ingress::Settings, section};
use palisade_proto::agent::NodeSpec;
use palisade_router::{
    control::{self, Dir},
    discovery::{self, Discovery, Holder, Identify, search_domains},
};
use tokio::time::timeout;

use super::{Inner, lock, view::Member};
use crate::{
    driver::{Problem, ShimCommand},
    router::{Launcher, State},
    sections,
};

const UNAVAILABLE: &str = "PLAN_ROUTER_UNAVAILABLE";
/// The router has at most one problem with each of these codes.
const CODES: [&str; 3] =
    ["PLAN_DNS_UNAVAILABLE", "PLAN_ADDRESS_UNAVAILABLE", "PLAN_CONTAINER_DNS_UNAVAILABLE"];
/// How long a start waits for the router.
const SERVED_LIMIT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Ingress {
    settings: Option<Settings>,
    pub(super) is_revoked: bool,
}

/// The addresses of the DNS servers, for an instance that starts.
#[derive(Default)]
pub(super) struct Served {
    pub(super) dns: Option<SocketAddr>,
    pub(super) container_dns: Option<Ipv4Addr>,
}

impl Inner {
    pub(super) fn supervise(self: &Arc<Self>, shim: ShimCommand) {
        let launcher =
            Launcher { dir: Dir::path_in(&self.data_dir), shim, identify: self.identify() };
        self.spawn(self.router.clone().supervise(launcher));
        self.spawn(self.clone().report_states());
    }

    /// Serves DNS and local addresses in this process.
    pub(super) fn embed(self: &Arc<Self>) {
        let discovery =
            self.embedded.get_or_init(|| Discovery::open(self.discovery(), self.identify()));
        let (mut statuses, router) = (discovery.status(), self.router.clone());
        let show = move |discovery: &discovery::Status| {
            let status = control::Status { discovery: discovery.clone(), ..Default::default() };
            router.state.send_modify(|state| state.status = Some(Arc::new(status)));
        };
        show(&statuses.borrow_and_update());
        self.spawn(async move {
            while statuses.changed().await.is_ok() {
                show(&statuses.borrow_and_update());
            }
        });
        self.spawn(self.clone().report_states());
    }

    fn identify(&self) -> Identify {
        let (drivers, starting) = (self.drivers.clone(), self.starting.clone());
        Arc::new(move |address| {
            let holder = Holder {
                may_change: starting.load(Ordering::SeqCst) > 0,
                instance: drivers.values().find_map(|driver| driver.instance_at(address)),
            };
            Box::pin(ready(Some(holder)))
        })
    }

    async fn report_states(self: Arc<Self>) {
        let mut states = self.router.state.subscribe();
        states.mark_changed();
        while states.changed().await.is_ok() {
            let State { status, problem, .. } = states.borrow_and_update().clone();
            self.report("router", problem.map(|why| Problem::new(UNAVAILABLE, why)));
            for code in CODES {
                let mut all = status.iter().flat_map(|status| &status.discovery.problems);
                let found = all.find(|problem| problem.code == code);
                self.report(code, found.map(|problem| Problem::new(code, problem.message.clone())));
            }
        }
    }

    pub(super) fn follow_ingress(&self, spec: &NodeSpec) {
        let read = sections::read::<section::Ingress>(spec);
        let problem = read.map(|settings| lock(&self.ingress).settings = settings).err().map(|error| {
            let why = format!(
                "the agent cannot read the settings of its ingress and keeps the previous ones ({error}); check \
                 that it runs the same release as the replicas"
            );
            Problem::new("PLAN_INVALID", why)
        });
        self.report("ingress", problem);
    }

    fn discovery(&self) -> discovery::Plan {
        let mut plan = discovery::Plan {
            data_dir: self.data_dir.to_string_lossy().into_owned(),
            ..Default::default()
        };
        plan.address.clone_from(&self.address);
        plan.dns.clone_from(&self.config.dns);
        plan.dns_all_tenants = self.config.dns_all_tenants;
        plan.dns_upstreams.clone_from(&self.config.dns_upstreams);
        let view = lock(&self.view);
        if view.members.values().any(|member| member.is_bridged) {
            plan.search = search_domains();
        }
        plan.services.clone_from(&view.services);
        plan.names.clone_from(&view.names);
        plan.ports.clone_from(&view.ports);
        plan.upstreams.clone_from(&view.upstreams);
        plan.isolated_users = view.isolated_users.values().copied().collect();
        plan.tenants_on_node = view.tenants_on_node.values().cloned().collect();
        let members = view.members.iter().map(|(id, member)| (id.clone(), self.member(id, member)));
        plan.members = members.collect();
        plan
    }

    fn member(&self, id: &str, member: &Member) -> Arc<discovery::Member> {
        let mut routed = discovery::Member::default();
        routed.name.clone_from(&member.name);
        routed.workload.clone_from(&member.workload);
        routed.tenant.clone_from(&member.consumer.tenant);
        routed.links.clone_from(&member.consumer.links);
        (routed.user, routed.is_bridged) = (member.user, member.is_bridged);
        routed.source = self.drivers.get(&member.driver).and_then(|driver| driver.address_of(id));
        routed.addresses.clone_from(&member.addresses);
        Arc::new(routed)
    }

    /// Sends the plan to the router if it has changed.
    pub(super) fn publish(&self) {
        self.router.plan.send_if_modified(|old| {
            let mut plan = control::Plan::default();
            plan.discovery = self.discovery();
            self.network.add_to(&mut plan);
            let ingress = lock(&self.ingress);
            let settings = ingress.settings.clone().filter(|_| !ingress.is_revoked);
            plan.ingress = self.router.want_ingress(settings);
            // It starts at random, so that the status of an earlier agent's plan is not taken for this one's.
            plan.discovery.serial =
                old.as_ref().map_or_else(rand::random, |old| old.discovery.serial);
            if old.as_deref() == Some(&plan) {
                return false;
            }
            plan.discovery.serial = plan.discovery.serial.wrapping_add(1);
            if let Some(embedded) = self.embedded.get() {
                embedded.follow(plan.discovery.clone());
            }
            *old = Some(Arc::new(plan));
            true
        });
    }

    /// `PLAN-6` Waits until the router has the current plan. Without a router, only an instance that does not need
    /// one can start.
    pub(super) async fn served(&self, id: &str, needs_router: bool) -> Result<Served, Problem> {
        let serial = self.router.plan.borrow().as_ref().map_or(0, |plan| plan.discovery.serial);
        let is_current = |status: &Arc<control::Status>| {
            status.discovery.serial.wrapping_sub(serial) <= u64::from(u32::MAX)
        };
        let mut states = self.router.state.subscribe();
        let settled =
            states.wait_for(|state| state.has_failed() || state.status.iter().any(is_current));
        let state =
            timeout(SERVED_LIMIT, settled).await.ok().and_then(|state| Some(state.ok()?.clone()));
        let State { status, problem, .. } = state.unwrap_or_default();
        let Some(status) = status else {
            let why = problem
                .unwrap_or_else(|| "the router does not respond; see the agent's log".to_owned());
            return if needs_router {
                Err(Problem::new(UNAVAILABLE, why))
            } else {
                Ok(Served::default())
            };
        };
        match status.discovery.refused.get(id) {
            Some(problem) => Err(Problem::new(&problem.code, problem.message.clone())),
            None => Ok(Served {
                dns: status.discovery.dns,
                container_dns: status.discovery.container_dns,
            }),
        }
    }
}
