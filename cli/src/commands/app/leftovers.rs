//! Reports the volumes and directories on nodes that an old script would take for an app's data.

use palisade_apps::api::{AppLeftoverKind, AppLeftovers, FIND_LEFTOVERS, FindLeftovers};
use palisade_client::Client;
use palisade_contract::Open;

use super::{responses::printable, target::Target};
use crate::output::{self, Outcome};

/// There are none for an app that does not exist, or without the permission.
pub(in crate::commands) async fn find(
    client: &Client,
    request: &FindLeftovers,
) -> Outcome<AppLeftovers> {
    match client.fetch(FIND_LEFTOVERS, request).await {
        Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => {
            Ok(AppLeftovers { items: Vec::new(), unchecked: Vec::new() })
        }
        response => Ok(response?.value),
    }
}

/// Warns of the data that a script could take for an app's. It never fails the command.
pub(super) async fn warn_of_data(client: &Client, target: &Target) {
    warn(client, target, |kind| kind != AppLeftoverKind::OldContainers).await;
}

/// Warns of the containers that a take-over has stopped. They matter only to someone who removes the app.
pub(super) async fn warn_of_containers(client: &Client, target: &Target) {
    warn(client, target, |kind| kind == AppLeftoverKind::OldContainers).await;
}

async fn warn(client: &Client, target: &Target, is_wanted: fn(Open<AppLeftoverKind>) -> bool) {
    let request =
        FindLeftovers { app: Some(target.name.clone()), tenant: target.whose.tenant.clone() };
    let found = match find(client, &request).await {
        Ok(found) => found,
        Err(failure) => {
            return output::warn(
                output::Harmless,
                format!("cannot look for old copies of the app's data: {}", failure.detail),
            );
        }
    };
    for leftover in found.items.iter().filter(|leftover| is_wanted(leftover.kind)) {
        output::warn(
            output::Harmless,
            format!("{}; {}", printable(&leftover.message), printable(&leftover.hint)),
        );
    }
}
