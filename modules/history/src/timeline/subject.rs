//! Finds what a name refers to, and which events belong to it.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Code, Error, NodeId, Result, node::NodePhase, scope};
use palisade_state::outbox::Event;
use palisade_workloads::{
    known::{self, Known, Selector},
    present,
};
use serde_json::json;

use super::{
    INSTANCES_READ, NODES_READ, Request, WORKLOADS_READ,
    events::{self, Decoded, mentions},
    response::Kind,
};

/// What a timeline is about. Earlier workloads, instances and nodes of the same name belong to it.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub kind: Kind,
    pub name: String,
    pub tenant: String,
    /// Completes a sentence about it. Absent if it was removed, or the caller may not read it.
    pub state: Option<String>,
    /// A clause for each of its volumes that lacks space.
    pub shortages: Vec<String>,
    /// The ids of a node.
    pub node_ids: BTreeSet<String>,
}

impl Subject {
    fn new(kind: Kind, name: &str, tenant: &str, state: Option<String>) -> Self {
        let (name, tenant) = (name.to_owned(), tenant.to_owned());
        Self { kind, name, tenant, state, shortages: Vec::new(), node_ids: BTreeSet::new() }
    }

    /// The name of a workload, or of an instance's workload.
    fn workload(&self) -> &str {
        match self.kind {
            Kind::Instance => self.name.rsplit_once('-').map_or("", |(workload, _)| workload),
            Kind::Workload | Kind::Node => &self.name,
        }
    }
}

/// Finds the subject. One that exists wins over one that was removed.
pub(super) async fn resolve(request: &Request, name: &str, kind: Option<Kind>) -> Result<Subject> {
    let is_wanted = |one: &Subject| kind.is_none_or(|kind| kind == one.kind);
    let mut found = existing(request, name)?;
    found.retain(is_wanted);
    if found.is_empty() {
        found = removed(request, name).await?;
        found.retain(is_wanted);
    }
    let kinds: BTreeSet<&str> = found.iter().map(|one| one.kind.word()).collect();
    if kinds.len() > 1 {
        let detail = format!("{name:?} is the name of more than one kind of thing");
        let flags: Vec<String> = kinds.iter().map(|kind| format!("--kind {kind}")).collect();
        return Err(Error::new(Code::Conflict, detail).hint(format!("add {}", flags.join(" or "))));
    }
    if let Some(kind) = kinds.first() {
        scope::only(kind, name, found.iter().map(|one| &one.tenant))?;
    }
    found.pop().ok_or_else(|| {
        Error::not_found(kind.map_or("workload, instance or node", Kind::word), name)
            .hint("check the name with `palisade workload ls`; if it was removed, try --since 30d")
    })
}

fn existing(request: &Request, name: &str) -> Result<Vec<Subject>> {
    let (cx, view, tenant) = (&request.cx.context, &request.view, request.tenant.as_deref());
    let mut found = Vec::new();
    let (workloads, instances) =
        (present::workloads(cx, view, name, tenant)?, present::instances(cx, view, name, tenant)?);
    for (kind, action, all) in
        [(Kind::Workload, WORKLOADS_READ, workloads), (Kind::Instance, INSTANCES_READ, instances)]
    {
        let allowed = all.into_iter().filter(|one| request.may(action, &one.tenant));
        for present in allowed {
            let subject = Subject::new(kind, &present.name, &present.tenant, Some(present.state));
            found.push(Subject { shortages: present.shortages, ..subject });
        }
    }
    // An instance and its replacement can have the same name.
    found.reverse();
    found.dedup_by(|a, b| (a.kind, &a.tenant) == (b.kind, &b.tenant));
    found.reverse();
    let nodes = cx.ports.nodes.get()?;
    if let Some(node) = nodes.find(view, name)?
        && request.selects(&node.tenant)
        && request.may(NODES_READ, &node.tenant)
    {
        let mut state = match (node.phase, nodes.problem(view, &node.id)?) {
            (NodePhase::Unhealthy, Some(problem)) => format!("is unhealthy: {}", problem.message),
            (NodePhase::Unhealthy, None) => "is disconnected".to_owned(),
            (NodePhase::Joining, _) => "has joined, but its agent has not connected".to_owned(),
            (NodePhase::Ready, _) => "is ready".to_owned(),
            (NodePhase::Lost, _) => "is lost".to_owned(),
            (NodePhase::Draining, _) => "is being drained".to_owned(),
            (NodePhase::Retired, _) => "was removed".to_owned(),
        };
        if !node.schedulable && node.phase == NodePhase::Ready {
            state.push_str(", and cordoned");
        }
        if nodes.engine_down_since(view, &node.id)?.is_some() {
            state.push_str(". Its container engine is down");
        }
        for disk in nodes.file_systems(view, &node.id)?.iter().filter(|one| one.low) {
            state.push_str(&format!(". Its disk is nearly full at {}", disk.path));
        }
        let subject = Subject::new(Kind::Node, &node.name, &node.tenant, Some(state));
        let shortages =
            nodes.volume_shortages(view, &node.id)?.into_iter().map(|(_, why)| why).collect();
        found.push(Subject { shortages, node_ids: [node.id.key()].into(), ..subject });
    }
    Ok(found)
}

