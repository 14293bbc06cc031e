//! The methods. Accounts and pools belong to the cluster, and machines to their pool's owner.

pub(crate) mod accounts;
mod adopt;
pub(crate) mod machines;
mod owned_pools;
pub(crate) mod pools;

use std::sync::Arc;

use palisade_contract::{Method, Resource, method::Records};
use palisade_state::{Table, Versioned, View};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::clients::Clients;

const READ: &str = "compute:providers:read";
const MANAGE: &str = "compute:providers:manage";

pub(crate) fn all(clients: &Arc<Clients>) -> Vec<Method> {
    let mut all =
        [accounts::methods(clients), pools::methods(clients), machines::methods(clients)].concat();
    all.push(adopt::method(clients));
    all
}

fn on_cluster(kind: &'static str) -> impl Fn(&Value) -> Resource + Copy {
    move |input| Resource::cluster(kind, input["name"].as_str().unwrap_or_default())
}

/// The rows after a key, as records. `show` returns `None` to leave one out.
fn records<'a, V: Serialize + DeserializeOwned, O>(
    table: &'static Table<String, V>,
    view: &'a View,
    after: &str,
    show: impl Fn(String, Versioned<V>) -> Option<palisade_contract::Result<O>> + 'a,
) -> Records<'a, O> {
    Box::new(table.behind(view, after).filter_map(move |row| match row {
        Ok((key, row)) => show(key, row),
        Err(corrupt) => Some(Err(corrupt.into())),
    }))
}
