//! Has a node get a deploy's images before anything stops for them, in a take-over and in a restore.

use palisade_contract::{
    Context, Error, Result,
    node::{InstancePhase, Node},
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{Outcome, Step, StepSpec};
use palisade_state::{Tx, View};
use palisade_workloads::{
    apps::{self, take_over::prepare_on},
    spec::WorkloadSpec,
};
use serde_json::json;

use super::Running;
use crate::{
    records::{AppRow, Kind},
    resolve::Resolved,
};

pub const PROVE: &str = "app.proveImage";

pub fn service(spec: &WorkloadSpec) -> &str {
    spec.app.as_ref().map_or(&spec.name, |own| &own.service)
}

/// A step of this kind for each image of the workloads and one-off steps whose short names pass a test.
pub fn steps(resolved: &Resolved, kind: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<StepSpec> {
    let (mut steps, count) = (Vec::new(), resolved.workloads.len() + resolved.steps.len());
    for (position, spec) in resolved.specs().iter().enumerate().take(count) {
        if !is_wanted(service(spec)) {
            continue;
        }
        let mut add = |name: &str, companion: Option<usize>| {
            let step = StepSpec::new(format!("{name}:{}", service(spec)), kind);
            steps.push(step.input(json!((position, companion))));
        };
        if spec.task.image.is_some() {
            add("image", None);
        }
        for (number, companion) in spec.init.iter().chain(&spec.sidecars).enumerate() {
            if companion.image.is_some() {
                add(&format!("image-{number}"), Some(number));
            }
        }
    }
    steps
}

/// The spec of one of [`steps`], and the position of its companion if the image is that one's.
fn wanted(step: &Step<'_>, tx: &Tx, running: &Running) -> Result<(WorkloadSpec, Option<usize>)> {
    let (position, companion): (usize, _) = step.input()?;
    let spec = running.resolver(&running.document(tx)?).all()?.specs().into_iter().nth(position);
    Ok((spec.ok_or_else(|| Error::internal("the document has no such member"))?, companion))
}

/// Polls one of [`steps`] on a node.
pub(crate) fn get_on(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    node: &Node,
) -> Result<Outcome> {
    let (spec, companion) = wanted(step, tx, running)?;
    let digest = running.deploy.digests.get(service(&spec)).map_or("", String::as_str);
    prepare_on(step, tx, node, (&spec, digest), companion)
}

/// Fails a restore whose image is gone, while that costs nothing. It does so only if the app serves, because data must be
/// recoverable without the image.
pub fn prove(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let running = Running::of(step, tx)?;
    let (spec, _) = wanted(step, tx, &running)?;

    let node = match step.process(tx)? {
        Some(pull) => step.cx.ports.nodes.get()?.find(tx.view(), &pull.node_name)?,
        None => serving_node(step.cx, tx.view(), &running.app, &spec.name)?,
    };
    let Some(node) = node else { return Ok(Outcome::Done) };
    let outcome = get_on(step, tx, &running, &node)?;
    Ok(match outcome {
        Outcome::Failed(why) => Outcome::Failed(format!(
            "{why}; nothing was stopped; make the image available, or run `palisade stop --app {}` first to get the \
             data back without it",
            running.app.argument()
        )),
        other => other,
    })
}

/// A node with a healthy instance of the app, if possible one of this workload.
pub(crate) fn serving_node(
    cx: &Context,
    view: &View,
    app: &AppRow,
    workload: &str,
) -> Result<Option<Node>> {
    let mut members =
        Vec::from_iter(app.members.iter().filter(|member| member.kind == Kind::Workload));
    members.sort_by_key(|member| member.name != workload);

    let nodes = cx.ports.nodes.get()?;
    for member in members {
        let Some(seen) = apps::observe(cx, view, &app.tenant, &member.name)? else { continue };
        for instance in apps::instances(cx, view, &seen.id, usize::MAX)? {
            if instance.status.phase == InstancePhase::Healthy
                && let Some(id) = &instance.node
                && let Some(node) = nodes.find(view, id.as_str())?.filter(Node::applies_its_spec)
            {
                return Ok(Some(node));
            }
        }
    }
    Ok(None)
}
