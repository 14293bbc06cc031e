//! `GET /timeline`: what happened to a workload, an instance or a node, in sentences.
//!
//! Events are the backbone, so a timeline needs no node. Nodes add exits, last lines and memory. Each part needs the
//! permission that reading it directly needs.

mod events;
mod exits;
mod fold;
pub(crate) mod response;
mod sentences;
mod stored;
mod subject;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use futures::future::{BoxFuture, join_all};
use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, time::rfc3339,
};
use palisade_state::{View, outbox::Event};
use palisade_values::size::rounded;
use palisade_workloads::known::Known;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::{
    events::Period,
    fold::{Group, Item, listed},
    response::{Entry, Kind, Level, Timeline},
    subject::{Scope, Subject},
};
use crate::api;

pub(crate) const ACTION: &str = "compute:timeline:read";
const EVENTS_READ: &str = "compute:events:read";
const WORKLOADS_READ: &str = "compute:workloads:read";
const INSTANCES_READ: &str = "compute:instances:read";
const NODES_READ: &str = "compute:nodes:read";
const LOGS: &str = "compute:instances:logs";

const DEFAULT_PERIOD_MS: u64 = 24 * 3_600_000;
const ENTRIES_MAX: usize = 200;
/// How many of the newest failures get their last lines and memory.
const DETAILED_MAX: usize = 5;

/// Input of `timeline.get`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetTimeline {
    /// The name or ID of a workload, an instance or a node. It may have been removed.
    pub name: String,
    /// What the name refers to, if several things have it.
    #[serde(default)]
    pub kind: Option<Kind>,
    /// The start: an age such as `30m`, or an RFC 3339 time. Default: 24 hours before `until`.
    #[serde(default)]
    pub since: Option<String>,
    /// The end, in the same form. Default: now.
    #[serde(default)]
    pub until: Option<String>,
    /// Only this tenant's workloads, instances and nodes.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for GetTimeline {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !(1..=253).contains(&self.name.len()) {
            problems.add(format!("{at}/name"), "must have 1 to 253 characters");
        }
    }
}

impl GetTimeline {
    fn period(&self, now_ms: u64) -> Result<Period> {
        let read = |name, text: &Option<String>| {
            text.as_deref().map(|text| crate::time::parse(name, text, now_ms)).transpose()
        };
        let (since, until) = (read("since", &self.since)?, read("until", &self.until)?);
        let end_ms = until.unwrap_or(now_ms);
        let since_ms = since.unwrap_or(end_ms.saturating_sub(DEFAULT_PERIOD_MS));
        if since_ms > end_ms {
            let detail = "since must be before until, and not in the future";
            return Err(Error::new(Code::InvalidInput, detail));
        }
        // Without an end, times from a clock that is ahead are included.
        Ok(Period { since_ms, until_ms: until.unwrap_or(u64::MAX) })
    }
}

pub(crate) fn method() -> Method {
    api::GET_TIMELINE
        .read(ACTION, get)
        .summary("Explains what happened to a workload, an instance or a node.")
        .on(|input| {
            Resource::of_tenant("timeline", "", input["tenant"].as_str().unwrap_or_default())
        })
}

/// One call.
struct Request {
    cx: MethodContext,
    view: View,
    tenant: Option<String>,
    period: Period,
}

impl Request {
    fn authorize(&self, action: &str, tenant: &str) -> Result<()> {
        let resource = Resource::of_tenant("event", "", tenant);
        let access = self.cx.context.ports.access.get()?;
        access.authorize(&self.view, &self.cx.principal, action, &resource)
    }

    fn may(&self, action: &str, tenant: &str) -> bool {
        self.authorize(action, tenant).is_ok()
    }

    /// Whether the call is about this tenant's things. The caller may read their events.
    fn selects(&self, tenant: &str) -> bool {
        self.tenant.as_ref().is_none_or(|selected| selected == tenant)
    }

    /// Whether the caller may do this with everything that belongs to the subject.
    fn may_within(&self, action: &str, subject: &Subject) -> bool {
        match subject.kind {
            Kind::Node => self.may(action, self.tenant.as_deref().unwrap_or_default()),
            Kind::Workload | Kind::Instance => self.may(action, &subject.tenant),
        }
    }
}

fn get(cx: MethodContext, view: View, input: GetTimeline) -> BoxFuture<'static, Result<Timeline>> {
    Box::pin(async move {
        let period = input.period(cx.context.rt.wall_ms())?;
        let request = Request { cx, view, tenant: input.tenant, period };
        request.authorize(EVENTS_READ, request.tenant.as_deref().unwrap_or_default())?;
        let subject = subject::resolve(&request, &input.name, input.kind).await?;
        let scope = Scope::new(&request, &subject, &input.name)?;
        let (items, mut missing) = items(&request, &subject, &scope).await;
        let groups = newest(fold::fold(items), &mut missing);
        let entries = entries(&request, &scope.members, &groups, &mut missing).await;
        if let Some((_, finding)) = palisade_contract::roles::missing(&request.view) {
            missing.push(format!("At present {}: {}.", finding.message, finding.fix));
        }
        let failure = entries.iter().rfind(|entry| entry.level == Level::Error);
        let shortages = Vec::from_iter(subject.shortages.iter().map(|why| format!("Its {why}.")));
        Ok(Timeline {
            summary: [vec![summary(&request, &subject)], shortages.clone()].concat().join(" "),
            shortages,
            last_failure: failure.map(|entry| entry.text.clone()),
            kind: subject.kind.into(),
            name: subject.name.clone(),
            tenant: subject.tenant.clone(),
            since: rfc3339(period.since_ms),
            entries,
            missing,
        })
    })
}

