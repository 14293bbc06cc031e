//! The modules `provision` and `site-boot`: signed images, profiles, and the workflow that installs a physical machine.
//!
//! # Invariants
//! - `PROV-1` A disk is written only with an image whose signature is valid and whose signer is not revoked.
//! - `PROV-2` A workflow sends at most one write command, however often the leader changes.
//! - `PROV-3` However a workflow ends, its site stops listing the machine, and its join token is used or revoked.

mod cli;
mod default_profile;
mod images;
mod owned;
mod profiles;
mod signers;
mod sites;
#[cfg(test)]
mod tests;
mod workflow;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_capacity::pools::{POLICY_EXTENSION, PolicyValidator};
use palisade_contract::{
    Catalog, CommandKind, Context, Extension, Finding, Method, Module, Reconciler, Registry,
    Result, Sweep, cli::CliGroup, node::Node, node_spec::NodeSpecPart, removal::Loss,
    tenants::sweep,
};
use palisade_state::{Declared, Tx, View};
pub use sites::SiteBoot;

pub use crate::default_profile::DefaultProfile;
use crate::{
    images::IMAGES,
    profiles::{PROFILES, Shipped},
    signers::SIGNERS,
    workflow::WORKFLOWS,
};

const READ: &str = "compute:provision:read";
const WRITE: &str = "compute:provision:write";
const INSTALL: &str = "compute:provision:install";

/// The module `provision`.
#[derive(Default)]
pub struct ProvisionModule {
    shipped: Arc<Shipped>,
}

impl Module for ProvisionModule {
    fn name(&self) -> &'static str {
        "provision"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "capacity", "commands", "jobs", "pki", "metal", "site-boot"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![SIGNERS.declared(), IMAGES.declared(), PROFILES.declared(), WORKFLOWS.declared()]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![READ, WRITE, INSTALL, signers::READ, signers::MANAGE],
            resource_types: vec!["signer", "image", "profile", "provision"],
        }
    }

    fn methods(&self) -> Vec<Method> {
        let (profiles, workflows) =
            (profiles::methods(&self.shipped), workflow::methods(&self.shipped));
        [signers::methods(), images::methods(), profiles, workflows].concat()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        cli::groups()
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        workflow::command_kinds()
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(workflow::Finisher)]
    }

    fn extensions(&self) -> Vec<Extension> {
        let validator = Arc::new(sites::Prewarming);
        vec![Extension::new::<dyn PolicyValidator>(POLICY_EXTENSION, "provision", "1", validator)]
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        sites::cache_images(view, node)
    }

    fn on_registered(&self, registry: &Registry) {
        self.shipped.collect(registry);
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(self.shipped.check().and_then(|()| workflow::register(cx))))
    }

    fn self_check(&self, _: &Context, view: &View) -> Result<Vec<Finding>> {
        sites::findings(view)
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        // An image has a signer of its own tenant.
        let signers = SIGNERS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
        let profiles = PROFILES.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
        let workflows = WORKFLOWS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
        Ok(signers.chain(profiles).chain(workflows).filter(|tenant| !tenant.is_empty()).collect())
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let (view, own) =
            (tx.view(), |owner: String, name: String| (owner == tenant).then_some(name));
        // The jobs module lists the installations that are in progress.
        let losses = [
            Loss::of_rows("profile", view, &PROFILES, |row| own(row.tenant, row.name))?,
            Loss::of_rows("machine image", view, &IMAGES, |row| own(row.tenant, row.name))?,
            Loss::of_rows("signer", view, &SIGNERS, |row| own(row.tenant, row.name))?,
        ];
        Ok(losses.into_iter().flatten().collect())
    }

    fn tenant_deleted(&self, cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        Ok(workflow::abort_all(cx, tx, tenant)?
            .and(sweep(tx, &PROFILES, |row| row.tenant == tenant)?)
            .and(sweep(tx, &IMAGES, |row| row.tenant == tenant)?)
            .and(signers::revoke_all(cx, tx, tenant)?))
    }
}
