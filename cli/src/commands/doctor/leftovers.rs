//! The check for old copies of apps' data. It asks the nodes, so it is no part of the cluster's self-check.

use palisade_apps::api::{AppLeftoverKind as Kind, AppLeftovers, FindLeftovers};
use palisade_client::Client;
use palisade_contract::Severity;

use super::{Found, finding};
use crate::commands::app::leftovers;

const CHECK: &str = "apps.leftovers";

pub(super) async fn findings(client: &Client) -> Vec<Found> {
    let unknown = |what: String| {
        finding(
            CHECK,
            Severity::Info,
            &format!("cannot look for old copies of apps' data{what}"),
            "try again",
        )
    };
    let AppLeftovers { items, unchecked } =
        match leftovers::find(client, &FindLeftovers::default()).await {
            Ok(found) => found,
            Err(failure) => return vec![unknown(format!(": {}", failure.detail))],
        };

    let data = items.iter().filter(|leftover| leftover.kind != Kind::OldContainers);
    let mut found = Vec::from_iter(
        data.map(|leftover| finding(CHECK, Severity::Warning, &leftover.message, &leftover.hint)),
    );
    if !unchecked.is_empty() {
        found.push(unknown(format!(" on {}", unchecked.join(", "))));
    }
    found
}