fn summary(request: &Request, subject: &Subject) -> String {
    let (noun, action) = match subject.kind {
        Kind::Workload => ("Workload", WORKLOADS_READ),
        Kind::Instance => ("Instance", INSTANCES_READ),
        Kind::Node => ("Node", NODES_READ),
    };
    let name = &subject.name;
    match &subject.state {
        Some(state) => format!("{noun} {name} {}.", state.trim_end_matches('.')),
        None if request.may(action, &subject.tenant) => format!("{noun} {name} was removed."),
        None => format!("You need {action} to see the present state of {name}."),
    }
}

/// Everything that happened, and what is missing from it.
async fn items(
    request: &Request,
    subject: &Subject,
    scope: &Scope<'_>,
) -> (Vec<Item>, Vec<String>) {
    let filter = |event: &Event| scope.may_include(event);
    let events::Found { mut events, mut missing } =
        events::read(&request.cx.context, &request.view, request.period, &filter).await;
    events.retain(|event| scope.includes(event));
    let mut exits = if request.may_within(INSTANCES_READ, subject) {
        let failed = events.iter().filter(|event| event.kind == "instance.failed");
        let failed: BTreeSet<&str> = failed.map(|event| event.id.as_str()).collect();
        exits::read(request, &scope.members, &failed, &mut missing).await
    } else {
        missing.push(format!("Some exits are missing, because you lack {INSTANCES_READ}."));
        Vec::new()
    };
    if !scope.hidden_nodes.is_empty() && request.may_within(INSTANCES_READ, subject) {
        let nodes = listed(scope.hidden_nodes.iter().map(String::as_str));
        missing.push(format!(
            "The events of {nodes} are missing, because your tenant does not own these nodes."
        ));
    }
    let mut reported = exits::Reported::new(&scope.members, &mut exits);
    let (mut items, mut told, mut last_failure) = (Vec::new(), BTreeSet::new(), "");
    for event in &events {
        let message = event.text("message");
        match event.kind.as_str() {
            "instance.failed" => last_failure = message,
            "workload.degraded" if !last_failure.is_empty() && message.ends_with(last_failure) => {
                continue;
            }
            _ => {}
        }
        let (instance, node) = scope.names(event);
        let item = sentences::item(event, instance, node);
        // One exit is published twice if it starts a crash loop.
        let is_repeated = item.kind == exits::EXITED && !told.insert((&event.id, item.at_ms));
        if !is_repeated && !reported.absorb(event, &item) {
            items.push(item);
        }
    }
    // An exit comes before what it caused in the same millisecond.
    exits.append(&mut items);
    (exits, missing)
}

/// The newest groups, and the last failure in any case.
fn newest(mut groups: Vec<Group>, missing: &mut Vec<String>) -> Vec<Group> {
    let surplus = groups.len().saturating_sub(ENTRIES_MAX);
    if surplus == 0 {
        return groups;
    }
    let mut kept = groups.split_off(surplus);
    let at = rfc3339(kept[0].last.at_ms);
    missing.push(format!("Entries before {at} are left out. To see them, add --until {at}."));
    let is_failure = |group: &Group| group.last.level == Level::Error;
    if !kept.iter().any(is_failure) {
        kept.splice(..0, groups.into_iter().rfind(is_failure));
    }
    kept
}

async fn entries(
    request: &Request,
    members: &[Known],
    groups: &[Group],
    missing: &mut Vec<String>,
) -> Vec<Entry> {
    let failures = groups.iter().enumerate().rev();
    let failures =
        failures.filter(|(_, one)| one.last.level == Level::Error && one.last.ended.is_some());
    let detailed: BTreeSet<usize> = failures.take(DETAILED_MAX).map(|(at, _)| at).collect();
    let mut all = Vec::new();
    for (at, group) in groups.iter().enumerate() {
        all.push(entry(request, members, group, detailed.contains(&at)));
    }
    let (entries, notes): (Vec<Entry>, Vec<Vec<String>>) = join_all(all).await.into_iter().unzip();
    missing.extend(notes.into_iter().flatten().collect::<BTreeSet<String>>());
    entries
}

/// A group's entry, and what is missing from it.
async fn entry(
    request: &Request,
    members: &[Known],
    group: &Group,
    is_detailed: bool,
) -> (Entry, Vec<String>) {
    let (mut entry, last, mut missing) = (group.entry(), &group.last, Vec::new());
    if let Some(bytes) = last.memory_limit {
        entry.text.push_str(&format!(" Its memory limit was {}.", rounded(bytes)));
    }
    let Some(ended) = last.ended.as_ref().filter(|_| is_detailed) else { return (entry, missing) };
    let of = &members[ended.member];
    let mut note = |part: &str, why: String| {
        missing.push(format!("The {part} of {} could not be read: {why}.", of.name));
    };
    let allowed = |action: &str| match request.may(action, &of.tenant) {
        true => Ok(()),
        false => Err(Error::new(Code::AccessDenied, format!("you lack {action}"))),
    };
    let lines = async {
        allowed(LOGS)?;
        exits::last_lines(request, of, ended).await
    };
    let memory = async {
        if !ended.out_of_memory {
            return Ok(None);
        }
        allowed(crate::usage::ACTION)?;
        exits::memory(request, of, ended, last.at_ms).await.map(Some)
    };
    let (lines, memory) = futures::future::join(lines, memory).await;
    match lines {
        Ok(lines) => entry.lines = lines,
        Err(error) => note("last lines", error.detail),
    }
    match memory {
        Ok(text) => entry.text.extend(text.iter().flat_map(|text| [" ", text.as_str()])),
        Err(error) => note("memory", error.detail),
    }
    (entry, missing)
}
