//! `doctor --production`: fails on risks to data, and shows what the loss of each machine would cost.

use palisade_client::Client;
use palisade_contract::{Finding, Nothing, Severity, api::GET_RISKS, risks::RiskReport};
use serde_json::json;

use super::{Found, finding, judge, layout, own, print};
use crate::{
    Session,
    output::{self, Failure, Format, Outcome},
};

/// Prints the findings of a plain `doctor` together with the risks.
pub(super) async fn run(
    session: &Session,
    client: Option<&Client>,
    mut findings: Vec<Found>,
) -> Outcome {
    let mut report = RiskReport::default();
    if let Some(client) = client {
        match client.fetch(GET_RISKS, &Nothing {}).await.map_err(Failure::from) {
            Ok(fetched) => report = fetched.value,
            Err(failure) => {
                let message = format!("the risks are unknown: {}", failure.detail);
                let fix = failure.hint.as_deref().unwrap_or("");
                findings.push(finding("production", Severity::Error, &message, fix));
            }
        }
    }
    merge(&mut findings, &report);

    let width = layout::width(session.format());
    let page = match session.format() {
        Format::Name => return print(session, &findings),
        Format::Table | Format::Wide => {
            layout::findings(&findings, width) + &render(&report, width)
        }
        Format::Json | Format::Yaml => {
            let mut document = json!(report);
            document["findings"] = findings.iter().map(|found| found.body.clone()).collect();
            output::render_value(session.format(), &document)?
        }
    };
    output::data(page.as_bytes())?;
    judge(&findings)
}

fn merge(findings: &mut Vec<Found>, report: &RiskReport) {
    findings.retain(|plain| report.findings.iter().all(|risk| plain.check != risk.check));
    for plain in findings.iter_mut() {
        if plain.severity == Severity::Warning && report.strict_checks.contains(&plain.check) {
            *plain = own(Finding { severity: Severity::Error, ..plain.value.clone() });
        }
    }
    findings.extend(report.findings.iter().cloned().map(own));
}

fn render(report: &RiskReport, width: usize) -> String {
    let mut page = String::new();
    for machine in &report.machines {
        page.push_str(&format!("\nIf {} dies:\n", machine.name));
        for line in machine.consequences(report.state_backup_at.as_deref()) {
            page.push_str(&layout::wrap(&line, ["  ", "    "], width));
        }
    }
    if report.omitted_nodes > 0 {
        page.push_str(&format!("\nNodes not shown: {}\n", report.omitted_nodes));
    }
    output::visible(&page).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_warnings_of_strict_checks_fail() {
        let mut report = RiskReport::default();
        report.strict_checks.push("backup.scheduled".to_owned());
        for (check, severity, fails) in [
            ("backup.scheduled", Severity::Warning, true),
            ("backup.scheduled", Severity::Info, false),
            ("cluster.replica", Severity::Warning, false),
        ] {
            let mut findings = vec![finding(check, severity, "", "")];
            merge(&mut findings, &report);
            assert_eq!(judge(&findings).is_err(), fails, "{check} {severity:?}");
        }
    }
}
