//! Findings for `palisade doctor`.

use std::collections::BTreeSet;

use palisade_contract::{Context, Finding, NodeId, Result, Severity};
use palisade_state::View;

use crate::{
    plan,
    records::{MEMBERS, NODES, ONLY, SETTINGS, get},
    status::NetworkRecord,
};

const SHOWN_MAX: usize = 5;
/// An address that has been held for this long waits for a node that is not catching up.
const HELD_MS: u64 = 3_600_000;

fn finding(check: &str, what: &str, items: &[String], fix: &str) -> Option<Finding> {
    let shown = items.iter().take(SHOWN_MAX).map(String::as_str).collect::<Vec<_>>().join(" | ");
    let more = if items.len() > SHOWN_MAX { " | and more" } else { "" };
    (!items.is_empty()).then(|| Finding {
        check: check.to_owned(),
        severity: Severity::Warning,
        message: format!("{what}: {shown}{more}"),
        fix: fix.to_owned(),
        count: u64::try_from(items.len()).ok(),
    })
}

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    if view.count(MEMBERS.name()) == 0 {
        return Ok(Vec::new());
    }
    let settings = get(&SETTINGS, view, ONLY)?;
    let record = NetworkRecord::read(cx, view, settings.as_ref())?;
    let subnets = settings.map_or(0, |settings| settings.layout.subnets("").count());
    let is_low = record.free_subnets * 10 < subnets;
    let low = is_low.then(|| format!("{} of {subnets} are free", record.free_subnets));
    let mut cut = Vec::new();
    for (id, row) in NODES.all(view)? {
        let Some(id) = NodeId::parse(&id).filter(|_| !row.value.subnets.is_empty()) else {
            continue;
        };
        cut.extend(plan::of(cx, view, &id)?.filter(|plan| plan.1).map(|_| row.value.name));
    }
    let mut held = BTreeSet::new();
    for row in MEMBERS.behind(view, "") {
        let member = row?.1.value;
        let is_old = member.ended_ms.is_some_and(|at_ms| at_ms + HELD_MS < view.clock().now_ms);
        held.extend(member.address.filter(|_| is_old).map(|address| address.to_string()));
    }
    let all = [
        finding(
            "network.problems",
            "the cluster network has problems",
            &record.problems,
            "run `palisade network check`",
        ),
        finding(
            "network.subnets",
            "the cluster network is running out of subnets",
            low.as_slice(),
            "widen its range with `palisade network enable --range CIDR`",
        ),
        finding(
            "network.plan-size",
            "nodes lack some peers or addresses, because their network plans have reached the size limit",
            &cut,
            "split large apps into networks, spread their instances, or run the ingress on fewer nodes",
        ),
        finding(
            "network.held",
            "addresses cannot be reused, because a node that knew them has not caught up for an hour",
            &Vec::from_iter(held),
            "fix or remove the nodes for which `palisade network status` shows a problem",
        ),
    ];
    Ok(all.into_iter().flatten().collect())
}
