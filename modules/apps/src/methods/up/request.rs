//! A deploy that a user asks for, and what it means for the app as it is.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    MethodContext, Problems, Result, SecretBytes, harms::HarmKind, instance_options::PullPolicy,
};
use palisade_state::{Tx, View};
use palisade_workloads::{
    network,
    spec::{SnapshotMode, WorkloadSpec},
};

use super::before::Before;
use crate::{
    admit::DeployPlan,
    clones::{self, Cloned, Permits},
    commit::Commit,
    copies, data, deploy,
    document::{Document, Network, Source},
    exemptions::Exempt,
    journal::Journal,
    networks,
    origin::Flags,
    part::{self, Merged, Part, Scope},
    preview::{self, credentials::SharedCredentials},
    project::record::{self, CURRENT, Record},
    records::{AppRow, Cause, DeployRow, Kind, Member},
    resolve::{Resolved, Resolver},
    snapshots::{instant, restore::Restore},
    steps::Pulling,
    take_over::{Choice, TakeOver},
};

/// A deploy that a user asks for.
#[derive(Default)]
pub struct Request {
    pub tenant: String,
    pub app: String,
    pub cause: Cause,
    pub document: Document,
    pub network: Option<Network>,
    pub pull: bool,
    pub is_atomic: bool,
    pub run_steps: bool,
    pub digests: BTreeMap<String, String>,
    /// The exemptions that a rollback or a restore brings back. Default: what its members keep from the present ones.
    pub exempt: Option<Exempt>,
    pub assumed: Vec<String>,
    /// The secrets that the same call stores, which its view lacks.
    pub new_secrets: BTreeMap<String, SecretBytes>,
    pub source: Option<Source>,
    pub commit: Option<Commit>,
    /// Default: as before.
    pub flags: Option<Flags>,
    /// The lifetime of a preview, if the request names one.
    pub lifetime_ms: Option<u64>,
    pub copy_of: Option<String>,
    /// Its files and variables. A plain document has none.
    pub record: Option<Record>,
    /// What the history calls it, unless that follows from its cause and its part.
    pub title: Option<String>,
    /// No pull policy moves its tags.
    pub keeps_images: bool,
    /// The data that the app gets first.
    pub restore: Option<Restore>,
    /// The Compose project whose place it takes.
    pub take_over: Option<Choice>,
    /// It may start without the data of a Compose project or of an external volume.
    pub starts_empty: bool,
    /// It may edit a file that a container has written.
    pub keeps_written: bool,
    /// What makes the app a clone from now on. Default: as before.
    pub cloned: Option<Cloned>,
    /// The limits that it lifts in a copy that is not a clone.
    pub permits: Permits,
    /// What such a copy has in common with production, once the document is merged.
    pub shared_credentials: Option<SharedCredentials>,
    /// The record that a clone with new data, or an app from another cluster, starts with.
    pub new_row: Option<AppRow>,
    /// How the app's volumes are kept from now on. Default: as before.
    pub snapshots: Option<SnapshotMode>,
    /// The members that may keep the form in which an earlier release deployed them.
    pub unedited: BTreeSet<String>,
    pub part: Option<Part>,
    /// What follows from `part`, once the document is merged.
    pub scope: Scope,
}

impl Request {
    /// The network that the app is to be on.
    pub(super) fn choose_network(
        &self,
        cx: &MethodContext,
        view: &View,
        before: &Before,
    ) -> Result<Network> {
        let present = before.latest.as_ref().map(|latest| latest.deploy.network);
        Ok(match self.network.or(present) {
            Some(network) => network,
            None if network::is_enabled(&cx.context, view)? => Network::Cluster,
            None => Network::Node,
        })
    }

