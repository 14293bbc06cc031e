//! Findings: whatever costs money without being of use, and whatever keeps a pool from working.

use palisade_contract::{Context, Finding, Result, Severity};
use palisade_state::View;

use crate::{
    cost::monthly_text,
    fleet::Fleet,
    records::{ACCOUNTS, MACHINES, MachineRow, POOLS, Standing},
};

const STUCK_MS: u64 = 1_800_000;
const SHOWN: usize = 10;

/// Machines that are still rented after their node was removed.
pub(crate) fn without_node(cx: &Context, view: &View) -> Result<Option<Finding>> {
    let Some(fleet) = cx.optional_service::<dyn Fleet>() else { return Ok(None) };
    let mut items = vec![];
    for (pool, _) in POOLS.all(view)? {
        let machines = MACHINES.by_index(view, "pool", &pool)?;
        let mut machines: Vec<MachineRow> =
            machines.into_iter().map(|(_, row)| row.value).collect();
        machines.retain(|row| row.node.is_some() && row.removal.is_none() && !row.lost);
        if machines.is_empty() {
            continue;
        }
        let nodes = fleet.nodes(cx, view, &pool)?;
        machines.retain(|row| nodes.iter().all(|node| Some(&node.id) != row.node.as_ref()));
        for row in &machines {
            items.push(format!("{} ({})", row.arguments(), monthly_text(Some(&row.offer))));
        }
    }
    let shown = items[..items.len().min(SHOWN)].join("; ");
    Ok((!items.is_empty()).then(|| Finding {
        check: "machines.nodeless".to_owned(),
        severity: Severity::Warning,
        message: format!("machines still cost money after their node was removed: {shown}"),
        fix: "delete them with `palisade machine rm NAME`".to_owned(),
        count: Some(items.len() as u64),
    }))
}

/// Adds a finding with its check, severity, message and fix, if there are items.
type Add<'a> = dyn FnMut(&str, Severity, &str, &str, Vec<String>) + 'a;

pub(crate) fn findings(view: &View) -> Result<Vec<Finding>> {
    let mut findings = vec![];
    let mut add = |check: &str, severity, what: &str, fix: &str, items: Vec<String>| {
        if !items.is_empty() {
            let message = format!("{what}: {}", items[..items.len().min(SHOWN)].join("; "));
            let (check, fix, count) = (check.to_owned(), fix.to_owned(), Some(items.len() as u64));
            findings.push(Finding { check, severity, message, fix, count });
        }
    };
    of_accounts(view, &mut add)?;
    of_machines(view, &mut add)?;
    Ok(findings)
}

fn of_accounts(view: &View, add: &mut Add) -> Result<()> {
    let accounts: Vec<_> = ACCOUNTS.all(view)?.into_iter().map(|(_, row)| row.value).collect();
    let troubled = |is_rejected: bool| {
        let all = accounts.iter().filter(|row| {
            !row.message.is_empty() && (row.standing == Standing::Rejected) == is_rejected
        });
        all.map(|row| format!("{} ({})", row.spec.name, row.message)).collect()
    };
    let fix =
        "set the secret again with `palisade secret set`, or run `palisade provider check NAME`";
    add("providers.rejected", Severity::Error, "credentials were rejected", fix, troubled(true));
    let fix = "check the account's settings and the provider's status page";
    add("providers.failing", Severity::Warning, "accounts cannot be read", fix, troubled(false));
    let orphans = |foreign: bool| {
        let all = accounts
            .iter()
            .flat_map(|row| row.orphans.iter().map(move |one| (&row.spec.name, one)));
        let all = all.filter(|(_, one)| one.foreign == foreign);
        all.map(|(account, one)| {
            format!("{} (ID {} in {account}, {})", one.name, one.id, one.price)
        })
        .collect()
    };
    let fix = "if nothing uses them, delete them in the provider's console";
    add(
        "machines.orphaned",
        Severity::Warning,
        "machines of this cluster have no record",
        fix,
        orphans(false),
    );
    add("machines.foreign", Severity::Info, "another cluster created machines", fix, orphans(true));
    Ok(())
}

fn of_machines(view: &View, add: &mut Add) -> Result<()> {
    let machines: Vec<_> = MACHINES.all(view)?.into_iter().map(|(_, row)| row.value).collect();
    let named = |wanted: &dyn Fn(&MachineRow) -> bool| {
        let line = |row: &MachineRow| {
            format!("{} ({}, {})", row.arguments(), monthly_text(Some(&row.offer)), row.message)
        };
        machines.iter().filter(|row| wanted(row)).map(line).collect()
    };
    let fix = "delete them with `palisade machine rm NAME`";
    add(
        "machines.failed",
        Severity::Warning,
        "failed machines may cost money",
        fix,
        named(&|row| row.phase() == "failed"),
    );
    add(
        "machines.lost",
        Severity::Warning,
        "machines have disappeared",
        fix,
        named(&|row| row.phase() == "lost"),
    );
    let is_stuck = |row: &MachineRow| {
        matches!(row.phase(), "creating" | "adopting" | "draining" | "deleting")
            && view.clock().now_ms > row.since_ms + STUCK_MS
    };
    let what = "machines have been creating, adopting, draining or deleting for over 30 minutes";
    add(
        "machines.stuck",
        Severity::Warning,
        what,
        "see `palisade machine show NAME`",
        named(&is_stuck),
    );
    let pools = POOLS.all(view)?.into_iter().filter(|(_, row)| !row.value.blocked.is_empty());
    let pools = pools.map(|(name, row)| format!("{name} ({})", row.value.blocked)).collect();
    add(
        "providers.pools",
        Severity::Warning,
        "pools cannot grow",
        "see `palisade provider-pool show NAME`",
        pools,
    );
    Ok(())
}
