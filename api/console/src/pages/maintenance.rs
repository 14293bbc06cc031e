//! The maintenance pages that a rollback ends. The cluster keeps them only if no version is named, so the question says it.

use palisade_workloads::spec::RouteEntry;

use crate::format::abridged;

/// The addresses of the routes that are in maintenance.
pub(super) fn of(routes: &[RouteEntry]) -> Vec<String> {
    let address = |route: &RouteEntry| route.address().trim_end_matches('/').to_owned();
    routes.iter().filter(|route| route.maintenance).map(address).collect()
}

/// A question, followed by the addresses of `now` that the `earlier` routes do not have in maintenance.
pub(super) fn question(question: String, now: &[String], earlier: &[RouteEntry]) -> String {
    let kept = of(earlier);
    let lost: Vec<_> = now.iter().filter(|one| !kept.contains(one)).map(String::as_str).collect();
    if lost.is_empty() {
        return question;
    }
    format!("{question} This ends the maintenance of {}.", abridged(&lost.join(", "), 400))
}