/// The instances of a selection. A name that no instance has had selects none.
fn instances(request: &Request, selector: Selector, tenant: Option<&String>) -> Result<Vec<Known>> {
    match known::find(&request.view, selector, tenant) {
        Err(error) if error.code == Code::NotFound => Ok(Vec::new()),
        other => other,
    }
}

/// What had this name or id, according to the period's events and the records of removed instances.
async fn removed(request: &Request, name: &str) -> Result<Vec<Subject>> {
    let quoted = json!(name).to_string();
    let filter = |event: &Event| request.selects(&event.tenant) && mentions(event, &quoted);
    let mut found = BTreeMap::new();
    let read = events::read(&request.cx.context, &request.view, request.period, &filter).await;
    for event in read.events {
        let kind = [Kind::Workload, Kind::Instance, Kind::Node]
            .into_iter()
            .find(|kind| kind.word() == event.about && !event.text("name").is_empty());
        let Some(kind) = kind.filter(|_| event.id == name || event.text("name") == name) else {
            continue;
        };
        let subject = found
            .entry((kind.word(), event.tenant.clone()))
            .or_insert_with(|| Subject::new(kind, event.text("name"), &event.tenant, None));
        subject.node_ids.extend((kind == Kind::Node).then(|| event.id.clone()));
    }
    let mut found: Vec<Subject> = found.into_values().collect();
    if found.is_empty() {
        let tenant = request.tenant.as_ref();
        if let Some(one) = instances(request, Selector::Workload(name), tenant)?.pop() {
            found.push(Subject::new(Kind::Workload, &one.workload, &one.tenant, None));
        }
        if let Some(one) = instances(request, Selector::Instance(name), tenant)?.pop() {
            found.push(Subject::new(Kind::Instance, &one.name, &one.tenant, None));
        }
        found.retain(|one| request.may(INSTANCES_READ, &one.tenant));
    }
    Ok(found)
}

/// A subject with its instances.
pub(super) struct Scope<'a> {
    request: &'a Request,
    subject: &'a Subject,
    /// The id of the only instance, if the caller named one by its id.
    only: Option<&'a str>,
    /// The instances that existed in the period, oldest first.
    pub members: Vec<Known>,
    by_id: BTreeMap<String, usize>,
    by_node: BTreeMap<String, Vec<usize>>,
    /// The values that the data of a related event has, in JSON.
    quoted: Vec<String>,
    /// The nodes whose events the caller may not read.
    pub hidden_nodes: BTreeSet<String>,
}

