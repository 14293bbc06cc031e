//! The jobs module: stores DAGs of steps in the replicated state, and runs them with the engine of
//! [`palisade_scheduler::dag`]. Other modules add kinds of steps and submit jobs through [`Jobs`].
//!
//! # Invariants
//! - `JOB-5` A step acts only by writing to the fenced transaction that also stores its progress. So a change of
//!   leader loses no job and repeats no effect.
//! - `JOB-6` A process is stored before its agent hears of it, under an id that the agent starts once.

pub mod api;
mod approve;
mod attach;
mod failing_nodes;
mod history;
mod host;
mod listing;
mod logs;
mod methods;
mod metrics;
mod outputs;
mod plans;
pub mod process;
mod records;
mod responses;
mod retries;
mod runner;
mod series;
mod service;
mod step;
mod sweep;
mod unfinished;

use std::{collections::BTreeSet, sync::Arc};

pub use approve::approval_step;
use futures::future::{BoxFuture, ready};
pub use logs::{LogGuard, StepLog};
pub use outputs::{StepOutputs, Values, is_output_name};
use palisade_approvals::gates::GatePlans;
use palisade_capacity::service::Tasks;
use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Result, SecretRef, StatusHandler, Sweep,
    node::Node, node_spec::NodeSpecPart, removal::Loss, scope::owner_in, secrets::SecretUsers,
};
pub use palisade_scheduler::dag::{
    Copies, Dag, EDGES_MAX, Edge, Outcome, PlanError, STEPS_MAX, StepSpec,
};
use palisade_state::{Declared, Tx, View};
pub use plans::{HeldJob, Planner, images_note};
pub use process::waiting::QueueRecord;
pub use records::StepRef;
pub use responses::{JobRecord, JobState, StepCounts, StepRecord};
pub use retries::Retries;
pub use runner::RUN_KIND;
pub use series::{SCHEDULE_PREFIX, Series};
pub use service::{JobRequest, Jobs};
pub use step::{Step, StepKind};
pub use sweep::{COPIES_MAX, FailingNode, FailureReason, SweepRecord, SweepSpec};
pub use unfinished::UnfinishedJob;

/// The module.
#[derive(Default)]
pub struct JobsModule {
    jobs: Arc<Jobs>,
}

impl Module for JobsModule {
    fn name(&self) -> &'static str {
        "jobs"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "capacity"]
    }

    fn tables(&self) -> Vec<Declared> {
        records::declared()
    }

    fn spec_tables(&self) -> Vec<Declared> {
        vec![records::PLANS.declared(), records::PAGES.declared(), process::PROCESSES.declared()]
    }

    fn is_past_spec(&self, view: &View, table: &str, key: &str) -> Result<bool> {
        let id = key.split('/').next().unwrap_or_default().to_owned();
        Ok(match table == process::PROCESSES.name() {
            true => process::PROCESSES
                .get(view, &id)?
                .is_none_or(|row| row.value.phase == process::Phase::Ended),
            false => records::JOBS.get(view, &id)?.is_none_or(|row| row.value.state.ended),
        })
    }

    fn owner(&self, _: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
        match kind {
            "job" => owner_in(view, &records::JOBS, id, |row| row.tenant),
            _ => Ok(None),
        }
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(runner::Runner),
            runner::Simple::shared(runner::TIMER_KIND, runner::timer),
            runner::Simple::shared(runner::WAKE_KIND, runner::wake),
            runner::Simple::shared(history::KIND, history::sweep),
            runner::Simple::shared(history::TIMER_KIND, history::timer),
            runner::Simple::shared(process::PLACE_KIND, process::place),
            Arc::new(process::NodeWatch),
        ]
    }

    fn node_spec(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        process::contribution(cx, view, &node.id)
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "jobs", handle: Arc::new(process::take_in) }]
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        process::secret_users(tx, tenant, secret)
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:jobs:read", "compute:jobs:logs", "compute:jobs:cancel"],
            resource_types: vec!["job"],
        }
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        self.jobs.register(approve::KIND, approve::run);
        metrics::register(cx);
        let provided = cx.provide::<Jobs>(self.jobs.clone());
        let provided = provided.and_then(|()| cx.provide::<dyn Tasks>(self.jobs.clone()));
        Box::pin(ready(provided.and_then(|()| cx.provide::<dyn GatePlans>(self.jobs.clone()))))
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let findings = [process::waiting::finding(cx, view)?, failing_nodes::finding(cx, view)?];
        Ok(findings.into_iter().flatten().collect())
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let lanes = records::LANES.all(view)?.into_iter().map(|(_, lane)| lane.value.tenant);
        Ok(lanes.filter(|tenant| !tenant.is_empty()).collect())
    }

    fn tenant_losses(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let ids = UnfinishedJob::all(tx, Some(tenant))?.into_iter().map(|job| job.id);
        Ok(Vec::from_iter(Loss::of("unfinished job", ids)))
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        history::remove_tenant(&self.jobs, tx, tenant)
    }
}
