//! Findings for `palisade doctor`, and metrics.

use std::collections::BTreeSet;

use palisade_contract::{Context, Finding, Result, Severity, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_metrics::{Collectors, Samples, Scrape};
use palisade_state::View;

use crate::{
    members,
    records::{BACKENDS, BY_HOST, BY_PARENT, CERTIFICATES, CertificateRow, ROUTES, SettingsRow},
    restored::address,
    status::{Reader, time},
};

const SHOWN_MAX: usize = 5;

/// The certificates that a route may be served with.
fn in_use(view: &View) -> Result<Vec<(String, CertificateRow)>> {
    let mut used = Vec::new();
    for (name, row) in CERTIFICATES.all(view)? {
        let routes =
            [ROUTES.by_index(view, BY_HOST, &name)?, ROUTES.by_index(view, BY_PARENT, &name)?];
        if routes.iter().flatten().any(|(_, row)| row.value.route.has_tls()) {
            used.push((name, row.value));
        }
    }
    Ok(used)
}

/// Whether less than a sixth of its lifetime is left, and at most two weeks.
fn expires_soon(row: &CertificateRow, wall_ms: u64) -> Option<u64> {
    let issued = row.issued.as_ref()?;
    let margin_ms =
        (issued.not_after_ms.saturating_sub(issued.not_before_ms) / 6).min(14 * 86_400_000);
    (wall_ms + margin_ms >= issued.not_after_ms).then_some(issued.not_after_ms)
}

/// What is wrong with the ingress nodes, if they have routes to serve.
fn node_problems(cx: &Context, view: &View, settings: &SettingsRow) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    if !settings.enabled || view.count(ROUTES.name()) == 0 {
        return Ok(problems);
    }

    let selected = members::selected(cx, view, settings)?;
    if selected.is_empty() {
        problems.push("no node is selected".to_owned());
    }
    let is_leaving = |node: &Node| settings.leaving.contains(node.id.as_str());
    if selected.iter().any(|node| is_leaving(node) && node.can_be_asked())
        && let Some(why) = crate::moving::delay(cx, view, settings)?
    {
        problems.push(format!("a former node: {why}"));
    }

    for node in selected {
        for problem in members::problems(view, settings, &node)? {
            problems.push(format!("{}: {problem}", node.name));
        }
    }
    Ok(problems)
}

fn address_warning(cx: &Context, view: &View, settings: &SettingsRow) -> Result<Warning> {
    let mut items = Vec::new();
    for status in crate::addresses::status::all(cx, view)? {
        if settings.enabled && !status.problem.is_empty() {
            items.push(format!("{}: {}", status.address, status.problem));
        }
    }
    Ok(Warning {
        check: "ingress.addresses",
        what: "public addresses have problems",
        items,
        fix: "see `palisade ingress addresses`",
    })
}

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let settings = SettingsRow::read(view)?;
    let nodes = node_problems(cx, view, &settings)?;

    let reader = Reader::new(cx, view)?;
    let mut routes = Vec::new();
    for (_, row) in ROUTES.all(view)? {
        let row = row.value;
        let status = reader.route(&row.tenant, &row.workload, &row.route)?;
        if !status.problem.is_empty() {
            routes.push(format!("{}: {}", status.url, status.problem));
        }
    }

    let mut expiring = Vec::new();
    for (name, row) in in_use(view)? {
        if let Some(at_ms) = expires_soon(&row, cx.rt.wall_ms()) {
            expiring.push(format!("{name} at {}", time(at_ms)));
        }
    }

    let mut kept = Vec::new();
    let mut refused = Vec::new();
    for (key, row) in BACKENDS.all(view)? {
        let name = key.trim_start_matches('/');
        kept.extend(row.value.kept.iter().map(|route| format!("{} ({name})", address(route))));
        if row.value.is_incomplete {
            refused.push(name.to_owned());
        }
    }

    let warnings = [
        address_warning(cx, view, &settings)?,
        Warning {
            check: "ingress.nodes",
            what: "ingress nodes have problems",
            items: nodes,
            fix: "see `palisade ingress nodes`",
        },
        Warning {
            check: "ingress.routes",
            what: "routes have problems",
            items: routes,
            fix: "see `palisade route ls`",
        },
        Warning {
            check: "ingress.certificates",
            what: "certificates expire soon",
            items: expiring,
            fix: "see `palisade route certificates`; add a successor for an uploaded one",
        },
        Warning {
            check: "ingress.restored",
            what: "routes keep protections that the restored specs lack",
            items: kept,
            fix: "deploy your newest specs and their secrets; any change of a workload's routes ends this",
        },
        Warning {
            check: "ingress.refused",
            what: "workloads have routes that they may not use",
            items: refused,
            fix: "`palisade workload show NAME` says why",
        },
    ];
    let warnings = warnings.into_iter().filter(|warning| !warning.items.is_empty());
    Ok(warnings.map(finding).chain(failing_routes(cx, view)?).collect())
}

