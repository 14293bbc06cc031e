//! `depends_on`, `links` and `volumes_from`: the order in which services start.

use std::collections::BTreeSet;

use crate::{
    keys::NEEDS_APP,
    node::Node,
    service::{Context, Kind, Service},
    sidecar,
};

const STARTED: &str = "started";
const COMPLETED: &str = "service_completed_successfully";
const CONDITIONS: [(&str, &str); 3] =
    [("service_started", STARTED), ("service_healthy", "healthy"), (COMPLETED, "completed")];

/// The services whose completion a service waits for.
pub(crate) fn awaited_steps<'a>(service: &Node<'a>) -> Vec<&'a str> {
    let all = service.child("depends_on").named().into_iter();
    all.filter(|(_, node)| node.value["condition"] == COMPLETED).map(|(key, _)| key).collect()
}

fn dependencies<'a>(service: &Node<'a>) -> Vec<(&'a str, Node<'a>)> {
    let mut named = service.child("depends_on").named();
    let implied = ["links", "volumes_from"].into_iter().flat_map(|key| service.child(key).named());
    named.extend(implied.map(|(text, node)| (text.split(':').next().unwrap_or(text), node)));
    named
}

/// The services that a command leaves alone, because it names others that do not depend on them.
pub(crate) fn unneeded<'a>(
    context: &Context<'a>,
    services: &[(&'a str, Node<'a>)],
) -> BTreeSet<&'a str> {
    let mut next = Vec::from_iter(context.variables.options.profiles_of.iter().map(String::as_str));
    next.extend(context.one_off);
    let mut left = BTreeSet::from_iter(services.iter().map(|(key, _)| *key));
    if next.is_empty() || !context.target.is_app() || next.iter().any(|key| !left.contains(key)) {
        return BTreeSet::new();
    }

    while let Some(needed) = next.pop() {
        if !left.remove(needed) {
            continue;
        }
        for (key, service) in services {
            let main = sidecar::main_of(context, service);
            if *key == needed {
                next.extend(dependencies(service).into_iter().map(|(key, _)| key).chain(main));
            } else if main == Some(needed) {
                next.push(key);
            }
        }
    }
    left
}

pub(crate) fn add_dependencies(context: &Context, services: &mut [Service]) {
    let kinds: Vec<(&str, Kind)> = services.iter().map(|one| (one.key, one.kind)).collect();
    for service in services {
        for (key, node) in dependencies(&service.node) {
            node.keys("condition required restart", &[], &[]);
            // `up` and `restart` read it from the files.
            if node.child("restart").flag() == Some(true) && !context.target.is_app() {
                node.child("restart").warn("has no effect outside an app");
            }
            let condition = node.child("condition").choice(&CONDITIONS).unwrap_or(STARTED);
            if node.value["condition"] == COMPLETED && !context.target.is_app() {
                node.child("condition").refuse(NEEDS_APP);
            }
            let is_required = node.child("required").flag().unwrap_or(true);
            match kinds.iter().find(|(other, _)| *other == key) {
                Some((_, Kind::Schedule)) => node.refuse("names a service that runs on a schedule"),
                Some(_) => _ = service.after.entry(key).or_insert(condition),
                None if !is_required || context.one_off == Some(service.key) => {}
                None if context.root.child("services").has(key) => {
                    node.refuse(
                        "names a service that is left out; add its profile to COMPOSE_PROFILES",
                    );
                }
                None => node.refuse("names no service of this file"),
            }
        }
    }
}

/// Each service after its dependencies.
pub(crate) fn sorted(mut left: Vec<Service>) -> Vec<Service> {
    let needed = |service: &Service, left: &[Service]| {
        left.iter().position(|other| service.after.contains_key(other.key))
    };
    let mut ordered = Vec::new();
    while let Some(next) = left.iter().position(|one| needed(one, &left).is_none()) {
        ordered.push(left.remove(next));
    }
    // Each service that is left needs another that is left, so this walk comes back to one of them.
    let (mut path, mut next) = (Vec::new(), (!left.is_empty()).then_some(0));
    while let Some(current) = next {
        if let Some(begin) = path.iter().position(|one| *one == current) {
            let cycle = path[begin..].iter().chain([&current]).map(|one| left[*one].key);
            let cycle = cycle.collect::<Vec<_>>().join(" → ");
            let message = format!("has a cycle: {cycle}; remove one of these dependencies");
            left[current].node.child("depends_on").refuse(message);
            break;
        }
        path.push(current);
        next = needed(&left[current], &left);
    }
    ordered
}
