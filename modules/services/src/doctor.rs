//! Findings for `palisade doctor`.

use palisade_contract::{Context, Finding, Result, Severity, node::InstancePhase};
use palisade_state::View;

use crate::{
    part,
    records::{BINDINGS, CREDENTIALS, DECLARATIONS, REFUSED, STATES, Stage},
    some_of,
};

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let mut unresolved = Vec::new();
    for (_, row) in BINDINGS.by_index(view, REFUSED, REFUSED)? {
        let row = row.value;
        let tenant =
            if row.tenant.is_empty() { String::new() } else { format!(" of {}", row.tenant) };
        unresolved.push(format!("{}{tenant} on {}: {}", row.consumer, row.node_name, row.refusal));
    }
    let (mut refused, mut failing, mut shortened) = (Vec::new(), Vec::new(), Vec::new());
    for node in cx.ports.nodes.get()?.list(view)? {
        if part::of(cx, view, &node)?.1 {
            shortened.push(node.name.clone());
        }
        let Some(state) = STATES.get(view, &node.id.key())?.map(|row| row.value) else { continue };
        if !state.refusal.is_empty() {
            refused.push(format!("{}: {}", node.name, state.refusal));
        }
        let declared = DECLARATIONS.get(view, &node.id.key())?;
        for one in declared.iter().flat_map(|row| &row.value.instances) {
            if let Some((InstancePhase::Failed | InstancePhase::CrashLoop, why)) =
                state.instances.get(&one.spec.id)
            {
                failing.push(format!("{} on {}: {why}", one.spec.name, node.name));
            }
        }
    }
    for (id, row) in CREDENTIALS.all(view)? {
        let row = row.value;
        if row.stage == Stage::New
            && row.message.is_empty()
            && view.work(crate::credentials::KIND, &id).is_some()
        {
            failing.push(format!(
                "the secret of credential {id} of {} is not sealed yet",
                row.consumer
            ));
        } else if !row.message.is_empty() {
            let tenant = if row.tenant.is_empty() {
                String::new()
            } else {
                format!(" in tenant {}", row.tenant)
            };
            failing.push(format!("credential {id} of {}{tenant}: {}", row.consumer, row.message));
        }
    }
    let details = "`palisade bundle-plan NODE` shows the details";
    let smaller = "run fewer instances on these nodes, or make their files smaller";
    let all = [
        ("services.unresolved", "requirements are not resolved", unresolved, details),
        ("bundles.refused", "nodes keep their last good bundles", refused, details),
        ("bundles.failing", "credentials or instances of bundles are failing", failing, details),
        (
            "services.plan-size",
            "plans were shortened to fit their nodes' specs",
            shortened,
            smaller,
        ),
    ];
    let finding = |(check, what, items, fix): (&str, &str, Vec<String>, &str)| Finding {
        check: check.to_owned(),
        severity: Severity::Warning,
        message: format!("{what}: {}", some_of(&items, "; ")),
        fix: fix.to_owned(),
        count: u64::try_from(items.len()).ok(),
    };
    Ok(all.into_iter().filter(|one| !one.2.is_empty()).map(finding).collect())
}