/// The routes whose instances keep failing the requests of any ingress node.
fn failing_routes(cx: &Context, view: &View) -> Result<Option<Finding>> {
    let mut routes = BTreeSet::new();
    for (_, report) in members::active(cx, view)? {
        for (key, failing) in &report.failing {
            let name = key.trim_start_matches('/');
            routes.extend(failing.iter().map(|route| format!("{route} ({name})")));
        }
    }
    if routes.is_empty() {
        return Ok(None);
    }

    let found = finding(Warning {
        check: "ingress.failing",
        what: "routes have failed most of their requests for five minutes",
        items: routes.into_iter().collect(),
        fix: "see `palisade logs --requests WORKLOAD`, and the workload's own log",
    });
    Ok(Some(Finding { severity: Severity::Error, ..found }))
}

/// What a check reports if it has found any items.
struct Warning {
    check: &'static str,
    what: &'static str,
    items: Vec<String>,
    fix: &'static str,
}

fn finding(Warning { check, what, items, fix }: Warning) -> Finding {
    let shown = items.iter().take(SHOWN_MAX).map(String::as_str).collect::<Vec<_>>().join(" | ");
    let more = if items.len() > SHOWN_MAX { " | and more" } else { "" };
    Finding {
        check: check.to_owned(),
        severity: Severity::Warning,
        message: format!("{what}: {shown}{more}"),
        fix: fix.to_owned(),
        count: u64::try_from(items.len()).ok(),
    }
}

pub(crate) fn register_metrics(cx: &Context) {
    if let Some(collectors) = cx.optional_service::<Collectors>() {
        let cx = cx.clone();
        collectors.cluster("ingress", move |scrape, out| collect(&cx, scrape, out));
    }
}

fn collect(cx: &Context, scrape: &Scrape, samples: &mut Samples) -> Result<()> {
    let view = &scrape.view;
    let mut unserved = 0;
    for (_, row) in BACKENDS.all(view)? {
        let backend = row.value.backend;
        let is_served =
            |port: &String| backend.targets.iter().any(|target| target.ports.contains_key(port));
        unserved += backend
            .routes
            .iter()
            .filter(|route| route.rules.redirect.is_none() && !is_served(&route.port))
            .count();
    }

    let reports = crate::reports::all(cx, view)?;
    let is_down = |node: &Node| node.is_member() && !node.is_presumed_running();
    let troubled = reports
        .iter()
        .filter(|(node, report)| is_down(node) || !report.problems.is_empty())
        .count();

    let used = in_use(view)?;
    let failing = used.iter().filter(|(_, row)| row.failure.is_some()).count();
    let expiring =
        used.iter().filter(|(_, row)| expires_soon(row, scrape.wall_ms).is_some()).count();

    for (name, help, value) in [
        ("palisade_ingress_routes", "Routes.", view.count(ROUTES.name())),
        ("palisade_ingress_routes_without_targets", "Routes with no healthy instance.", unserved),
        (
            "palisade_ingress_nodes_with_problems",
            "Ingress nodes that are lost or report a problem.",
            troubled,
        ),
        ("palisade_ingress_certificates_failing", "Certificates whose last order failed.", failing),
        (
            "palisade_ingress_certificates_expiring",
            "Certificates in use that expire soon.",
            expiring,
        ),
    ] {
        samples.gauge(name, help).set(value as f64);
    }
    Ok(())
}
