//! Follows a credential's provider: where its commands run, and why they cannot.

use palisade_contract::{Context, NodeId, Result};
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use palisade_workloads::credentials::{Obstacle, has_volumes, issuer};

use crate::records::{Credential, OFFERS, Offer, Stage};

/// A credential as its provider's state makes it; nothing if it is to be revoked and no provider is left to do that. One
/// that is new and has no message is ready for its secret.
pub(crate) fn next(cx: &Context, view: &View, row: &Credential) -> Result<Option<Credential>> {
    match &row.provider.node {
        Some(node) => of_bundle(cx, view, row.clone(), node),
        None => of_workload(cx, view, row.clone()),
    }
}

fn of_bundle(
    cx: &Context,
    view: &View,
    mut row: Credential,
    node: &NodeId,
) -> Result<Option<Credential>> {
    let node = cx.ports.nodes.get()?.find(view, node.as_str())?;
    if row.stage == Stage::Revoking && node.is_none_or(|node| !node.is_member()) {
        return Ok(None);
    }
    // A bundle that is a consumer gets the commands when its node resolves.
    let offer = OFFERS.get(view, &Offer::key(&row.provision, &row.provider))?;
    let commands = offer.and_then(|offer| offer.value.credentials).filter(|_| row.node.is_none());
    row.commands = commands.unwrap_or(row.commands);
    if row.stage == Stage::New {
        let why = row.commands.issue.is_empty().then_some("it has no `credentials` in `provides`");
        why.unwrap_or_default().clone_into(&mut row.message);
    }
    Ok(Some(row))
}

fn of_workload(cx: &Context, view: &View, mut row: Credential) -> Result<Option<Credential>> {
    let preferred = row.issuer.as_ref().map(|one| &one.instance);
    // `SVC-3`
    match issuer(cx, view, (&row.tenant, &row.provider.name), preferred)? {
        Ok(found) if row.issuer.as_ref() == Some(&found) && row.stage != Stage::New => {}
        Ok(found) => {
            // Another process may not know the user.
            if row.stage == Stage::Issued {
                (row.stage, row.is_reissue) = (Stage::Issuing, true);
            }
            (row.issuer, row.message, row.timeouts) = (Some(found), String::new(), 0);
        }
        Err(_) if row.stage == Stage::Issued => {}
        // The user would work again when the provider returns to its data.
        Err(Obstacle::Missing)
            if row.stage == Stage::Revoking
                && has_volumes(view, &row.tenant, &row.provider.name)? =>
        {
            (row.issuer, row.message) = (None, String::new());
        }
        Err(Obstacle::Missing | Obstacle::NoCommands) if row.stage == Stage::Revoking => {
            return Ok(None);
        }
        Err(obstacle) => {
            let why = match obstacle {
                Obstacle::Missing => "it does not exist",
                Obstacle::NoCommands => "its spec has no `credentials`",
                _ => "it has no healthy instance",
            };
            (row.issuer, row.message) = (None, why.to_owned());
        }
    }
    Ok(Some(row))
}
