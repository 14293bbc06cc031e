//! The input of `apps.up`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_batch::Pipeline;
use palisade_contract::{
    Check, Problems,
    id::{NAME_RULE, is_name},
};
use palisade_workloads::spec::{FailoverValue, SnapshotMode, Span, WorkloadSpec};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Request;
use crate::{
    clones::create::DataFrom,
    commit::{Ancestry, Commit},
    document::{After, Document, Network, Source, StepEntry, VolumeEntry, Written},
    methods::images,
    origin::Flags,
    part::Part,
    take_over::Choice,
};

const SOURCE_BYTES_MAX: usize = 16 * 1024;

/// Input of `apps.up`.
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeployApp {
    /// The app's name: lower-case letters, digits and hyphens.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// Its workloads, under their short names. Each is named `<app>-<short name>` in the cluster.
    #[serde(default)]
    workloads: Vec<Written<WorkloadSpec>>,
    /// Tasks that run once in each deploy.
    #[serde(default)]
    steps: Vec<StepEntry>,
    /// Pipelines with a schedule, under their short names.
    #[serde(default)]
    schedules: Vec<Written<Pipeline>>,
    /// For each workload or step, the others that it waits for in a deploy.
    #[serde(default)]
    after: After,
    /// Where its containers are. Default: where they were; for a new app, on the cluster network if there is one.
    #[serde(default)]
    network: Option<Network>,
    /// The `failover` of each workload that does not set its own. Default: `false`.
    #[serde(default)]
    failover: Option<FailoverValue>,
    /// How its volumes are kept for snapshots. A change converts them. A preview or a clone ignores it. Default: as
    /// before; for a new app, `plain`.
    #[serde(default)]
    snapshots: Option<SnapshotMode>,
    /// More about some of its shared volumes.
    #[serde(default)]
    volumes: Vec<VolumeEntry>,
    /// The members that share something on a host, and so run on one node.
    #[serde(default)]
    together: Vec<String>,
    /// Short names that are the app's, although no member has them now.
    #[serde(default)]
    absent: BTreeSet<String>,
    /// The members whose Compose files have not changed, as `apps.convert` lists them. Each keeps the form in which an
    /// earlier release deployed it, unless it changes anyway.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unedited: BTreeSet<String>,
    /// Which members to deploy, and how. Default: the whole app.
    #[serde(default)]
    part: Option<Part>,
    /// The project that it comes from. Default: as before.
    #[serde(default)]
    source: Option<Source>,
    /// The commit that it comes from, for the app's history.
    #[serde(default)]
    commit: Option<Commit>,
    /// With this, the deploy is refused if its commit is behind the one that another checkout has deployed.
    #[serde(default)]
    pub(super) ancestry: Option<Ancestry>,
    /// The flags that chose its files. Default: as before.
    #[serde(default)]
    flags: Option<Flags>,
    /// Makes a new app a preview, which is removed with its volumes this long after its last `up`.
    #[serde(default)]
    expires: Option<Span>,
    /// The app of which a new app is a preview or a staging copy. It gets other hosts, ports and data than that has.
    #[serde(default)]
    copy_of: Option<String>,
    /// Makes a new app a clone that runs this document with another app's data.
    #[serde(default)]
    pub(super) data_from: Option<DataFrom>,
    /// The project that the document comes from, as `apps.stage` returns it.
    #[serde(default)]
    pub(super) record: Option<String>,
    /// Resolve all tags again, and update what has moved.
    #[serde(default)]
    pull: bool,
    /// Take every service back if the deploy fails, except one that has run on its volume with the new version.
    #[serde(default)]
    atomic: bool,
    /// By tag, the digest that workloads with this image are to run, as `apps.images` returns it.
    #[serde(default)]
    images: BTreeMap<String, String>,
    /// Copy the data of this Compose project, and stop it. `apps.findCompose` returns the value. Only for cluster admins.
    #[serde(default)]
    take_over: Option<Choice>,
    /// Deploy even if an external volume is missing, a Compose project has data for a new volume, or its take-over has failed.
    #[serde(default)]
    start_empty: bool,
    /// Deploy even if it edits a mounted file that a container has written. What the container has changed stays.
    #[serde(default)]
    keep_written: bool,
    /// Secrets that need not exist yet. Only for a dry run.
    #[serde(default)]
    assume_secrets: Vec<String>,
    /// Deploy even if a service would start without its files, as after it or its directory is renamed.
    #[serde(default)]
    #[expect(dead_code, reason = "the harm check reads it")]
    switch_volumes: bool,
}

