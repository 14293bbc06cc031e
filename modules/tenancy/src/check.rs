//! The tenancy module's findings for `doctor`.

use std::collections::BTreeSet;

use palisade_contract::{Finding, Result, Severity};
use palisade_state::View;

use crate::{
    isolation, quota,
    records::{State, TEARDOWNS, TENANTS, TenantRow, USAGE},
    sweep::Modules,
};

/// Logical milliseconds after which an unfinished teardown is reported.
const SLOW_MS: u64 = 10 * 60 * 1000;

/// Maximum number of names in a message.
const NAMED_MAX: usize = 10;

fn finding(check: &str, severity: Severity, message: String, fix: &str, count: usize) -> Finding {
    Finding {
        check: check.to_owned(),
        severity,
        message,
        fix: fix.to_owned(),
        count: u64::try_from(count).ok(),
    }
}

fn named<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let all: Vec<&str> = names.into_iter().map(String::as_str).collect();
    let more = if all.len() > NAMED_MAX { " …" } else { "" };
    all.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ") + more
}

pub(crate) fn findings(view: &View, modules: &Modules) -> Result<Vec<Finding>> {
    let all: Vec<TenantRow> =
        TENANTS.all(view)?.into_iter().map(|(_, found)| found.value).collect();
    let mut found = vec![];
    for row in all.iter().filter(|row| row.state == State::Deleting) {
        teardown(view, row, &mut found)?;
    }
    sums(view, &mut found)?;
    strangers(view, modules, &all, &mut found)?;
    not_isolated(view, &all, &mut found)?;
    Ok(found)
}

/// Reports isolation that is off because the cluster predates it, but not where an admin turned it off.
fn not_isolated(view: &View, all: &[TenantRow], found: &mut Vec<Finding>) -> Result<()> {
    let mut names = vec![];
    for row in all.iter().filter(|row| row.deleted.is_none()) {
        if isolation::of(view, &row.name)?.is_none() {
            names.push(&row.name);
        }
    }
    if !names.is_empty() {
        found.push(finding(
            "tenancy.not-isolated",
            Severity::Warning,
            format!(
                "tenants can run processes as each other's users: {}",
                named(names.iter().copied())
            ),
            "run `palisade tenant set-isolation NAME on`, then restart the tenant's \
             workloads; `off` keeps the current behaviour and ends this warning",
            names.len(),
        ));
    }
    if isolation::default_of(view)?.is_none() {
        found.push(finding(
            "tenancy.default-isolation",
            Severity::Info,
            "new tenants are not isolated: they can run processes as each other's users".to_owned(),
            "run `palisade tenant set-default-isolation on`",
            1,
        ));
    }
    Ok(())
}

fn teardown(view: &View, row: &TenantRow, found: &mut Vec<Finding>) -> Result<()> {
    let name = &row.name;
    let left = TEARDOWNS.get(view, name)?.map(|left| left.value).unwrap_or_default();
    if !left.failures.is_empty() {
        let why: Vec<String> =
            left.failures.iter().map(|(module, why)| format!("{module}: {why}")).collect();
        found.push(finding(
            "tenancy.teardown-failed",
            Severity::Error,
            format!("tenant {name} cannot be torn down: {}", why.join("; ")),
            "check the replicas' logs for the cause; once it is fixed, the teardown resumes \
             automatically within a minute",
            why.len(),
        ));
    }
    let since_ms = row.deleted.as_ref().map_or(u64::MAX, |deleted| deleted.at_logical_ms);
    let for_ms = view.clock().now_ms.saturating_sub(since_ms);
    if !left.waiting.is_empty() && for_ms > SLOW_MS {
        found.push(finding(
            "tenancy.teardown-slow",
            Severity::Warning,
            format!(
                "the teardown of tenant {name} has been running for {} minutes, and resources \
                 remain: {}",
                for_ms / 60_000,
                named(&left.waiting)
            ),
            "instances are removed once their agents confirm that they stopped; start the agents \
             of disconnected nodes, or remove those nodes (`palisade node ls`, `palisade node rm \
             --force`)",
            left.waiting.len(),
        ));
    }
    Ok(())
}

/// Checks that each tenant's usage equals the sum of its charges (`TEN-4`).
fn sums(view: &View, found: &mut Vec<Finding>) -> Result<()> {
    let mut wrong = vec![];
    for (tenant, row) in USAGE.all(view)? {
        if quota::sum(view, &tenant)? != row.value.used {
            wrong.push(tenant);
        }
    }
    if !wrong.is_empty() {
        found.push(finding(
            "tenancy.usage",
            Severity::Error,
            format!(
                "tenant usage does not equal the sum of the recorded charges: {}",
                named(&wrong)
            ),
            "this is a bug in Palisade; take a backup with `palisade cluster backup` and report it",
            wrong.len(),
        ));
    }
    Ok(())
}

/// Reports records whose tenant does not exist. Earlier versions did not require tenants to be created.
fn strangers(
    view: &View,
    modules: &Modules,
    all: &[TenantRow],
    found: &mut Vec<Finding>,
) -> Result<()> {
    let mut used = BTreeSet::new();
    for module in modules.all()? {
        used.extend(module.tenants_in_use(view)?);
    }
    let of = |name: &String| all.iter().find(|row| row.name == *name).map(|row| row.state);
    let unknown: Vec<&String> = used.iter().filter(|name| of(name).is_none()).collect();
    if !unknown.is_empty() {
        found.push(finding(
            "tenancy.unknown",
            Severity::Warning,
            format!(
                "resources belong to tenants that do not exist: {}",
                named(unknown.iter().copied())
            ),
            "create those tenants with `palisade tenant create` so that their users can make changes",
            unknown.len(),
        ));
    }
    let dead: Vec<&String> = used.iter().filter(|name| of(name) == Some(State::Deleted)).collect();
    if !dead.is_empty() {
        found.push(finding(
            "tenancy.left-over",
            Severity::Warning,
            format!(
                "resources belong to tenants that were deleted: {}",
                named(dead.iter().copied())
            ),
            "remove them individually",
            dead.len(),
        ));
    }
    Ok(())
}
