//! Turns a request into a job: an approval if a policy asks for one, and then the waves.

use std::collections::BTreeMap;

use palisade_approvals::gates::Gates;
use palisade_contract::{
    Check, Context, Error, MethodContext, Problems, Result, approvals::Scoped, effects::Effect,
    node::Node,
};
use palisade_jobs::{Edge, HeldJob, JobRequest, Jobs, StepSpec, approval_step};
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use crate::{
    Action, OperationRecord, Target, history,
    records::{OPERATIONS, OperationRow, PAGE_NODES, PAGES, page_key},
    responses,
};

const WAVES_MAX: usize = 50;
const PREVIEW_MAX: usize = 20;
/// How many nodes an audit record names. That keeps it within 32 KiB.
const AUDITED_MAX: usize = 500;
/// The lease that lets one disruptive operation run at a time.
const LEASE: &str = "fleet/maintenance";

/// How fast an operation goes, and when it halts. An amount is a number of nodes, such as `"3"`, or a share of the
/// selected nodes, such as `"10%"`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "FleetPace")]
pub struct Pace {
    /// The amount of nodes that is done after each wave, such as `["1", "10%", "50%"]`. A last wave takes the rest.
    waves: Vec<String>,
    /// The most nodes at a time, up to 500.
    #[schemars(range(min = 1, max = 500))]
    parallel: Option<u32>,
    /// Halt when more than this amount of nodes has failed. Default: `"0"`.
    max_failures: Option<String>,
    /// The time between waves, up to a day.
    #[schemars(range(min = 0, max = 86_400))]
    pause_seconds: u64,
}

#[derive(Clone, Copy)]
enum Amount {
    Nodes(u32),
    Percent(u32),
}

impl Amount {
    fn parse(text: &str) -> Option<Self> {
        match text.trim().strip_suffix('%') {
            Some(percent) => percent.parse().ok().filter(|one| *one <= 100).map(Self::Percent),
            None => text.trim().parse().ok().map(Self::Nodes),
        }
    }

    /// In hundredths of a node.
    fn of(self, total: u32) -> u32 {
        match self {
            Self::Nodes(count) => count.min(total) * 100,
            Self::Percent(percent) => total * percent,
        }
    }
}

impl Check for Pace {
    fn check(&self, at: &str, problems: &mut Problems) {
        let rule = "must be a number of nodes such as 3, or a percentage such as 10%";
        if self.waves.len() > WAVES_MAX {
            problems.add(format!("{at}/waves"), format!("must have at most {WAVES_MAX} items"));
        }
        let (mut nodes, mut percent) = (0, 0);
        for (position, wave) in self.waves.iter().enumerate() {
            let grows = match Amount::parse(wave) {
                Some(Amount::Nodes(next)) => std::mem::replace(&mut nodes, next) < next,
                Some(Amount::Percent(next)) => std::mem::replace(&mut percent, next) < next,
                None => {
                    problems.add(format!("{at}/waves/{position}"), rule);
                    continue;
                }
            };
            if !grows {
                let why =
                    "must be above 0 and above the earlier waves, because each is a running total";
                problems.add(format!("{at}/waves/{position}"), why);
            }
        }
        if self.max_failures.as_deref().is_some_and(|text| Amount::parse(text).is_none()) {
            problems.add(format!("{at}/maxFailures"), rule);
        }
    }
}

impl Pace {
    /// Fills in the waves and the concurrency limit, where the caller has not set them.
    #[must_use]
    pub fn or(mut self, waves: &[&str], parallel: u32) -> Self {
        if self.waves.is_empty() {
            self.waves = waves.iter().map(|wave| (*wave).to_owned()).collect();
        }
        self.parallel.get_or_insert(parallel);
        self
    }

    fn row(&self, total: u32) -> OperationRow {
        let amounts = self.waves.iter().filter_map(|wave| Amount::parse(wave));
        let mut wave_ends: Vec<u32> = Vec::new();
        for end in amounts.map(|amount| amount.of(total).div_ceil(100)).chain([total]) {
            if wave_ends.last().is_none_or(|last| *last < end) {
                wave_ends.push(end);
            }
        }
        let max_failures = self.max_failures.as_deref().and_then(Amount::parse);
        OperationRow {
            wave_ends,
            parallel: self.parallel.unwrap_or(1),
            max_failures: max_failures.map_or(0, |amount| amount.of(total) / 100),
            pause_ms: self.pause_seconds * 1000,
            ..OperationRow::default()
        }
    }
}

