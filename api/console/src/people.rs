//! The names of those who did something.

use maud::{Markup, html};
use palisade_contract::scope;

use crate::visit::Visit;

const TOKEN: &str = "token/";
const USER: &str = "user/";

/// The name of the author of one of `tenant`'s records. Its tooltip has the principal, because names are not unique.
pub(crate) fn person(visit: &Visit, author: &str, tenant: &str) -> Markup {
    html! { @if !author.is_empty() { span title=(author) { (name(visit, author, tenant)) } } }
}

/// As [`person`], with the principal in view. It is for approvals, where a token could be named after someone else.
pub(crate) fn identified(visit: &Visit, principal: &str, tenant: &str) -> Markup {
    html! {
        @if let Some(name) = token_name(visit, principal, tenant) { (name) " " span.muted { (principal) } }
        @else { (principal) }
    }
}

/// `author` is a principal, or `NAME (token/ID)` where the API has looked the name up.
pub(crate) fn name(visit: &Visit, author: &str, tenant: &str) -> String {
    token_name(visit, author, tenant).unwrap_or_else(|| written_name(author).to_owned())
}

/// A sentence of the API, with a name in place of the principal that it may begin with.
pub(crate) fn in_sentence(visit: &Visit, sentence: &str, tenant: &str) -> String {
    match sentence.split_once(' ') {
        Some((author, rest)) if author.starts_with(TOKEN) || author.starts_with(USER) => {
            format!("{} {rest}", name(visit, author, tenant))
        }
        _ => sentence.to_owned(),
    }
}

fn written_name(author: &str) -> &str {
    match author.rsplit_once(" (") {
        Some((name, principal)) if principal.starts_with(TOKEN) => name,
        _ if author.starts_with(TOKEN) => "an API token",
        _ => author.strip_prefix(USER).unwrap_or(author),
    }
}

/// As in the audit log, a tenant does not learn the names of the cluster's tokens, or of another tenant's.
fn token_name(visit: &Visit, principal: &str, tenant: &str) -> Option<String> {
    let access = visit.context().ports.access.filled()?;
    let is_cluster_wide = visit.tenants.is_empty();
    let may_know = |owner: &&str| is_cluster_wide || visit.tenants.iter().any(|own| own == owner);

    // A name that cannot be read is not worth failing the page for: the tooltip still has the principal.
    let owners = [if tenant == scope::CLUSTER { "" } else { tenant }, ""];
    owners
        .into_iter()
        .filter(may_know)
        .find_map(|owner| access.token_name(&visit.view, principal, owner).ok().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_no_id_and_no_prefix() {
        let authors = ["ci (token/abc)", "user/admin", "token/abc", "(control plane)"];
        assert_eq!(authors.map(written_name), ["ci", "admin", "an API token", "(control plane)"]);
    }
}
