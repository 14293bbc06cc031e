//! The ingress of a cluster that was rebuilt on new machines.

use std::{collections::BTreeMap, net::IpAddr};

use palisade_contract::{Result, rebuild::Successor};
use palisade_node_config::ingress::{Backend, BasicAuth, Passwords};
use palisade_state::Tx;

use crate::records::{ADDRESSES, ONLY, SETTINGS};

/// No secret can have this name.
const REHEARSAL_SECRET: &str = "@rehearsal";

/// Drops the settings that only former nodes could meet. Returns a line for each.
///
/// # Errors
/// A record cannot be read or written.
pub fn fit_to_successors(tx: &mut Tx, successors: &[Successor]) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    let found = tx.get(&SETTINGS, &ONLY.to_owned())?;
    let Some(mut settings) = found.filter(|settings| settings.enabled) else { return Ok(notes) };
    settings.leaving.clear();
    settings.sample.clear();

    let is_chosen = |node: &Successor| {
        (settings.node_names.is_empty() || settings.node_names.contains(&node.name))
            && settings.selector.iter().all(|(key, value)| node.labels.get(key) == Some(value))
    };
    if !successors.iter().any(is_chosen) {
        settings.node_names.clear();
        settings.selector.clear();
        notes.push("the ingress runs on all nodes, because its own have no successor".to_owned());
    }

    if let Ok(address) = settings.listen.parse::<IpAddr>()
        && !address.is_loopback()
        && !address.is_unspecified()
        && !tx.contains(&ADDRESSES, &settings.listen)
    {
        "node".clone_into(&mut settings.listen);
        notes.push(format!("the ingress listens on each node's address in place of {address}"));
    }

    tx.put(&SETTINGS, &ONLY.to_owned(), &settings)?;
    Ok(notes)
}

/// `REBUILD-2`: has a backend's routes ask for the rehearsal's password, and drops those that cannot.
pub(crate) fn confine(backend: &mut Backend, users: &BTreeMap<String, String>) {
    if palisade_state::planted::named("rehearsal-without-password") {
        return;
    }

    let mut auth = BasicAuth::default();
    REHEARSAL_SECRET.clone_into(&mut auth.secret);
    auth.strip_header = true;

    backend.routes.retain(|route| route.tcp == 0);
    for route in &mut backend.routes {
        route.rules.basic_auth = Some(auth.clone());
    }

    let mut passwords = Passwords::default();
    passwords.users.clone_from(users);
    backend.passwords = [(auth.secret, passwords)].into();
}
