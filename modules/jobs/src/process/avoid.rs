//! Keeps the next attempt of a task off the nodes on which it has failed.
//!
//! # Invariants
//! - `JOB-8` An attempt avoids a node only while another node that takes work could run it.

use std::collections::BTreeMap;

use palisade_capacity::service::{Pools, Rules};
use palisade_contract::{Context, NodeId, Result, ports::Demand};
use palisade_scheduler::placement::rules::Affinity;
use palisade_state::{Tx, View};
use serde_json::json;

use super::{KEPT, PROCESSES, Process, get};
use crate::{
    Retries, Step,
    retries::{FailedAttempt, START_NODES_MAX, Setback},
    sweep::{FailingNode, STREAK_MIN},
};

/// How often a request that avoids nodes checks that it still has another.
pub(crate) const REVIEW_MS: u64 = 30_000;

/// The names of the nodes that a request keeps off.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Avoided {
    /// It waits rather than use one of these.
    pub excluded: Vec<String>,
    /// It uses one of these if no other has capacity.
    pub disliked: Vec<String>,
}

impl Avoided {
    /// Adds them to a request.
    pub fn apply(&self, demand: &mut Demand) -> Result<()> {
        demand.excludes.extend_from_slice(&self.excluded);
        let mut rules = Rules::of(demand)?;
        for node in &self.disliked {
            let mut rule = Affinity::default();
            rule.nodes = Some(format!("name != {}", json!(node)));
            rules.affinity.push(rule);
        }
        rules.attach(demand);
        Ok(())
    }
}

/// The nodes that could run a task.
pub(crate) struct Candidates<'a> {
    pub cx: &'a Context,
    pub view: &'a View,
    /// What the task asks for when it avoids nothing.
    pub demand: &'a Demand,
}

impl Candidates<'_> {
    fn has_node_for(&self, demand: &Demand) -> Result<bool> {
        self.cx.service::<dyn Pools>()?.has_open_node(self.cx, self.view, demand)
    }

    /// Whether there is one besides these.
    pub fn has_other_than<'n>(&self, nodes: impl IntoIterator<Item = &'n String>) -> Result<bool> {
        let mut demand = self.demand.clone();
        demand.excludes.extend(nodes.into_iter().cloned());
        self.has_node_for(&demand)
    }

    pub fn includes(&self, node: &String) -> Result<bool> {
        let mut demand = self.demand.clone();
        palisade_instances::volumes::pin_to(&mut demand, node);
        self.has_node_for(&demand)
    }

    /// `JOB-8`: as many nodes of the setbacks as the task can do without, beginning with the latest. It does without
    /// `excluded` in any case.
    pub fn avoid(&self, setbacks: &[Setback], excluded: &[String]) -> Result<Avoided> {
        let mut avoided = Avoided { excluded: excluded.to_vec(), disliked: Vec::new() };
        let mut order = Vec::from_iter(setbacks.iter().rev());
        order.sort_by_key(|setback| setback.is_mild);

        let mut asked = excluded.to_vec();
        for Setback { node, is_mild } in order {
            if asked.contains(node) {
                continue;
            }
            asked.push(node.clone());
            if self
                .has_other_than(avoided.excluded.iter().chain(&avoided.disliked).chain([node]))?
            {
                let list = if *is_mild { &mut avoided.disliked } else { &mut avoided.excluded };
                list.push(node.clone());
            }
        }
        Ok(avoided)
    }
}

impl Process {
    /// Has a process that waits exclude these nodes besides those of `demand`, and no others. It keeps its place in the queue.
    pub(crate) fn exclude(
        mut self,
        cx: &Context,
        tx: &mut Tx,
        demand: &Demand,
        nodes: &[String],
    ) -> Result<()> {
        let excludes = [&demand.excludes, nodes].concat();
        let Some(waiting) = self.demand_at_quota() else {
            return cx.service::<dyn Pools>()?.set_nodes(
                tx,
                &self.spec.id,
                &demand.includes,
                &excludes,
            );
        };
        if waiting.excludes != excludes {
            waiting.excludes = excludes;
            tx.put(&PROCESSES, &self.spec.id.key(), &self)?;
        }
        Ok(())
    }

