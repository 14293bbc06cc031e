//! Links to records that may be gone, such as the subject of an old event.

use std::collections::BTreeSet;

use maud::{Markup, html};
use serde_json::json;

use crate::visit::{Visit, url};

/// A record's kind, name and tenant.
pub(crate) type Target<'a> = (&'a str, &'a str, &'a str);

/// The records whose pages the user can open.
pub(crate) struct Links<'a>(BTreeSet<Target<'a>>);

impl<'a> Links<'a> {
    pub(crate) async fn check(visit: &Visit, targets: BTreeSet<Target<'a>>) -> Self {
        let mut open = BTreeSet::new();
        for target @ (kind, name, tenant) in targets {
            let (method, input) = (format!("{kind}s.get"), json!({ kind: name, "tenant": tenant }));
            if !name.is_empty() && matches!(visit.get_if_allowed(&method, input).await, Some(Ok(_)))
            {
                open.insert(target);
            }
        }
        Self(open)
    }

    pub(crate) fn has(&self, target: Target) -> bool {
        self.0.contains(&target)
    }

    /// The label, as a link if the record's page opens.
    pub(crate) fn to(&self, target: Target, label: &str) -> Markup {
        let (kind, name, tenant) = target;
        let href = url(&[&format!("{kind}s"), name], &[("tenant", tenant)]);
        html! { @if self.has(target) { a href=(href) { (label) } } @else { (label) } }
    }
}
