//! The first step of a deploy that creates volumes: it fails if Docker Compose has their data on a node.
//!
//! Neither a method that writes nor a step can ask a node. So the step wakes a reconciler, which asks the nodes, stores
//! their answer in the deploy's record, and wakes the step.

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Error, MethodContext, ReconcileContext, Reconciler, Result, Run, ShardBy, Warning,
    Warnings,
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{Jobs, Outcome, Step, StepRef};
use palisade_state::{Tx, View};
use palisade_workloads::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};

use super::{
    matching::Wanted,
    survey::{self, Survey},
};
use crate::{
    gate,
    methods::Request,
    part::Scope,
    records::{APPS, AppRow, Cause, DEPLOYS, DeployRow, numbered},
    resolve::{Resolved, Resolver},
    steps::Running,
};

pub(crate) const STEP: &str = "app.findCompose";
/// The reconciler. Its keys are those of deploys.
const KIND: &str = "apps.compose";
/// The answer wakes the step. This is for a run of the reconciler that has stored none.
const POLL_MS: u64 = 1000;

/// The part of a deploy's record. The step removes it once the deploy may continue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Lookout {
    /// The ids of the nodes to ask.
    nodes: Vec<String>,
    is_answered: bool,
    /// The names of a project that has data for a new volume, and of its node.
    pub found: Option<(String, String)>,
    unchecked: Vec<String>,
}

fn deployed_specs(resolved: &Resolved, scope: &Scope) -> Vec<WorkloadSpec> {
    let mut specs = resolved.specs();
    specs.retain(|spec| spec.app.iter().any(|own| scope.touches(&own.service)));
    specs
}

fn warning(unchecked: &[String]) -> Option<String> {
    (!unchecked.is_empty())
        .then(|| format!("cannot look for data of Docker Compose on {}", unchecked.join(", ")))
}

impl Lookout {
    /// Decides whether a deploy must look. It warns of the nodes that cannot be asked.
    pub fn plan(
        cx: &MethodContext,
        view: &View,
        app: &AppRow,
        (request, resolved): (&Request, &Resolved),
        warnings: &mut Warnings,
    ) -> Result<Option<Self>> {
        let specs = deployed_specs(resolved, &request.scope);
        if gate::chooses_data(request)
            || request.cause != Cause::Up
            || app.is_disposable()
            || specs.iter().all(|spec| spec.task.image.is_none())
            || !Wanted::of(&cx.context, view, app, &specs, &request.document.volumes)?.lacks_data()
        {
            return Ok(None);
        }

        let (mut nodes, mut unchecked) = (Vec::new(), Vec::new());
        for node in survey::nodes(cx, view, &app.tenant, None)? {
            if node.can_be_asked() {
                nodes.push(node.id.key());
            } else {
                unchecked.push(format!("{} ({})", node.name, survey::NOT_CONNECTED));
            }
        }
        warnings.extend_harmless(warning(&unchecked));
        Ok((!nodes.is_empty()).then(|| Self { nodes, ..Self::default() }))
    }
}

pub(crate) fn step(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }
    let mut running = Running::of(step, tx)?;
    let Some(lookout) = running.deploy.lookout.take() else { return Ok(Outcome::Done) };

    if !lookout.is_answered {
        let key = numbered(&running.app.key(), running.deploy.version);
        if tx.view().work(KIND, &key).is_none() {
            tx.enqueue(KIND, &key)?;
        }
        step.poll_within(POLL_MS);
        return Ok(Outcome::Waiting);
    }

    if let Some((project, node)) = &lookout.found {
        let Error { detail, hint, .. } =
            gate::refuse_for_compose(&running.app, project, node, true);
        return Ok(Outcome::Failed(format!("{detail}; {}", hint.unwrap_or_default())));
    }
    if let Some(warning) = warning(&lookout.unchecked) {
        step.warn(Warning::Harmless, warning);
    }
    running.save(tx)?;
    Ok(Outcome::Done)
}

fn open_question(deploy: &DeployRow) -> Option<&Lookout> {
    deploy.lookout.as_ref().filter(|lookout| !lookout.is_answered)
}

/// Asks the nodes for the deploy with this key, unless that has its answer or is gone.
async fn answer(cx: &Context, view: &View, key: &str) -> Result<Option<Lookout>> {
    let app_key = key.rsplit_once('/').map_or("", |(app, _)| app).to_owned();
    let found = APPS.get(view, &app_key)?.zip(DEPLOYS.get(view, &key.to_owned())?);
    let Some((app, deploy)) = found.map(|(app, deploy)| (app.value, deploy.value)) else {
        return Ok(None);
    };
    let Some(question) = open_question(&deploy) else { return Ok(None) };

    let document = app.document(view, deploy.version)?.unwrap_or_default();
    let specs =
        deployed_specs(&Resolver::of(&document, &app, deploy.network).all()?, &deploy.scope);
    let wanted = Wanted::of(cx, view, &app, &specs, &document.volumes)?;
    let mut nodes = Vec::new();
    for id in &question.nodes {
        nodes.extend(cx.ports.nodes.get()?.find(view, id)?);
    }

    let survey = Survey::take(cx, &nodes, super::search(&app.name, &document, None)).await;
    let found = survey
        .projects
        .iter()
        .find(|(_, project)| wanted.match_with(project).fills_new_volume)
        .map(|(node, project)| (project.name.clone(), node.name.clone()));
    Ok(Some(Lookout { nodes: Vec::new(), is_answered: true, found, unchecked: survey.unchecked }))
}

fn wake_step(cx: &Context, tx: &mut Tx, job: &str) -> Result<()> {
    let jobs = cx.service::<Jobs>()?;
    for (position, step) in (0..).zip(jobs.steps(tx.view(), job)?) {
        if step.kind == STEP {
            jobs.wake(tx, &StepRef { job: job.to_owned(), step: position })?;
        }
    }
    Ok(())
}

/// See the module.
pub(crate) struct AskNodes;

impl Reconciler for AskNodes {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    /// The step queues its key again for as long as it lacks an answer.
    fn keys(&self, _: &View) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let (view, key) = (cx.view(), key.to_owned());
            let answer = answer(&cx.context, &view, &key).await?;
            cx.finish(|tx| {
                if let Some(mut deploy) = tx.get(&DEPLOYS, &key)?
                    && open_question(&deploy).is_some()
                    && answer.is_some()
                {
                    deploy.lookout.clone_from(&answer);
                    tx.put(&DEPLOYS, &key, &deploy)?;
                    wake_step(&cx.context, tx, &deploy.job)?;
                }
                Ok(())
            })
            .await?;
            Ok(Run::Done)
        })
    }
}