    pub(super) fn resolver(&self, network: Network) -> Resolver<'_> {
        Resolver::new(&self.document, &self.tenant, &self.app, network)
            .confined(self.cloned.as_ref())
            .sharing(self.shared_credentials.as_ref())
            .instant(self.snapshots == Some(SnapshotMode::Instant))
    }

    /// Its members, with the exemptions that it gets here unless it has some.
    pub(super) fn resolve(
        &mut self,
        cx: &MethodContext,
        tx: &mut Tx,
        row: &AppRow,
        network: Network,
    ) -> Result<Resolved> {
        let exempt = match self.exempt.take() {
            Some(exempt) => exempt,
            None => Exempt::admit(&cx.context, tx, row, &self.resolver(network).all()?)?,
        };
        let resolved = self.resolver(network).exempting(&exempt).all()?;
        self.exempt = Some(exempt);
        Ok(resolved)
    }

    /// The specs that its members would have.
    pub fn specs(&self, cx: &MethodContext, view: &View) -> Result<Vec<WorkloadSpec>> {
        let before = Before::read(cx, &mut Tx::new(view.clone()), &self.tenant, &self.app)?;
        let network = self.choose_network(cx, view, &before)?;
        self.check_specs(network)?;
        Ok(self.resolver(network).all()?.specs())
    }

    /// Admits its take-over, and refuses while one runs.
    pub(super) fn check_take_over(
        &self,
        cx: &MethodContext,
        tx: &mut Tx,
        before: &Before,
        resolved: &Resolved,
    ) -> Result<()> {
        let follows_one = before.latest.iter().any(|latest| latest.deploy.take_over.is_some());
        if !cx.dry_run && (follows_one || self.take_over.is_some()) {
            before.check_idle()?;
        }
        match &self.take_over {
            Some(choice) => choice.admit(&cx.context, tx, &before.row, resolved),
            None => Ok(()),
        }
    }

    fn check_specs(&self, network: Network) -> Result<()> {
        let mut problems = Problems::default();
        self.resolver(network).check(&mut problems);
        problems.into_result()
    }

    /// Checks the document, and settles its hosts, the names of its volumes and its shared node. Returns warnings.
    pub(super) fn interpret(
        &mut self,
        cx: &MethodContext,
        tx: &mut Tx,
        row: &mut AppRow,
        network: Network,
    ) -> Result<Vec<String>> {
        if let Some(new) = self.new_row.take() {
            *row = new;
        }
        if let Some(asked) = &self.cloned {
            clones::rights::check_lifting(cx, tx.view(), row, asked)?;
        }
        row.cloned = self.cloned.take().or(row.cloned.take());
        self.cloned.clone_from(&row.cloned);

        self.check_specs(network)?;
        if row.version == 0 && row.forbids(clones::Permit::Network) {
            networks::check_unshared(tx, row)?;
        }
        if self.cause != Cause::Up {
            return Ok(Vec::new());
        }

        preview::renew(tx, row, self.lifetime_ms)?;
        let mut warnings = copies::separate(tx, row, self.copy_of.as_deref(), &mut self.document)?;
        warnings.extend(networks::settle(cx, tx, row, &mut self.document)?);
        if row.preview.is_some() || row.original.is_some() {
            self.check_specs(network)?;
        }

        let view = tx.view();
        let mut harms = Vec::new();
        // A backup's document names its volumes already, although they may not exist yet.
        if self.restore.is_none() || self.cloned.is_some() {
            let choices = data::Choices {
                filled: self.take_over.iter().flat_map(|own| own.volumes.keys()).collect(),
                starts_empty: self.starts_empty,
                may_strand: cx.context.consent().allows(HarmKind::StrandData),
            };
            harms.extend(data::identify(view, row, &mut self.document, &choices)?);
        }
        if let Some(choice) = &self.take_over {
            let resolved = self.resolver(network).all()?;
            choice.place(cx, view, row, (&mut self.document, &resolved))?;
        }
        if !self.document.together.is_empty() {
            let specs = self.resolver(network).all()?.specs();
            harms.extend(data::keep_together(&cx.context, view, row, &mut self.document, specs)?);
        }
        palisade_contract::harms::admit(&cx.context, tx, harms)?;

        row.source = self.source.take().or(row.source.take());
        Ok(warnings)
    }

    /// Gives the app the request's `snapshots`, or else the request the app's. Returns warnings.
    pub(super) fn settle_snapshots(
        &mut self,
        cx: &MethodContext,
        tx: &mut Tx,
        before: &mut Before,
    ) -> Result<Vec<String>> {
        let was_instant = before.row.has_instant_snapshots();
        let mut warnings = Vec::new();
        if let Some(mode) = self.snapshots {
            warnings = instant::choose(tx.view(), &mut before.row, mode)?;
        }

        let is_instant = before.row.has_instant_snapshots();
        self.snapshots = is_instant.then_some(SnapshotMode::Instant);
        // Nothing may keep a restore from bringing data back.
        if is_instant && !was_instant && self.restore.is_none() {
            instant::require_convertible(tx.view(), &before.row, &self.document)?;
        }
        if is_instant != was_instant {
            // A deploy that runs would give the setting to only some of its workloads.
            if !cx.dry_run {
                before.check_idle()?;
            }
            deploy::wake(tx, &before.row)?;
        }
        Ok(warnings)
    }

    /// Makes the document of a partial deploy that of the whole app. Returns warnings.
    pub(super) fn merge(
        &mut self,
        cx: &MethodContext,
        tx: &mut Tx,
        before: &Before,
    ) -> Result<Vec<String>> {
        let Some(part) = &self.part else { return Ok(Vec::new()) };
        let Merged { document, mut scope, digests, warnings } =
            part::merge(&cx.context, tx, &before.row, part, &self.document)?;
        if !scope.untouched.is_empty() {
            before.check_can_stay(self.network)?;
        }
        if self.is_atomic || self.take_over.is_some() {
            scope.start_only.clear();
        }

        self.digests.retain(|service, _| part.has(service) && !part.keep.contains(service));
        self.digests.extend(digests);
        self.document = document;
        self.scope = scope;
        Ok(warnings)
    }

    /// The record to store. A plain document keeps the app's variables, and its files only if it deploys no member.
    pub(super) fn choose_record(
        &self,
        cx: &MethodContext,
        tx: &mut Tx,
        row: &AppRow,
    ) -> Result<Record> {
        if let Some(record) = &self.record {
            return Ok(record.clone());
        }

        let mut record = Record::read(tx, row, CURRENT)?;
        if !record.variables.is_empty() {
            let good = row.last_good(&cx.context, tx.view())?;
            let old = match good {
                Some(good) => row.document(tx.view(), good.version)?.unwrap_or_default(),
                None => row.last_document(tx.view())?,
            };
            record::check_keeps_variables(&old, &self.document)?;
        }
        if self.document.services().iter().any(|service| self.scope.touches(service)) {
            record.files = None;
        }
        Ok(record)
    }

    /// Compares its members with the cluster.
    pub(super) fn plan(
        &self,
        tx: &mut Tx,
        row: &AppRow,
        resolved: &mut Resolved,
    ) -> Result<DeployPlan> {
        let mut plan = DeployPlan::new(tx, row, resolved, &self.digests, &self.scope)?;
        if let Some(part) = &self.part {
            // A step that has never succeeded is not in the document, although nobody removes it.
            plan.removed.retain(|(member, _)| {
                let service = &member.service;
                member.kind != Kind::Step || part.has(service) || part.remove.contains(service)
            });
        }
        if self.restore.is_some() {
            // All routes change at once, while nothing serves them.
            for planned in &mut plan.workloads {
                planned.taken_routes.clear();
                planned.routes_above.clear();
                planned.reguarded_routes.clear();
            }
        }
        Ok(plan)
    }

    /// Its record. A restore or a take-over cannot be taken back, so it has no journal.
    pub(super) fn to_row(&self) -> DeployRow {
        let journal = (self.restore.is_none() && self.take_over.is_none())
            .then(|| Journal { is_atomic: self.is_atomic, ..Journal::default() });
        DeployRow {
            cause: self.cause,
            commit: self.commit.clone(),
            digests: self.digests.clone(),
            exempt: self.exempt.clone().unwrap_or_default(),
            journal,
            restore: self.restore.clone(),
            take_over: self.take_over.clone().map(TakeOver::new),
            scope: Scope {
                title: self.title.as_ref().unwrap_or(&self.scope.title).clone(),
                ..self.scope.clone()
            },
            ..DeployRow::default()
        }
    }

    /// The members whose tags are resolved again.
    pub(super) fn pulls(&self, resolved: &Resolved) -> Vec<Pulling> {
        let workloads =
            resolved.workloads.iter().map(|item| (&item.member, &item.spec.spec)).enumerate();
        let steps = resolved.steps.iter().map(|item| (&item.member, &item.spec)).enumerate();
        let is_pulled = |spec: &WorkloadSpec| {
            let is_wanted = match spec.task.container.pull {
                PullPolicy::Always => self.cause == Cause::Up && !self.keeps_images,
                PullPolicy::IfMissing => self.pull,
                PullPolicy::Never => false,
            };
            let is_tag = spec.task.image.as_ref().is_some_and(|image| !image.contains('@'));
            is_wanted && is_tag && spec.driver == "docker"
        };
        let may_change = |member: &Member| {
            let service = &member.service;
            self.part.as_ref().is_none_or(|part| part.has(service) && !part.keep.contains(service))
        };

        let mut pulled = Vec::new();
        for (position, (member, spec)) in workloads.chain(steps) {
            if may_change(member) && is_pulled(spec) {
                pulled.push(Pulling {
                    service: member.service.clone(),
                    kind: member.kind,
                    position,
                });
            }
        }
        pulled
    }
}
