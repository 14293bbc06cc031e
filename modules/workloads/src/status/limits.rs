//! The `doctor` finding for instances whose node cannot enforce their limits.

use palisade_contract::{Finding, Result, Severity};
use palisade_state::View;

use crate::records::INSTANCES;

/// The status code that agents give such an instance.
const NOT_ENFORCED: &str = "LIMIT_NOT_ENFORCED";
const NAMES_MAX: usize = 10;

pub(crate) fn finding(view: &View) -> Result<Option<Finding>> {
    let rows = INSTANCES.all(view)?.into_iter().map(|(_, row)| row.value);
    let names: Vec<String> = rows
        .filter(|row| row.is_live() && row.seen.code == NOT_ENFORCED)
        .map(|row| match &row.place {
            Some(place) => format!("{} on {}", row.name, place.node_name),
            None => row.name,
        })
        .collect();
    Ok((!names.is_empty()).then(|| Finding {
        check: "workloads.limits".to_owned(),
        severity: Severity::Warning,
        message: format!(
            "instances run with resource limits that their nodes cannot enforce: {}",
            names.iter().take(NAMES_MAX).cloned().collect::<Vec<_>>().join(", ")
        ),
        fix: "`palisade instance show NAME` gives the reason; run the agent as root or delegate a \
              cgroup to it, then restart the workload; a size limit needs a container engine with quotas"
            .to_owned(),
        count: u64::try_from(names.len()).ok(),
    }))
}