impl DeployApp {
    pub(super) fn into_request(mut self) -> Request {
        // A stored document has it in each workload, so a partial deploy leaves the others as they are.
        if let Some(failover) = &self.failover {
            for Written { value: spec, .. } in &mut self.workloads {
                if spec.is_object() && spec["failover"].is_null() {
                    spec["failover"] = serde_json::json!(failover);
                }
            }
        }

        let document = Document {
            workloads: self.workloads,
            steps: self.steps,
            schedules: self.schedules,
            after: self.after,
            network: self.network,
            volumes: self.volumes,
            together: self.together,
            absent: self.absent,
        };
        Request {
            tenant: self.tenant,
            app: self.app,
            digests: images::by_service(&self.images, &document),
            document,
            source: self.source,
            commit: self.commit,
            flags: self.flags,
            copy_of: self.copy_of,
            lifetime_ms: self.expires.as_ref().map(Span::ms),
            network: self.network,
            pull: self.pull,
            is_atomic: self.atomic,
            run_steps: true,
            snapshots: self.snapshots,
            unedited: self.unedited,
            part: self.part,
            take_over: self.take_over,
            starts_empty: self.start_empty,
            keeps_written: self.keep_written,
            assumed: self.assume_secrets,
            ..Request::default()
        }
    }

    fn check_expiry(&self, problems: &mut Problems) {
        let Some(expires) = &self.expires else { return };
        match expires.parse() {
            Err(message) => problems.add("/expires", message),
            Ok(0) => problems.add("/expires", "must be greater than 0"),
            Ok(_) => {}
        }
        // Its secrets are found by the prefix `APP--`, which must not match those of another app.
        if self.app.contains("--") {
            problems.add("/app", "a preview's name cannot have two hyphens in a row");
        }
    }
}

impl Check for DeployApp {
    fn check(&self, _: &str, problems: &mut Problems) {
        let Request { tenant, app, document, .. } = self.clone().into_request();
        if serde_json::to_vec(&self.source).is_ok_and(|all| all.len() > SOURCE_BYTES_MAX) {
            problems.add("/source", format!("must have at most {SOURCE_BYTES_MAX} bytes"));
        } else if !tenant.is_empty() && !is_name(&tenant) {
            problems.add("/tenant", format!("must be {NAME_RULE}"));
        } else if !is_name(&app) {
            problems.add("/app", format!("must be {NAME_RULE}"));
        } else if document.is_empty() && self.part.as_ref().is_none_or(|part| part.only.is_none()) {
            let message =
                "the app has no workload, step or schedule; to remove it, run `palisade down`";
            problems.add("", message);
        } else {
            if let Some(part) = &self.part {
                part.check(&document, problems);
            }
            if let Some(failover) = &self.failover {
                failover.check("/failover", problems);
            }
            if let Some(commit) = &self.commit {
                commit.check("/commit", problems);
            }
            if let Some(flags) = &self.flags {
                flags.check("/flags", problems);
            }
            if let Some(choice) = &self.take_over {
                choice.check(problems);
                if self.data_from.is_some() || self.start_empty {
                    problems.add("/takeOver", "cannot be combined with dataFrom or startEmpty");
                }
            }
            self.check_expiry(problems);

            // The specs are checked once the app's network is known.
            document.check(&app, problems);
            images::check(&self.images, problems);
        }
    }
}
