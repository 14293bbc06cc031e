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
        Amount, Ask, Class, Machine,
        counted::{self, Offers},
        cpumem,
        index::{Outside, Request, Task},
        rules::{self, Candidate, Constraint, Rules},
        strategy::Strategy,
    },
    resources::{Documents, Manager},
};
use palisade_state::{View, planted};
use sha2::{Digest, Sha256};

use crate::{
    Engine,
    service::{Groups, Scaling, TASK_WAKE},
};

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
    let others = resources.iter().filter(|(name, request)| counted::is_for_plugin(name, request));
    let others = others.filter(|(name, _)| *name != rules::KEY);
    others.map(|(name, request)| (name.clone(), request.clone())).collect()
}

/// Notes the problems of a map of resources. What another plugin makes of its request is known only once it is asked.
pub(crate) fn check(manager: &Manager, resources: &Documents, at: &str, problems: &mut Problems) {
    for (name, request) in resources {
        let here = format!("{at}/{}", pointer_segment(name));
        if name == cpumem::NAME {
            cpumem::parse(request, &here, problems);
        } else if !counted::is_request(request) {
            check_other(manager, (name, request), here, problems);
        } else if let Err(message) = counted::check(name, request) {
            problems.add(here, message);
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
    if !manager.plugins().contains_key(name) && !request.is_object() {
        problems.add(at, "must be a number for a counted resource, or an object for a plugin");
    } else if !manager.plugins().contains_key(name) {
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

/// Checks the counted resources of a spec against the cluster. A name that no node of the pool offers is refused only
/// if it resembles one that some node does, because the node for it may be yet to join.
///
/// # Errors
/// `INVALID_INPUT` for a misspelt name.
pub fn admit_counted(cx: &Context, view: &View, pool: &str, resources: &Documents) -> Result<()> {
    if !resources.values().any(counted::is_request) {
        return Ok(());
    }
    if let Some(scaling) = cx.optional_service::<dyn Scaling>()
        && scaling.explain(view, pool)?.is_some()
    {
        return Ok(());
    }

    let (engine, mut problems) = (Engine::of(cx)?, Problems::default());
    let mirror = engine.mirror(view)?;
    let Some(offered) = mirror.pools.get(pool).map(|state| state.index.counted_total()) else {
        return Ok(());
    };
    for name in counted::requested(resources).keys().filter(|name| !offered.contains_key(*name)) {
        if let Some(near) = nearest(name, offered.keys().map(String::as_str)) {
            let message = format!("no node of pool {pool} offers it; did you mean {near:?}?");
            problems.add(format!("/resources/{}", pointer_segment(name)), message);
        }
    }
    problems.into_result()
}

/// Whether a demand is a task's, and of what kind.
pub(crate) fn task(demand: &Demand, rules: &Rules) -> Option<Task> {
    let is_interruptible = rules.interruptible || planted::named("uninterruptible-task-killed");
    (demand.wake.0 == TASK_WAKE).then_some(Task { priority: rules.task_priority, is_interruptible })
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
    let rules = Rules::of(demand)?;
    Ok(Request {
        task: task(demand, &rules),
        rules,
        counted: counted::requested(&demand.resources),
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
pub(crate) fn machine(node: &Node, offered: Amount, offers: Offers) -> Machine {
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
        offers,
        port_first: node.facts.port_first,
        port_last: node.facts.port_last,
        ..Machine::default()
    }
}
