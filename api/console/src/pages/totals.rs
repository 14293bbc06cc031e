//! Totals over all nodes and all workloads.

use std::{collections::BTreeMap, time::Duration};

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_contract::{
    Open,
    endpoint::{Endpoint, Page},
    node::{NodePhase, Wanted},
};
use palisade_inventory::api::{LIST_NODES, NodeResponse};
use palisade_workloads::{
    api::{LIST_WORKLOADS, Phase, RolloutState, WorkloadCondition, WorkloadResponse},
    spec::RequiresValue,
};

use super::load::Shares;
use crate::{
    cache::Scan,
    format,
    visit::{Fetched, Visit},
    widgets::{bar, tone},
};

/// Records that a scan reads at once.
const BATCH: &str = "100";
/// Records that need attention, of each kind.
const ATTENTION_MAX: usize = 10;
/// Workloads with relations.
const RELATED_MAX: usize = 200;
const EVERY: Duration = Duration::from_millis(50);
/// The state of a workload that should have a healthy instance, and has none.
pub(super) const DOWN: &str = "down";

pub(super) const NODES: Scan<Totals> = Scan {
    method: "nodes.list",
    every: EVERY,
    run: |visit, _| add_up(visit, LIST_NODES, Totals::add_node).boxed(),
};

pub(super) const WORKLOADS: Scan<Totals> = Scan {
    method: "workloads.list",
    every: EVERY,
    run: |visit, _| add_up(visit, LIST_WORKLOADS, Totals::add_workload).boxed(),
};

#[derive(Default)]
pub(super) struct Totals {
    pub count: u64,
    phases: BTreeMap<String, u64>,
    /// Of the nodes that work.
    pub reserved: Shares,
    /// Instances of the workloads that should run.
    pub desired: u64,
    pub healthy: u64,
    pub attention: Vec<Trouble>,
    /// How many need attention, including those that are not listed.
    pub troubled: usize,
    /// How many workloads are [`DOWN`].
    pub down: usize,
    pub related: Vec<Related>,
}

/// A node or a workload that needs attention.
pub(super) struct Trouble {
    pub name: String,
    pub tenant: String,
    pub state: String,
    pub message: String,
}

/// A workload that requires or provides something.
pub(super) struct Related {
    pub name: String,
    pub tenant: String,
    pub condition: Open<WorkloadCondition>,
    pub requires: Vec<RequiresValue>,
    pub provides: Vec<String>,
}

impl Totals {
    fn count_as(&mut self, phase: String) {
        self.count += 1;
        *self.phases.entry(phase).or_default() += 1;
    }

    fn attend(&mut self, trouble: Trouble) {
        self.troubled += 1;
        // Workloads that are down come first, so that lesser troubles cannot crowd them out.
        let is_down = trouble.state == DOWN;
        let position = if is_down { self.down } else { self.attention.len() };
        self.down += usize::from(is_down);
        if position < ATTENTION_MAX {
            self.attention.insert(position, trouble);
            self.attention.truncate(ATTENTION_MAX);
        }
    }

    fn add_node(&mut self, found: NodeResponse) {
        let node = found.node;
        let state = format::word(&node.status.phase);
        self.count_as(state.clone());
        match node.status.phase.known() {
            Some(NodePhase::Lost | NodePhase::Unhealthy) => {
                self.attend(Trouble {
                    name: node.name,
                    tenant: node.tenant,
                    state,
                    message: node.status.message,
                });
            }
            Some(NodePhase::Retired) => {}
            _ => self.reserved.add_reservations(&node),
        }
    }

