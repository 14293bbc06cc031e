//! `depends_on` and `links`: the order in which services are applied.

use std::collections::BTreeSet;

use crate::{node::Node, service::Service};

/// Each service after its dependencies, with their workload names.
pub(crate) fn by_dependencies<'s, 'a>(
    root: &Node,
    services: &'s [Service<'a>],
) -> Vec<(&'s Service<'a>, Vec<String>)> {
    let needs: Vec<_> = services.iter().map(|one| dependencies(root, one, services)).collect();
    let (mut ordered, mut left) = (Vec::new(), BTreeSet::from_iter(0..services.len()));
    while let Some(next) = left.iter().copied().find(|one| needs[*one].is_disjoint(&left)) {
        left.remove(&next);
        let after = needs[next].iter().map(|other| services[*other].name.clone()).collect();
        ordered.push((&services[next], after));
    }
    // Each service that is left needs another that is left, so this walk comes back to one of them.
    let (mut path, mut next) = (Vec::new(), left.first().copied());
    while let Some(current) = next {
        if let Some(begin) = path.iter().position(|one| *one == current) {
            let cycle = path[begin..].iter().chain([&current]).map(|one| services[*one].key);
            let cycle = cycle.collect::<Vec<_>>().join(" → ");
            let message = format!("has a cycle: {cycle}; remove one of these dependencies");
            services[current].node.child("depends_on").refuse(message);
            break;
        }
        path.push(current);
        next = needs[current].intersection(&left).next().copied();
    }
    ordered
}

fn dependencies(root: &Node, service: &Service, services: &[Service]) -> BTreeSet<usize> {
    let mut named = service.node.child("depends_on").named();
    let links = service.node.child("links").named().into_iter();
    named.extend(links.map(|(link, node)| (link.split(':').next().unwrap_or(link), node)));
    let mut found = BTreeSet::new();
    for (key, node) in named {
        node.keys(
            "condition required",
            &[("restart", "its address stays the same when a service is updated")],
            &[],
        );
        node.child("condition").parse(|condition| match condition {
            "service_started" | "service_healthy" => Ok(()),
            "service_completed_successfully" => Err("is not supported; apply that service first \
                and wait for it to exit, or run its command from this service's entrypoint"),
            _ => Err("must be service_started or service_healthy"),
        });
        let is_required = node.child("required").flag().unwrap_or(true);
        match services.iter().position(|one| one.key == key) {
            Some(position) => _ = found.insert(position),
            None if !is_required => {}
            None if root.child("services").has(key) => {
                node.refuse(
                    "names a service that is left out; add its profile to COMPOSE_PROFILES",
                );
            }
            None => node.refuse("names no service of this file"),
        }
    }
    found
}
