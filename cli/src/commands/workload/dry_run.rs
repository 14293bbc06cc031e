//! Describes the plan of a workload's dry run in sentences.

use palisade_workloads::api::WorkloadPlan;

use crate::output::{self, shown};

/// One indented line for each effect of the plan.
pub(super) fn sentences(plan: &WorkloadPlan) -> String {
    let mut lines = Vec::new();
    for (names, effect) in [
        (&plan.stay, "stay unchanged"),
        (&plan.resize, "be resized without a restart"),
        (&plan.restart, "restart in place"),
        (&plan.halt, "be stopped"),
        (&plan.resume, "be started again"),
        (&plan.replace, "be replaced"),
        (&plan.stop, "be removed"),
    ] {
        if !names.is_empty() {
            lines.push(format!("{} would {effect}.", names.join(", ")));
        }
    }
    for start in &plan.start {
        let name = &start.instance;
        lines.push(match &start.node {
            Some(node) => format!("{name} would start on {node}."),
            None => format!("{name} would be created, and has no node yet."),
        });
    }
    for misfit in &plan.misfits {
        let subject = match misfit.node.as_str() {
            "" | "*" => "Placement".to_owned(),
            node => format!("Not on {node}"),
        };
        lines.push(format!("{subject}: {}", shown(&misfit.reason)));
    }
    lines.extend(plan.warnings.texts().iter().map(|one| format!("Warning: {one}")));
    lines.into_iter().map(|line| ["  ", &output::on_one_line(line), "\n"].concat()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_plan_is_described_in_sentences() {
        let plan = json!({
            "stay": ["web-1", "web-2"], "restart": [], "stop": ["web-5"],
            "start": [{"instance": "web-3", "node": "a"}, {"instance": "web-4", "node": null}],
            "misfits": [{"node": "b", "reason": "it is cordoned"}], "warnings": ["data is lost"],
        });
        let wanted = [
            "  web-1, web-2 would stay unchanged.",
            "  web-5 would be removed.",
            "  web-3 would start on a.",
            "  web-4 would be created, and has no node yet.",
            "  Not on b: it is cordoned",
            "  Warning: data is lost",
        ];
        assert_eq!(
            super::sentences(&crate::samples::sample(plan)).lines().collect::<Vec<_>>(),
            wanted
        );
    }
}
