//! Decides which ports the local addresses of processes have, and where each leads. There is no I/O here.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use palisade_node_config::Service;

use super::{Member, Plan, Problem, balance::Port, local_port, port_names};

#[derive(Clone)]
pub(super) struct Route {
    /// The first instance that has it.
    pub(super) id: String,
    pub(super) member: Arc<Member>,
    pub(super) link: String,
    pub(super) port: Port,
    /// The instances that must not start unless the router has this socket.
    pub(super) dependents: Vec<String>,
    /// Another link or port has the same address.
    pub(super) conflict: bool,
    /// That link is another tenant's, so the address leads nowhere.
    pub(super) is_contested: bool,
}

pub(super) fn of(plan: &Plan) -> BTreeMap<SocketAddr, Route> {
    let mut routes = BTreeMap::<SocketAddr, Route>::new();
    for (id, member) in plan.members.iter().filter(|(_, member)| !member.is_bridged) {
        for (link, address) in &member.addresses {
            for (number, port, is_essential) in ports(plan, member, link) {
                let route = routes.entry((*address, number).into()).or_insert_with(|| Route {
                    id: id.clone(),
                    member: member.clone(),
                    link: link.clone(),
                    port: port.clone(),
                    dependents: Vec::new(),
                    conflict: false,
                    is_contested: false,
                });
                route.is_contested |= route.member.tenant != member.tenant;
                route.conflict |= route.is_contested
                    || (&route.member.workload, &route.link, &route.port)
                        != (&member.workload, link, &port);
                route.dependents.extend(is_essential.then(|| id.clone()));
            }
        }
    }
    routes
}

/// The ports of a link, and whether the member may start only if the router has each.
///
/// A socket on a port, whatever its address, keeps an instance from listening on that port of all addresses. So the
/// router leaves a usual port to an instance that has it or may need it, unless that instance is another tenant's.
fn ports(plan: &Plan, member: &Member, link: &str) -> Vec<(u16, Port, bool)> {
    let mut ports = vec![(local_port(""), Port::First, true)];
    let Some(service) = plan.linked(member, link) else { return ports };
    let named = |name: &str| (local_port(name), Port::Named(name.to_owned()), true);
    ports.extend(port_names(service).into_iter().map(named));
    for &port in service.ports.values() {
        if port == 0 || is_served_here(plan, service, port) {
            continue;
        }
        let holder = plan.ports.get(&port.into());
        let trusted = ["", member.tenant.as_str(), service.tenant.as_str()];
        let is_foreign = holder.is_some_and(|tenants| {
            !tenants.is_empty() && trusted.iter().all(|tenant| !tenants.contains(*tenant))
        });
        if is_foreign || !(holder.is_some() || service.endpoints.is_empty()) {
            ports.push((port, Port::Usual(port), is_foreign));
        }
    }
    ports
}

fn is_served_here(plan: &Plan, service: &Service, port: u16) -> bool {
    service.endpoints.iter().any(|endpoint| {
        endpoint.ports.values().any(|number| *number == port)
            && endpoint.address.parse().is_ok_and(|address| plan.is_this_node(address))
    })
}

impl Route {
    pub(super) fn problem(&self, address: SocketAddr, error: &str) -> Problem {
        let fix = match self.port {
            Port::Usual(_) if self.dependents.is_empty() => {
                "free that port, or use the port in the instance's SERVICE_ variables"
            }
            Port::Usual(_) | Port::First => "free that port, or place the workload on another node",
            Port::Named(_) => "free that port, or rename the requirement or the service's port",
        };
        let (workload, link) = (&self.member.workload, &self.link);
        let why = format!("workload {workload} cannot reach {link} at {address}: {error}; {fix}");
        Problem::new("PLAN_ADDRESS_UNAVAILABLE", why)
    }
}
