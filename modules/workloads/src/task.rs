//! Specs that run once, for the modules that run batch tasks and builds.

use std::collections::{BTreeMap, btree_map::Entry};

use palisade_contract::{
    Check, Context, InstanceId, Problems, Result, instance_options::InstanceOptions,
    node::InstanceSpec, ports::Demand, tenants::Amounts,
};
use palisade_instances::volumes;
use palisade_jobs::process::Needs;
use palisade_state::{Tx, View};
use palisade_tenancy::Headroom;
use serde_json::json;

use crate::{lookup, secrets, spec::WorkloadSpec, tenancy};

/// A task's spec with its tenant's default limits.
///
/// # Errors
/// A record cannot be read.
pub fn with_default_limits(view: &View, mut spec: WorkloadSpec) -> Result<WorkloadSpec> {
    crate::tenant_limits::add_defaults(view, &mut spec)?;
    Ok(spec)
}

/// A spec of which one instance runs once.
#[derive(Clone, Copy, Debug)]
pub struct OneOff<'a>(&'a WorkloadSpec);

impl<'a> OneOff<'a> {
    /// Its count, ports, health check and update settings are ignored.
    #[must_use]
    pub fn new(spec: &'a WorkloadSpec) -> Self {
        Self(spec)
    }

    /// Finds its problems, with their pointers below `at`.
    pub fn check(self, at: &str, problems: &mut Problems) {
        self.0.check(at, problems);
        if self.0.has_credentials() {
            let field = if self.0.credentials.is_some() { "credentials" } else { "requires" };
            problems.add(
                format!("{at}/{field}"),
                "only a workload can issue or ask for a credential; give a task a secret",
            );
        }
        if self.0.task.build.is_some() {
            problems
                .add(format!("{at}/task/build"), "is only for workloads; build in an earlier step");
        }
    }

    /// Checks what depends on the cluster: resources, secrets, the tenant's isolation and the pool's policy.
    ///
    /// # Errors
    /// `INVALID_INPUT` with the problems.
    pub fn admit(self, cx: &Context, tx: &mut Tx) -> Result<()> {
        // An app's task is named after its service, whose secrets it has.
        let app_of = |spec: &WorkloadSpec| spec.app.as_ref().map(|app| app.name.clone());
        let name = self.0.name.split('.').next().unwrap_or_default();
        let service = lookup::by_name(tx, &self.0.tenant, name)?.map(|row| row.value.spec);
        let service = service.filter(|spec| spec.app.is_some() && app_of(spec) == app_of(self.0));
        self.admit_continuing(cx, tx, service.as_ref().as_slice())
    }

    /// As [`OneOff::admit`], for a task that continues `stored` specs. It keeps the secrets that they have.
    ///
    /// # Errors
    /// `INVALID_INPUT` with the problems.
    pub fn admit_continuing(
        self,
        cx: &Context,
        tx: &mut Tx,
        stored: &[&WorkloadSpec],
    ) -> Result<()> {
        let (spec, mut problems) = (self.0, Problems::default());
        cx.ports.capacity.get()?.check(&spec.resources, "/resources", &mut problems);
        secrets::require(cx, tx, spec, stored, &mut problems)?;
        tenancy::check_user(cx, tx.view(), spec, &mut problems)?;
        tenancy::check_container(cx, tx.view(), spec, &mut problems)?;
        problems.into_result()?;
        crate::tenant_limits::admit_task_volumes(tx.view(), spec)?;
        crate::placement::check_policy(cx, tx.view(), spec)
    }

