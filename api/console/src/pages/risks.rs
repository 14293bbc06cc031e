//! The overview's part of `palisade doctor --production`.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_contract::{Error, risks::RiskReport};
use palisade_state::json::from_value;
use serde_json::{Value, json};

use super::overview;
use crate::{
    cache::Scan,
    format::{self, Fields as _},
    visit::Problem,
    widgets::{problem, status},
};

/// Machines whose loss is described.
const MACHINES_MAX: usize = 5;

pub(super) const REPORT: Scan = Scan {
    method: "cluster.risks",
    every: Duration::from_secs(10),
    run: |visit, method| async move { visit.get(method, json!({})).await }.boxed(),
};

/// The warnings and errors of both reports, each once.
pub(super) struct Findings {
    pub(super) risks: Vec<Value>,
    pub(super) others: Vec<Value>,
}

impl Findings {
    pub(super) fn of(self_check: &Value, report: &Value) -> Self {
        let production = report.items("/findings");
        let mut findings = Self { risks: production.to_vec(), others: Vec::new() };
        for finding in self_check.items("/findings") {
            let check = finding.text("/check");
            if finding["severity"] == "info" || production.iter().any(|risk| risk["check"] == check)
            {
                continue;
            }

            let mut finding = finding.clone();
            if report.texts("/strictChecks").any(|strict| strict == check) {
                finding["severity"] = json!("error");
                findings.risks.push(finding);
            } else {
                findings.others.push(finding);
            }
        }

        findings.risks.sort_by_key(|risk| risk["severity"] != "error");
        findings
    }
}

/// `is_checked` says whether `risks` includes those of the self-check, which finds failing backups.
pub(super) fn show(report: &Value, risks: &[Value], is_checked: bool) -> Markup {
    let report: RiskReport = match from_value(report) {
        Ok(report) => report,
        Err(error) => return problem(&Problem::from(Error::internal(error.to_string()))),
    };
    html! {
        @if !risks.is_empty() {
            ul.attention { @for risk in risks { (overview::finding(risk)) } }
        } @else if is_checked {
            p { (status("ok")) " No problems with backups were found." }
        }
        @for machine in report.machines.iter().take(MACHINES_MAX) {
            details id={ "loss-" (machine.name) } {
                summary { "If " (machine.name) " dies" }
                ul.consequences {
                    @for line in machine.consequences(report.state_backup_at.as_deref()) {
                        li { (format::capitalized(&line)) }
                    }
                }
            }
        }
        @if report.machines.len() > MACHINES_MAX {
            p.footnote { code { "palisade doctor --production" } " shows more machines." }
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_contract::risks::MachineLoss;

    use super::*;

    #[test]
    fn a_finding_is_shown_once_and_a_failing_backup_is_a_risk() {
        let finding = |check: &str, severity: &str| json!({ "check": check, "severity": severity });
        let plain = ["none", "late", "clock"].map(|check| finding(check, "warning"));
        let report = json!({ "findings": [finding("none", "error")], "strictChecks": ["late"] });

        let findings = Findings::of(&json!({ "findings": plain }), &report);
        assert_eq!(findings.risks, [finding("none", "error"), finding("late", "error")]);
        assert_eq!(findings.others, [finding("clock", "warning")]);
        assert_eq!(Findings::of(&json!({ "findings": plain }), &Value::Null).others, plain);
    }

    #[test]
    fn the_loss_of_a_machine_is_described() {
        let mut machine = MachineLoss::default();
        machine.name = "node-1".to_owned();
        machine.other_ingress_nodes = Some(0);
        let mut report = RiskReport::default();
        report.machines.push(machine);

        let shown = show(&json!(report), &[], false).into_string();
        assert!(shown.contains("If node-1 dies") && shown.contains("all routes"), "{shown}");
        assert!(!shown.contains("No problems"), "{shown}");
    }
}
