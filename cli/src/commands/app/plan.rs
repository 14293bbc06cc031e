//! Prints what a deploy changes, from the response of `up`, `rollback` or `down`.

use palisade_apps::api::MemberChange;
use palisade_contract::Open;
use palisade_workloads::api::WarningCode;

use super::responses::{Change, Plan, printable};
use crate::{
    commands::{spec_diff::Disclosure, workload::diff},
    output,
};

/// How much of a plan is printed.
#[derive(Clone, Copy)]
pub(super) enum Detail {
    /// Only what is removed, and the volumes that stay.
    Removals,
    /// The rest of what changes.
    Others,
    /// Everything, with the differences of each spec.
    All(Disclosure),
}

/// The changes in the order in which they are listed, and what each is called.
const CHANGES: [(Change, &str); 7] = [
    (Change::Removed, "remove"),
    (Change::Kept, "keep"),
    (Change::Created, "create"),
    (Change::Updated, "update"),
    (Change::Started, "start"),
    (Change::Run, "run"),
    (Change::Unchanged, "same"),
];

/// A line and a summary for each member, with removals first.
pub(super) fn render(plan: &Plan, detail: Detail) -> String {
    let changes = match detail {
        Detail::Removals => &CHANGES[..2],
        Detail::Others => &CHANGES[2..6],
        Detail::All(_) => &CHANGES[..],
    };

    let mut page = String::new();
    // A change of a later release may destroy something, so it is shown with the removals.
    for member in &plan.members {
        if let Open::Unknown(verb) = member.change
            && !matches!(detail, Detail::Others)
        {
            let (kind, name) = (output::word(&member.kind), printable(&member.name));
            page.push_str(&format!("{verb:<6}  {kind}/{name}\n"));
        }
    }
    for (change, verb) in changes {
        for member in plan.members.iter().filter(|member| member.change == *change) {
            let (kind, name) = (output::word(&member.kind), printable(&member.name));
            page.push_str(&format!("{verb:<6}  {kind}/{name}\n"));
            for line in &member.summary {
                page.push_str(&format!("  {line}\n"));
            }
            if let Detail::All(disclosure) = detail
                && *change != Change::Unchanged
            {
                page.push_str(&details(member, disclosure));
            }
        }
    }
    output::visible(&page).into_owned()
}

fn details(member: &MemberChange, disclosure: Disclosure) -> String {
    let mut page = String::new();
    for field in &member.differences {
        page.push_str(&disclosure.render(&field.path, &field.before, &field.after));
    }
    if let Some(plan) = &member.plan {
        page.push_str(&format!("  instances: {}\n", diff::counts(plan)));
    }
    page
}

/// Prints the warnings of a plan and of its workloads. Those that most updates have need [`Detail::All`].
pub(super) fn warn(plan: &Plan, detail: Detail) {
    for warning in warnings(plan, matches!(detail, Detail::All(_))) {
        output::warn(output::Harmless, warning);
    }
}

pub(super) fn warnings(plan: &Plan, with_routine: bool) -> Vec<String> {
    // The client has printed the harms.
    let is_harm = |volume: &str| {
        let mut subjects = plan.harms.iter().map(|harm| harm.subject.as_str());
        subjects.any(|subject| {
            subject == format!("volume/{volume}") || subject.ends_with(&format!(".{volume}"))
        })
    };

    let mut lines = plan.warnings.to_vec();
    for member in plan.members.iter().filter(|member| member.change != Change::Unchanged) {
        let all = member.plan.iter().flat_map(|own| own.warnings.with_meanings());
        for (warning, code, volume) in all {
            let is_shown = match (code, volume) {
                (WarningCode::UnmountsVolume, Some(volume)) => !is_harm(volume),
                _ => with_routine || !code.is_routine(),
            };
            if is_shown {
                lines.push(format!("{}: {warning}", member.service));
            }
        }
    }
    lines.retain(|line| !plan.seen_warnings.contains(line));
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn shown(plan: &Value) -> Vec<String> {
        warnings(&Plan::sample(plan.clone()), false)
    }

    fn update(meaning: &Value) -> Value {
        let plan = json!({"warnings": ["a warning"], "warningCodes": [meaning]});
        json!({"members": [{"service": "db", "change": "updated", "plan": plan}]})
    }

    #[test]
    fn an_ordinary_update_has_no_warning() {
        assert!(shown(&update(&json!({"code": "discardsFiles"}))).is_empty());
    }

    #[test]
    fn a_change_of_a_later_release_is_listed_as_it_was_sent() {
        let member = json!({"kind": "queue", "name": "shop-mail", "change": "archived"});
        let plan = Plan::sample(json!({"members": [member]}));
        assert_eq!(render(&plan, Detail::Removals), "archived  queue/shop-mail\n");
    }

    #[test]
    fn a_renamed_volume_is_reported_once() {
        let mut plan = update(&json!({"code": "unmountsVolume", "volume": "shop_data"}));
        assert_eq!(shown(&plan).len(), 1);
        plan["harms"] = json!([{"subject": "volume/shop_data"}]);
        assert!(shown(&plan).is_empty());
    }
}