    /// A new instance, without ports, volumes or limits. `digest` pins its image, unless it is empty.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn instance(
        self,
        cx: &Context,
        view: &View,
        name: &str,
        digest: &str,
    ) -> Result<(InstanceSpec, InstanceOptions)> {
        // A workload's build gets none of its credentials.
        let spec = &self.0.clone().filled(&self.0.blank_credentials());
        let mut options = spec.shared_options();
        options.container = spec.container_options(digest);
        options.health = None;
        options.settings.container.image_health_check = false;
        options.companions =
            spec.companion_options(digest, |alone| tenancy::user(cx, view, alone))?;

        let companions =
            options.companions.iter_mut().map(|companion| &mut companion.options.settings);
        for settings in companions.chain([&mut options.settings]) {
            // A task must not pass for the workload of the same name.
            settings.identity.is_batch = !settings.identity.tokens.is_empty();
        }

        options.mounts = spec.mounts(name, &BTreeMap::new());
        options.mounts.retain(|mount| mount.volume_name.is_empty());
        let instance = InstanceSpec {
            secret_env: secrets::uses(cx, view, spec)?,
            user: tenancy::user(cx, view, spec)?,
            ..spec.instance(InstanceId::mint(&*cx.rt), name)
        };
        Ok((instance, options))
    }

    /// What the instance of this name needs besides a node: volumes, services and exclusivity.
    #[must_use]
    pub fn needs(self, name: &str) -> Needs {
        let (spec, mut needs) = (self.0, Needs::default());
        let mounts = spec.task.local_mounts().zip(spec.mounts(name, &BTreeMap::new()));
        for (volume, mount) in
            mounts.filter_map(|(entry, mount)| Some((spec.volume_of(entry)?, mount)))
        {
            match needs.volumes.entry(volume) {
                Entry::Vacant(first) => _ = first.insert(mount),
                Entry::Occupied(first) => needs.further_mounts.push((first.key().clone(), mount)),
            }
        }
        needs.writes_host_path = spec.task.written_host_path().is_some();
        needs.stops_within_ms = spec.stops_within_ms();
        needs.services = (spec.needs_plan() || spec.is_on_network()).then(|| {
            let mut needs = json!({ "name": name, "tenant": spec.tenant, "task": {}, "requires": spec.requires });
            if spec.app.is_some() {
                needs["app"] = json!(spec.app);
            }
            if spec.is_on_network() {
                (needs["network"], needs["networks"]) = (json!(spec.network), json!(spec.networks));
            }
            needs
        });
        needs
    }

    /// What the instance needs of a node. The caller sets `group` and `wake`.
    #[must_use]
    pub fn demand(self, id: &InstanceId) -> Demand {
        let mut demand = self.0.demand(id.clone());
        let mut rules = self.0.placement.rules();
        rules.listens = self.0.listens();
        rules.image = self.0.task.image.as_deref().map_or(0, palisade_node_config::images::key);
        rules.count = self.0.placement.counts_nodes().into();
        rules.attach(&mut demand);
        demand
    }

    /// As [`OneOff::demand`], and narrowed to the node of the volumes that the instance of this name has so far.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn demand_with_volumes(self, view: &View, id: &InstanceId, name: &str) -> Result<Demand> {
        let mut demand = self.demand(id);
        for volume in self.needs(name).volumes.keys() {
            let found = volumes::find(view, &self.0.tenant, &volumes::name(name, volume))?;
            volumes::pin(&mut demand, found.as_slice());
        }
        Ok(demand)
    }

    /// What the instance takes of its tenant's quotas.
    #[must_use]
    pub fn amounts(self) -> Amounts {
        let [cpu_milli, memory_bytes] = self.0.size();
        Amounts { workloads: 0, instances: 1, cpu_milli, memory_bytes, counted: self.0.counted() }
    }

    /// Refuses a task that no wait would help, because it alone exceeds a quota of its tenant.
    ///
    /// # Errors
    /// `QUOTA_EXCEEDED`.
    pub fn check_quota(self, view: &View) -> Result<()> {
        Headroom::now(view, &self.0.tenant)?.check_alone(&self.amounts())
    }

    /// Checks that it is within the quota beside the workloads that a trial transaction has charged.
    ///
    /// # Errors
    /// `QUOTA_EXCEEDED`.
    pub fn check_quota_beside_workloads(self, trial: &mut Tx) -> Result<()> {
        Headroom::beside_workloads(trial, &self.0.tenant)?.check(&self.amounts())
    }

    /// Whether the task of this name, or one of its copies, mounts the volume with the full name `volume`.
    #[must_use]
    pub fn mounts_volume(self, name: &str, volume: &str) -> bool {
        self.0.mounts_volume(name, volume)
    }

    /// Whether it needs the secret of this name.
    #[must_use]
    pub fn uses_secret(self, name: &str) -> bool {
        self.0.all_secrets().iter().any(|(_, secret)| secret.secret == name)
    }
}