    /// The attempt that it was, if it has failed on a node.
    fn failure(&self) -> Option<FailedAttempt<'_>> {
        let has_failed = self.node.is_some() && !self.is_wanted() && !self.is_interrupted;
        has_failed.then_some(FailedAttempt {
            node: &self.node_name,
            code: &self.failure_code,
            exit_code: self.exit_code,
            ran_ms: self.ran_ms,
        })
    }
}

/// The nodes on which single tasks of one kind have only failed, while they succeed on another. Each comes with the id
/// of its latest job. It judges by the ended processes that the nodes still have.
pub(crate) fn failing_nodes(view: &View, nodes: &[NodeId]) -> Result<Vec<(String, FailingNode)>> {
    let mut kinds = BTreeMap::<_, BTreeMap<String, (String, FailingNode)>>::new();
    for node in nodes {
        for (_, row) in PROCESSES.by_index(view, KEPT, node.as_str())? {
            let process = row.value;
            let has_succeeded = process.has_succeeded();
            if process.runner.is_some() || (!has_succeeded && process.failure_code.is_empty()) {
                continue;
            }
            let Process { tenant, spec, node_name, step, .. } = process;
            let kind = kinds.entry((tenant, spec.name, spec.command.first().cloned())).or_default();
            let empty = FailingNode { node: node_name.clone(), failed: 0, succeeded: 0 };
            let (job, counts) = kind.entry(node_name).or_insert((String::new(), empty));
            *job = step.job;
            counts.succeeded += u32::from(has_succeeded);
            counts.failed += u32::from(!has_succeeded);
        }
    }
    kinds.retain(|_, nodes| nodes.values().any(|(_, counts)| counts.succeeded > 0));
    let all = kinds.into_values().flat_map(BTreeMap::into_values);
    Ok(all.filter(|(_, counts)| counts.succeeded == 0 && counts.failed >= STREAK_MIN).collect())
}

/// `demand` is what the step's task asks for when it avoids nothing.
#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Step<'_> {
    fn processes(&self, view: &View) -> Result<Vec<Process>> {
        self.row.processes.iter().filter_map(|id| get(view, id).transpose()).collect()
    }

    /// Keeps the process that this poll starts off the nodes on which the step has failed. Its output `failedOn` counts
    /// those attempts by node.
    pub fn avoid_failed_nodes(
        &mut self,
        view: &View,
        demand: &Demand,
        retries: &Retries,
    ) -> Result<()> {
        let processes = self.processes(view)?;
        let failures = processes.iter().filter_map(Process::failure);
        let setbacks = Vec::from_iter(failures.map(|attempt| retries.setback(&attempt)));

        let mut counts = BTreeMap::<&str, u32>::new();
        for setback in &setbacks {
            *counts.entry(&setback.node).or_default() += 1;
        }
        if !counts.is_empty() {
            self.output("failedOn", json!(counts));
        }
        self.avoided = Candidates { cx: self.cx, view, demand }.avoid(&setbacks, &[])?;
        Ok(())
    }

    /// `JOB-8`: lets an attempt that waits use a node that it has avoided, if the others have closed meanwhile.
    pub fn review_avoided_nodes(
        &mut self,
        tx: &mut Tx,
        waiting: &Process,
        demand: &Demand,
        retries: &Retries,
    ) -> Result<()> {
        self.avoid_failed_nodes(tx.view(), demand, retries)?;
        if !self.avoided.excluded.is_empty() {
            self.poll_within(REVIEW_MS);
        }
        // The view may lack what this transaction has done to it.
        let Some(process) = tx.get(&PROCESSES, &waiting.id().key())? else { return Ok(()) };
        process.exclude(self.cx, tx, demand, &self.avoided.excluded)
    }

    /// Keeps the latest attempt from counting as a retry, if its node could not start it and another node may.
    /// Returns whether it does not count.
    pub fn excuse_failed_start(&mut self, view: &View, demand: &Demand) -> Result<bool> {
        let unstarted = self.processes(view)?.into_iter().filter(|process| process.has_not_started);
        let nodes = Vec::from_iter(unstarted.map(|process| process.node_name));
        let candidates = Candidates { cx: self.cx, view, demand };
        if nodes.len() < START_NODES_MAX && candidates.has_other_than(&nodes)? {
            self.row.interruptions.insert(self.attempts());
        }
        Ok(self.row.interruptions.contains(&self.attempts()))
    }
}
