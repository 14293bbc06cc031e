//! Reads demands and nodes as placement sees them.

use palisade_contract::{
    Context, Error, Problems, Result,
    input::{nearest, pointer_segment},
    node::{Node, NodePhase},
    ports::Demand,
};
use palisade_inventory::NodeQuestions;
use palisade_scheduler::{
    placement::{
        Amount, Ask, Class, Machine, cpumem,
        index::{Outside, Request},
        rules::{self, Candidate, Constraint, Rules},
        strategy::Strategy,
    },
    resources::{Documents, Manager},
};
use palisade_state::View;
use sha2::{Digest, Sha256};

use crate::service::Groups;

/// Bytes of one plugin's request.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 4096;

/// The `cpumem` request of a demand, and its problems.
pub(crate) fn limits(demand: &Demand) -> (cpumem::Request, Problems) {
    let mut problems = Problems::default();
    let own = demand.resources.get(cpumem::NAME);
    let request = own.map(|value| cpumem::parse(value, "/resources/cpumem", &mut problems));
    (request.unwrap_or_default(), problems)
}

/// The requests to plugins other than `cpumem`.
pub(crate) fn for_plugins(demand: &Demand) -> Documents {
    others(&demand.resources)
}

/// The requests to plugins other than `cpumem`.
pub(crate) fn others(resources: &Documents) -> Documents {
    let others = resources.iter().filter(|(name, _)| *name != cpumem::NAME && *name != rules::KEY);
    others.map(|(name, request)| (name.clone(), request.clone())).collect()
}

/// Notes the problems of a map of resources. What another plugin makes of its request is known only once it is asked.
pub(crate) fn check(manager: &Manager, resources: &Documents, at: &str, problems: &mut Problems) {
    for (name, request) in resources {
        let here = format!("{at}/{}", pointer_segment(name));
        if name == cpumem::NAME {
            cpumem::parse(request, &here, problems);
        } else {
            check_other(manager, (name, request), here, problems);
        }
    }
}

/// Notes the problems of a document for a plugin other than `cpumem`.
pub(crate) fn check_other(
    manager: &Manager,
    (name, request): (&str, &serde_json::Value),
    at: String,
    problems: &mut Problems,
) {
    if !manager.plugins().contains_key(name) {
        let others = manager.plugins().keys().map(String::as_str);
        let known: Vec<&str> = [cpumem::NAME].into_iter().chain(others).collect();
        let hint = nearest(name, known.iter().copied())
            .map_or_else(String::new, |near| format!("; did you mean {near:?}?"));
        let known = known.join(", ");
        problems.add(at, format!("unknown resource plugin; known plugins: {known}{hint}"));
    } else if !request.is_object() || request.to_string().len() > DOCUMENT_BYTES_MAX {
        problems.add(at, format!("must be an object of at most {DOCUMENT_BYTES_MAX} bytes"));
    }
}

/// A demand that is charged `need`.
pub(crate) fn of(demand: &Demand, need: Amount) -> Result<Request> {
    let class = Class {
        tenant: demand.tenant.clone(),
        labels: demand.labels.clone(),
        includes: demand.includes.clone(),
        excludes: demand.excludes.clone(),
        driver: demand.driver.clone(),
        // It was checked when the demand was made; a strategy of a later build falls back.
        strategy: Strategy::parse(&demand.strategy).unwrap_or_default(),
    };
    let (id, group, ports) = (demand.id.key(), demand.group.clone(), demand.ports.clone());
    Ok(Request {
        rules: Rules::of(demand)?,
        pinned: cpumem::is_pinned(&demand.resources),
        has_plugins: !for_plugins(demand).is_empty(),
        ..Request::new(Ask { id, group, class, need, ports })
    })
}

/// The key that demands share if they differ only in their ids: `<pool>/<hash>`.
pub(crate) fn queue_key(demand: &Demand) -> Result<String> {
    let Demand {
        id: _,
        group,
        tenant,
        pool,
        resources,
        ports,
        labels,
        includes,
        excludes,
        driver,
        strategy,
        wake,
    } = demand;
    let rest =
        (group, tenant, resources, ports, labels, includes, excludes, driver, strategy, wake);
    let hash = Sha256::digest(serde_json::to_vec(&rest).map_err(Error::internal)?);
    Ok(format!("{pool}/{}", hex::encode(&hash[..12])))
}

/// The extensions, and the groups that a request's rules name.
pub(crate) fn outside(cx: &Context, view: &View, request: &Request) -> Result<Outside> {
    let mut outside =
        Outside { extensions: cx.extensions(rules::EXTENSION)?, ..Outside::default() };
    for extension in &mut outside.extensions {
        if let Some(own) = extension.code.for_request(view, &request.rules)? {
            extension.code = own;
        }
    }
    for name in request.rules.affinity.iter().filter_map(rules::Affinity::workload) {
        if *name == request.rules.own_name {
            outside.groups.insert(name.clone(), request.ask.group.clone());
            continue;
        }
        let groups = cx.optional_service::<dyn Groups>();
        let group = groups.map_or(Ok(None), |groups| groups.find(view, &request.tenant, name))?;
        outside.groups.extend(group.map(|group| (name.clone(), group)));
    }
    Ok(outside)
}

/// See [`crate::service::Pools::allows`].
pub(crate) fn allows(demand: &Demand, node: &Node) -> Result<bool> {
    let (rules, candidate) =
        (Rules::of(demand)?, Candidate::new(&node.name, &node.labels, &node.facts));
    let matches = |text: &String| Constraint::parse(text).is_ok_and(|one| one.matches(candidate));
    Ok(node.pool == demand.pool
        && (demand.includes.is_empty() || demand.includes.contains(&node.name))
        && !demand.excludes.contains(&node.name)
        && demand.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
        && rules.spread.iter().all(|label| node.labels.contains_key(label))
        && rules.constraints.iter().all(matches))
}

/// An empty node that offers so much.
pub(crate) fn machine(node: &Node, offered: Amount) -> Machine {
    let phase = match node.phase {
        NodePhase::Joining => "joining",
        NodePhase::Ready => "ready",
        NodePhase::Unhealthy => "unhealthy",
        NodePhase::Lost => "lost",
        NodePhase::Draining => "draining",
        NodePhase::Retired => "retired",
    };
    Machine {
        name: node.name.clone(),
        tenant: node.tenant.clone(),
        labels: node.labels.clone(),
        ready: node.applies_its_spec(),
        phase: phase.to_owned(),
        schedulable: node.schedulable,
        drivers: node.facts.drivers.clone(),
        offered,
        port_first: node.facts.port_first,
        port_last: node.facts.port_last,
        ..Machine::default()
    }
}
