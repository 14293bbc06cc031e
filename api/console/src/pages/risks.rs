//! The overview's part of `palisade doctor --production`.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_contract::{Finding, Nothing, Severity, api::GET_RISKS, risks::RiskReport};

use super::overview;
use crate::{cache::Scan, format, widgets::status};

/// Machines whose loss is described.
const MACHINES_MAX: usize = 5;

pub(super) const REPORT: Scan<RiskReport> = Scan {
    method: "cluster.risks",
    every: Duration::from_secs(10),
    run: |visit, _| async move { visit.query(GET_RISKS, &Nothing {}).await }.boxed(),
};

/// The warnings and errors of both reports, each once.
pub(super) struct Findings {
    pub(super) risks: Vec<Finding>,
    pub(super) others: Vec<Finding>,
}

impl Findings {
    pub(super) fn of(self_check: &[Finding], report: Option<&RiskReport>) -> Self {
        let production = report.map_or(&[][..], |report| report.findings.as_slice());
        let mut findings = Self { risks: production.to_vec(), others: Vec::new() };
        for finding in self_check {
            let is_known = production.iter().any(|risk| risk.check == finding.check);
            if is_known || finding.severity == Severity::Info {
                continue;
            }

            if report.is_some_and(|report| report.strict_checks.contains(&finding.check)) {
                findings.risks.push(Finding { severity: Severity::Error, ..finding.clone() });
            } else {
                findings.others.push(finding.clone());
            }
        }

        findings.risks.sort_by_key(|risk| risk.severity);
        findings
    }
}

/// `is_checked` says whether `risks` includes those of the self-check, which finds failing backups.
pub(super) fn show(report: &RiskReport, risks: &[Finding], is_checked: bool) -> Markup {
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
        let finding = |check: &str, severity| Finding {
            check: check.to_owned(),
            severity,
            message: String::new(),
            fix: String::new(),
            count: None,
        };
        let plain = ["none", "late", "clock"].map(|check| finding(check, Severity::Warning));
        let errors = ["none", "late"].map(|check| finding(check, Severity::Error));
        let mut report = RiskReport::default();
        report.findings.push(errors[0].clone());
        report.strict_checks.push("late".to_owned());

        let findings = Findings::of(&plain, Some(&report));
        assert_eq!(findings.risks, errors);
        assert_eq!(findings.others, [finding("clock", Severity::Warning)]);
        assert_eq!(Findings::of(&plain, None).others, plain);
    }

    #[test]
    fn the_loss_of_a_machine_is_described() {
        let mut machine = MachineLoss::default();
        machine.name = "node-1".to_owned();
        machine.other_ingress_nodes = Some(0);
        let mut report = RiskReport::default();
        report.machines.push(machine);

        let shown = show(&report, &[], false).into_string();
        assert!(shown.contains("If node-1 dies") && shown.contains("all routes"), "{shown}");
        assert!(!shown.contains("No problems"), "{shown}");
    }
}
