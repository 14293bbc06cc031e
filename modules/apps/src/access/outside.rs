//! What a tenant's other apps and plain workloads have, and so what a caller with roles for apps may not take.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result};
use palisade_state::{Tx, View};
use palisade_workloads::{
    apps::{
        self,
        access::{Need, live_specs, needs, newest_specs},
    },
    network,
};

use super::{Limited, app_of_secret, resolve_deploy};
use crate::project::vault;
use crate::records::{APPS, AppRow, scoped};

const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// Everything outside the caller's apps, as seen from one of them.
pub(super) struct Outside<'a> {
    cx: &'a Context,
    view: View,
    caller: &'a Limited<'a>,
    /// The app as it is stored.
    own: &'a AppRow,
    apps: Vec<AppRow>,
    /// What the others use, or will once their deploys have finished.
    taken: BTreeSet<Need>,
}

impl<'a> Outside<'a> {
    pub(super) fn read(
        cx: &'a Context,
        tx: &mut Tx,
        caller: &'a Limited<'a>,
        own: &'a AppRow,
    ) -> Result<Self> {
        let view = tx.view().clone();
        // Through the transaction, so that it conflicts with another app's deploy.
        let rows = tx.scan(&APPS, scoped(caller.tenant, "").as_bytes())?;
        let mut apps = Vec::from_iter(rows.into_iter().map(|(_, row)| row));
        apps.retain(|row| !caller.roles.covers(&row.name));

        let mut taken = BTreeSet::new();
        let mut specs = Vec::new();
        for row in &apps {
            taken.extend(row.names().cloned().map(Need::Name));
            if let Some(latest) = resolve_deploy(&view, row, &row.latest(&view)?)? {
                specs.extend(latest.specs());
            }
        }
        for spec in newest_specs(&view, caller.tenant)? {
            if !spec.app.as_ref().is_some_and(|app| caller.roles.covers(&app.name)) {
                specs.extend(live_specs(&view, caller.tenant, &spec.name)?);
                taken.insert(Need::Name(spec.name));
            }
        }

        for spec in &specs {
            taken.extend(needs(spec));
            if let Some(app) = &spec.app {
                taken.extend(app.links.values().cloned().map(Need::Name));
            }
        }
        Ok(Self { cx, view, caller, own, apps, taken })
    }

    /// What the caller may not do, if it may not give this to the app.
    pub(super) fn objection(&self, need: &Need) -> Result<Option<String>> {
        let app = &self.own.name;
        let (is_allowed, what) = match need {
            Need::Secret(name) => (
                vault::is_value_of(app, name)
                    || self.caller.roles.covers(&app_of_secret(
                        &self.view,
                        self.caller.tenant,
                        name,
                    )?),
                format!("use the secret {name}; the app's own are named {app}--NAME"),
            ),
            Need::Volume(name) | Need::WritableVolume(name) => (
                self.is_own_volume(name),
                format!("use the volume {name}; the app's own have no `name` or `external`"),
            ),
            Need::Name(name) | Need::Service(name) => (
                self.is_own_name(name)?,
                format!("use the name {name}, which belongs outside the app"),
            ),
            Need::Route { host, .. } | Need::AuthHost(host) => (
                !self.is_routed(host),
                format!("use the host {host}, which has a route outside the app"),
            ),
            Need::Port(port) if *port < UNPRIVILEGED_PORT_MIN => {
                (false, format!("publish port {port}, which is below {UNPRIVILEGED_PORT_MIN}"))
            }
            Need::Port(port) => (
                !self.taken.contains(need),
                format!("publish port {port}, which is used outside the app"),
            ),
            Need::NodeNetwork => (
                !network::is_enabled(self.cx, &self.view)?,
                "run a container or a `task.build` outside the cluster network".to_owned(),
            ),
            Need::Network(network) => (
                (network.app == *app || self.caller.roles.covers(&network.app))
                    && !self.taken.contains(need),
                format!("join the network {network}, which is shared outside the app"),
            ),
            Need::Label { key, .. } => (
                false,
                format!("give a container the label {key}, on which the node's programs may act"),
            ),
            Need::Resolver(address) => (false, format!("use the DNS server {address}")),
            Need::Priority(priority) => (false, format!("use the priority {priority}")),
            Need::Resource { plugin, .. } => {
                (false, format!("make a new request for the resource {plugin}"))
            }
        };
        Ok(if is_allowed { None } else { Some(what) })
    }

    fn is_own_volume(&self, volume: &str) -> bool {
        let has_named =
            |row: &AppRow| row.named.iter().any(|entry| entry.volume == volume && !entry.external);
        // `shop_db_data` can be Docker's name for a volume of the app `shop-db`.
        let is_named_after_app = apps::volume_owner(volume) == (self.own.name.as_str(), true)
            && volume.matches('_').count() == 1;
        has_named(self.own) || (is_named_after_app && !self.apps.iter().any(has_named))
    }

    /// `shop-db-x` can be the service `db-x` of `shop`, or the service `x` of `shop-db`. If neither has it yet, it is
    /// left to the app with the longer name.
    pub(super) fn is_own_name(&self, name: &str) -> Result<bool> {
        if self.own.names().any(|own| own == name) {
            return Ok(true);
        }

        let fits = |row: &AppRow| name.starts_with(&format!("{}-", row.name));
        let fits_better = |row: &AppRow| row.name.len() > self.own.name.len() && fits(row);
        if !fits(self.own)
            || self.apps.iter().any(fits_better)
            || self.taken.contains(&Need::Name(name.to_owned()))
        {
            return Ok(false);
        }

        // A member would get the volumes that a removed workload of its name has left.
        let is_left = |volume: &str| apps::volume_owner(volume) == (name, false);
        Ok(apps::volumes(self.cx, &self.view, self.caller.tenant, is_left)?.is_empty())
    }

    /// Whether a route outside gets requests that one for this host could get.
    fn is_routed(&self, host: &str) -> bool {
        self.taken.iter().any(|need| match need {
            Need::Route { host: other, .. } | Need::AuthHost(other) => {
                other == host || is_under(host, other) || is_under(other, host)
            }
            _ => false,
        })
    }
}

fn is_under(host: &str, wildcard: &str) -> bool {
    host.split_once('.').is_some_and(|(_, domain)| wildcard.strip_prefix("*.") == Some(domain))
}
