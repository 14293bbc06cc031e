//! Checks of the context's addresses.

use palisade_contract::{Severity, api::ClusterStatus};

use super::{Found, finding};
use crate::commands::survey::{ReplicaProbe, Survey};

/// Whether a configured address belongs to no member, according to the most up-to-date replica.
fn is_stale(all: &Survey, one: &ReplicaProbe) -> bool {
    let Some(best) = all.best().and_then(ReplicaProbe::status) else { return false };
    let is_of_it = one.cluster() == Some(&best.cluster);
    one.is_given && !is_of_it && !best.members.is_empty() && !has(best, one.address.host_port())
}

fn has(status: &ClusterStatus, place: &str) -> bool {
    status.members.iter().any(|member| member.api_addr == place)
}

/// Findings about the addresses of `context` and the cluster's members.
pub(super) fn findings(all: &Survey, context: Option<&str>) -> Vec<Found> {
    let mut findings = Vec::from_iter(two_clusters(all));
    findings.extend(context.and_then(|context| stale(all, context)));
    findings
}

/// Reports addresses that belong to different clusters, since a request could reach any of them.
fn two_clusters(all: &Survey) -> Option<Found> {
    let clusters = all.clusters();
    if clusters.len() < 2 {
        return None;
    }
    let places = |cluster: &&str| {
        let of_it = all.0.iter().filter(|seen| seen.cluster() == Some(cluster));
        let places: Vec<&str> = of_it.map(|seen| seen.address.host_port()).collect();
        format!("{cluster} at {}", places.join(", "))
    };
    let places: Vec<String> = clusters.iter().map(places).collect();
    let best = all.best().and_then(ReplicaProbe::cluster).unwrap_or_default();
    Some(finding(
        "context.clusters",
        Severity::Error,
        &format!("the addresses belong to {} clusters: {}", clusters.len(), places.join("; ")),
        &format!(
            "{best} is the newest: permanently stop the remaining replicas of the others, then run `palisade \
             context refresh`; if they are meant to be separate clusters, create a context for each"
        ),
    ))
}

/// Reports stale addresses in the context, and members that it lacks.
fn stale(all: &Survey, context: &str) -> Option<Found> {
    let best = all.best()?.status()?;
    // `two_clusters` reports multiple clusters; it is then unclear which addresses are stale.
    if all.clusters().len() != 1 || best.members.is_empty() {
        return None;
    }
    let given: Vec<&str> =
        all.0.iter().filter(|seen| seen.is_given).map(|seen| seen.address.host_port()).collect();
    let old: Vec<&str> = all
        .0
        .iter()
        .filter(|seen| is_stale(all, seen))
        .map(|seen| seen.address.host_port())
        .collect();
    // Compare by id: a member may be reachable at an address other than its recorded one.
    let reached: Vec<u64> =
        all.0.iter().filter(|seen| seen.is_given).filter_map(ReplicaProbe::replica).collect();
    let lacking: Vec<String> = best
        .members
        .iter()
        .map(|member| (member.id, member.api_addr.as_str()))
        .filter(|(_, place)| !place.is_empty() && !given.contains(place))
        .filter(|(id, _)| !reached.contains(id))
        .map(|(id, place)| format!("replica {id} at {place}"))
        .collect();
    let mut what = vec![];
    if !old.is_empty() {
        what.push(format!("lists {}, where no member is reachable", old.join(", ")));
    }
    if !lacking.is_empty() {
        what.push(format!("is missing {}", lacking.join(", ")));
    }
    if what.is_empty() {
        return None;
    }
    Some(finding(
        "context.stale",
        Severity::Warning,
        &format!("the context {context} {}", what.join(", and ")),
        &format!(
            "run `palisade --context {context} context refresh` to fetch the current replica addresses"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::survey::tests::{seen, silent};

    fn checks(findings: &[Found]) -> Vec<String> {
        findings.iter().map(|one| one.check.clone()).collect()
    }

    #[test]
    fn a_context_that_leads_to_all_members_is_good() {
        let all = Survey(vec![seen(1, "c", Some(1), &[1, 2]), silent(2)]);
        assert!(findings(&all, Some("x")).is_empty());
        assert!(!is_stale(&all, &all.0[1]), "a member that does not answer");
    }

    #[test]
    fn an_alias_of_a_responding_member_is_not_stale() {
        let mut named = seen(1, "c", Some(1), &[1, 2]);
        named.address = palisade_client::Address::parse("replica-1.example:7401").unwrap();
        let all = Survey(vec![named, seen(2, "c", Some(1), &[1, 2])]);
        assert!(findings(&all, Some("x")).is_empty(), "{:?}", findings(&all, Some("x")));
        assert!(all.not_asked().is_empty(), "nobody is asked twice");
    }

    #[test]
    fn stale_context_addresses_are_reported_with_a_fix() {
        let mut joined = seen(4, "c", Some(1), &[1, 4]);
        joined.is_given = false;
        let all = Survey(vec![seen(1, "c", Some(1), &[1, 4]), silent(3), joined]);
        assert!(is_stale(&all, &all.0[1]));
        let found = findings(&all, Some("x"));
        assert_eq!(checks(&found), ["context.stale"]);
        let message = &found[0].message;
        assert_eq!(
            message,
            "the context x lists 127.0.0.1:7403, where no member is reachable, and is missing replica 4 at 127.0.0.1:7404"
        );
        assert!(found[0].fix.contains("palisade --context x context refresh"));
        assert!(findings(&all, None).is_empty(), "a flag gave them");
    }

    #[test]
    fn addresses_of_two_clusters_are_an_error_that_names_both() {
        let all = Survey(vec![seen(1, "cl_old", Some(1), &[1]), seen(2, "cl_new", Some(2), &[2])]);
        let found = findings(&all, Some("x"));
        assert_eq!(checks(&found), ["context.clusters"]);
        assert_eq!(found[0].severity, Severity::Error);
        let message = &found[0].message;
        assert!(
            message.contains("cl_new at 127.0.0.1:7402; cl_old at 127.0.0.1:7401"),
            "{message}"
        );
    }
}