impl<'a> Scope<'a> {
    /// `asked` is the name or id that the caller gave.
    pub fn new(request: &'a Request, subject: &'a Subject, asked: &'a str) -> Result<Self> {
        let only = Some(asked).filter(|_| subject.kind == Kind::Instance && asked != subject.name);
        let (name, tenant) = (only.unwrap_or(&subject.name), Some(&subject.tenant));
        let mut members = match subject.kind {
            Kind::Workload => instances(request, Selector::Workload(name), tenant)?,
            Kind::Instance => instances(request, Selector::Instance(name), tenant)?,
            Kind::Node => Vec::new(),
        };
        for id in subject.node_ids.iter().filter_map(|id| NodeId::parse(id)) {
            members.extend(instances(request, Selector::Node(&id), request.tenant.as_ref())?);
        }
        members.retain(|one| {
            one.created_at_ms <= request.period.until_ms
                && one.removed_at_ms.is_none_or(|at_ms| at_ms >= request.period.since_ms)
        });
        let by_id = members.iter().enumerate().map(|(at, one)| (one.id.key(), at)).collect();
        let mut by_node = BTreeMap::<String, Vec<usize>>::new();
        for (at, one) in members.iter().enumerate() {
            by_node.entry(one.node.key()).or_default().push(at);
        }
        let mut hidden_nodes = BTreeSet::new();
        for (id, on_it) in by_node.iter().filter(|_| subject.kind != Kind::Node) {
            let node = request.cx.context.ports.nodes.get()?.find(&request.view, id)?;
            if !request.may(super::EVENTS_READ, node.as_ref().map_or("", |node| &node.tenant)) {
                hidden_nodes.insert(members[on_it[0]].node_name.clone());
            }
        }
        let names = subject.node_ids.iter().map(String::as_str).chain([subject.workload()]);
        let quoted = names.map(|name| json!(name).to_string()).collect();
        Ok(Self { request, subject, only, members, by_id, by_node, quoted, hidden_nodes })
    }

    /// Whether an event may belong to the subject, and the caller may read it.
    pub(crate) fn may_include(&self, event: &Event) -> bool {
        let (about, id) = event.subject.split_once('/').unwrap_or_default();
        let is_named = || self.quoted.iter().any(|quoted| mentions(event, quoted));
        match (self.subject.kind, about) {
            (Kind::Node, "node" | "instance") => self.request.selects(&event.tenant) && is_named(),
            (Kind::Node, _) => false,
            (_, "node") => {
                self.by_node.contains_key(id) && self.request.may(super::EVENTS_READ, &event.tenant)
            }
            (_, "workload" | "instance") => {
                *event.tenant == *self.subject.tenant && (self.by_id.contains_key(id) || is_named())
            }
            _ => false,
        }
    }

    /// Whether an event that passed [`Scope::may_include`] belongs to the subject.
    pub fn includes(&self, event: &Decoded) -> bool {
        let (subject, name) = (self.subject, event.text("name"));
        match (subject.kind, event.about.as_str()) {
            (Kind::Node, "node") => subject.node_ids.contains(&event.id) || name == subject.name,
            (Kind::Node, _) => {
                subject.node_ids.contains(event.text("node"))
                    || event.text("nodeName") == subject.name
            }
            (_, "node") => self.affects_member(event),
            (Kind::Workload, "workload") => name == subject.name,
            (Kind::Workload, _) => {
                self.by_id.contains_key(&event.id) || event.text("workload") == subject.name
            }
            // The phases of its workload are mostly about other instances.
            (Kind::Instance, "workload") => {
                let phases = ["running", "degraded", "pending", "stopped"];
                name == subject.workload()
                    && !phases.contains(&event.kind.trim_start_matches("workload."))
            }
            (Kind::Instance, _) => match self.only {
                Some(id) => event.id == id,
                None => self.by_id.contains_key(&event.id) || name == subject.name,
            },
        }
    }

    /// Whether a node's event happened while one of the instances was there.
    fn affects_member(&self, event: &Decoded) -> bool {
        let is_there = |at: &usize| {
            let one = &self.members[*at];
            (one.created_at_ms..=one.removed_at_ms.unwrap_or(u64::MAX)).contains(&event.at_ms)
        };
        !["node.joined", "node.labels.changed", "node.capacity.changed", "node.tasks.failing"]
            .contains(&&*event.kind)
            && self.by_node.get(&event.id).is_some_and(|on_it| on_it.iter().any(is_there))
    }

    /// The names of an event's instance and node. Each is empty if it has none.
    pub fn names<'e>(&'e self, event: &'e Decoded) -> (&'e str, &'e str) {
        let first = |names: [&'e str; 3]| names.into_iter().find(|name| !name.is_empty());
        let on = |id: &str| self.by_node.get(id).map_or("", |at| &self.members[at[0]].node_name);
        let member = self.by_id.get(&event.id).map_or("", |at| &self.members[*at].name);
        let (instance, node) = match event.about.as_str() {
            "instance" => (
                first([event.text("name"), member, &event.id]),
                first([event.text("nodeName"), on(event.text("node")), event.text("node")]),
            ),
            "node" => (None, first([event.text("name"), on(&event.id), &event.id])),
            _ => (None, None),
        };
        (instance.unwrap_or_default(), node.unwrap_or_default())
    }
}