    fn add_workload(&mut self, workload: WorkloadResponse) {
        use RolloutState::{AwaitingPromotion, Blocked, Halted};
        let WorkloadResponse { name, tenant, wanted, spec, status, .. } = workload;
        let condition = status.condition();
        self.count_as(format::word(&condition));

        let is_wanted = wanted != Wanted::Offline && status.phase != Phase::Removing;
        if is_wanted {
            self.desired += u64::from(status.desired);
            // The extra instances of a rollout do not make up for those that another workload lacks.
            self.healthy += u64::from(status.healthy.min(status.desired));
        }

        let is_impaired = matches!(
            condition.known(),
            Some(WorkloadCondition::Degraded | WorkloadCondition::CrashLoop)
        );
        let state = match status.rollout.and_then(|rollout| rollout.state.known()) {
            _ if is_wanted && status.phase != Phase::Stopped && status.healthy == 0 => {
                Some(DOWN.to_owned())
            }
            Some(held @ (Halted | Blocked | AwaitingPromotion)) => Some(format::word(&held)),
            _ if is_impaired || !status.misfits.is_empty() => Some(format::word(&condition)),
            _ => None,
        };
        if let Some(state) = state {
            self.attend(Trouble {
                name: name.clone(),
                tenant: tenant.clone(),
                state,
                message: status.message,
            });
        }

        let is_related = !spec.requires.is_empty() || !spec.provides.is_empty();
        if is_related && self.related.len() < RELATED_MAX {
            self.related.push(Related {
                name,
                tenant,
                condition,
                requires: spec.requires,
                provides: spec.provides,
            });
        }
    }
}

async fn add_up<I: Default, T>(
    visit: Visit,
    list: Endpoint<I, Page<T>>,
    add: fn(&mut Totals, T),
) -> Fetched<Totals> {
    let mut totals = Totals::default();
    let mut cursor = String::new();
    loop {
        let page =
            visit.query_with(list, &I::default(), &[("limit", BATCH), ("cursor", &cursor)]).await?;
        for record in page.items {
            add(&mut totals, record);
        }
        match page.next_cursor {
            Some(next) => cursor = next,
            None => return Ok(totals),
        }
    }
}

/// A bar of the records by phase, and its legend, which links to the records in each phase.
pub(super) fn phases(totals: &Totals, link: impl Fn(&str) -> String) -> Markup {
    let order =
        |phase: &str| ["ok", "busy", "warn", "bad"].iter().position(|one| *one == tone(phase));
    let mut phases = Vec::from_iter(&totals.phases);
    phases.sort_by_key(|(phase, _)| order(phase).unwrap_or(usize::MAX));
    let parts: Vec<_> = phases.iter().map(|(phase, count)| (tone(phase), **count as f64)).collect();
    html! {
        (bar(&parts, totals.count as f64))
        div.legend {
            @for (phase, count) in phases {
                a.badge.(tone(phase)) href=(link(phase)) { (format::count(*count)) " " (format::words(phase)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_workloads::WorkloadStatus;

    use super::*;
    use crate::tests::samples;

    #[test]
    fn a_rollout_does_not_hide_workloads_that_are_down() {
        let mut totals = Totals::default();
        let mut add = |name: &str, wanted: &str, phase: Phase, healthy: u32, desired: u32| {
            let status = WorkloadStatus {
                phase: phase.into(),
                healthy,
                desired,
                ..WorkloadStatus::default()
            };
            totals.add_workload(samples::workload(name, wanted, &status));
        };
        for _ in 0..ATTENTION_MAX {
            add("limping", "up", Phase::Degraded, 1, 2);
        }
        add("surging", "up", Phase::Progressing, 12, 11);
        add("crashing", "up", Phase::Degraded, 0, 1);
        add("waiting", "up", Phase::Pending, 0, 1);
        add("parked", "offline", Phase::Stopped, 0, 5);
        add("empty", "up", Phase::Stopped, 0, 0);
        assert_eq!((totals.healthy, totals.desired, totals.down, totals.troubled), (21, 33, 2, 12));
        let names: Vec<_> = totals.attention.iter().map(|one| one.name.as_str()).collect();
        assert_eq!((&names[..3], names.len()), (&["crashing", "waiting", "limping"][..], 10));
    }
}