/// An operation to submit.
pub struct Request<A: Action> {
    /// Its nodes.
    pub target: Target,
    /// Its waves and limits.
    pub pace: Pace,
    /// What it does, in full. Approvers see this.
    pub description: String,
    /// The parameters of [`Action::poll`].
    pub params: A::Params,
}

/// Selects the nodes and submits the job.
///
/// # Errors
/// `NOT_FOUND` if no node matches, and `INVALID_STATE` if their number is not confirmed.
pub fn submit<A: Action>(
    cx: &MethodContext,
    tx: &mut Tx,
    request: Request<A>,
) -> Result<OperationRecord> {
    let Request { target, pace, description, params } = request;
    let selection = target.select(cx, tx.view())?;
    let nodes = &selection.nodes;
    let row = OperationRow {
        description,
        preview: nodes.iter().take(PREVIEW_MAX).map(|node| node.name.clone()).collect(),
        matches_all: selection.matches_all,
        ..pace.row(u32::try_from(nodes.len()).map_err(Error::internal)?)
    };
    let mut steps = Vec::from_iter(approval(cx, tx, A::KIND, (&target, nodes), &row)?);
    for wave in 0..row.wave_ends.len() {
        let mut step = StepSpec::new(format!("wave-{}", wave + 1), A::KIND).input(json!(wave));
        if A::IS_DISRUPTIVE {
            step = step.on(LEASE).leased();
        }
        if let Some(previous) = steps.last() {
            step = step.after(previous.id(), Edge::AfterOk);
        }
        steps.push(step);
    }
    let mut job = JobRequest::new(A::TEMPLATE, &target.describe(), steps)?;
    job.created_by.clone_from(&cx.principal.name);
    job.data = serde_json::to_value(&params).map_err(Error::internal)?;
    job.wake.push((history::KIND.to_owned(), history::KEY.to_owned()));
    let job = cx.context.service::<Jobs>()?.submit(&cx.context, tx, job)?;
    for (page, nodes) in (0..).zip(nodes.chunks(PAGE_NODES as usize)) {
        let ids: Vec<_> = nodes.iter().map(|node| node.id.clone()).collect();
        tx.put(&PAGES, &page_key(&job.id, page), &ids)?;
    }
    tx.put(&OPERATIONS, &job.id, &row)?;
    tx.audited_as(format!("fleet/* job/{} {} on {}", job.id, A::audited(&params), audited(nodes)));
    Ok(responses::operation(job, row))
}

/// The nodes of an operation in its audit record.
fn audited(nodes: &[Node]) -> String {
    let names = Vec::from_iter(nodes.iter().take(AUDITED_MAX).map(|node| node.name.as_str()));
    match nodes.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// What approvers see. The job has fixed its parameters and the ids of its nodes, so this cannot become stale.
pub(crate) fn effects(cx: &Context, tx: &mut Tx, job: &HeldJob) -> Result<Vec<Effect>> {
    let (view, nodes, mut names) = (tx.view(), cx.ports.nodes.get()?, Vec::new());
    for (_, page) in PAGES.with_prefix(view, format!("{}/", job.id).as_bytes())? {
        for id in page.value {
            names.push(nodes.find(view, id.as_str())?.map_or_else(|| id.key(), |node| node.name));
        }
    }
    let effect = Effect::new(&job.template, format!("fleet/{}-nodes", names.len()));
    Ok(vec![effect.setting(&job.data).noting(format!("on {}", names.join(" ")))])
}

/// One approval for all nodes. It meets the cluster's policy for their total, and each tenant's policy for its own.
fn approval(
    cx: &MethodContext,
    tx: &mut Tx,
    kind: &str,
    (target, nodes): (&Target, &[Node]),
    row: &OperationRow,
) -> Result<Option<StepSpec>> {
    let (gates, total) = (cx.context.service::<Gates>()?, row.total());
    let mut sizes = BTreeMap::from([("", total)]);
    for node in nodes.iter().filter(|node| !node.tenant.is_empty()) {
        *sizes.entry(&node.tenant).or_default() += 1;
    }
    let mut least = 0;
    for (tenant, size) in sizes {
        least = least.max(gates.required(tx, tenant, kind, size)?);
    }
    let more = match nodes.len() - row.preview.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let reason = format!(
        "{} on {} ({}{more}), {} at a time",
        row.description,
        target.describe(),
        row.preview.join(", "),
        row.parallel
    );
    let scope = Scoped { subject: format!("fleet/{total}-nodes"), kind: kind.to_owned() };
    Ok((least > 0).then(|| approval_step("approve", &scope, &reason, least)))
}
