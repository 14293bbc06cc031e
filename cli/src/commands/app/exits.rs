//! Which of an app's containers have ended, and with which exit codes.

use palisade_client::Client;

pub(super) use super::overview::Container;
use super::{
    overview::{Overview, Role},
    target::Target,
};
use crate::output::Outcome;

/// The app's instances, and the last run of each step. Sidecars are left out, because they have no exit code of their own.
pub(super) async fn containers(client: &Client, target: &Target) -> Outcome<Vec<Container>> {
    let mut containers = Overview::read(client, target).await?.containers;
    containers.retain(|container| container.role != Role::Sidecar);
    Ok(containers)
}
