//! `apps.pull`: a job that fetches images for an app's next deploy. It changes nothing that runs.

use palisade_contract::{
    Check, MethodContext, Problems, Result,
    id::{NAME_RULE, is_name},
};
use palisade_jobs::{JobRecord, JobRequest, Jobs, StepSpec};
use palisade_state::Tx;
use palisade_workloads::{
    spec::WorkloadSpec,
    task::{OneOff, with_default_limits},
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use crate::{
    document::{Document, Network, StepEntry, Written},
    pulled::{self, Fetching},
    resolve::Resolver,
};

/// Input of `apps.pull`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct PullAppImages {
    /// The app's name. It need not exist yet.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// Workloads and one-off steps, under their short names. A node that could run each one pulls its image.
    services: Vec<Written<WorkloadSpec>>,
    /// Those of the services that are skipped if an earlier pull of their image still waits for a deploy.
    #[serde(default)]
    if_missing: Vec<String>,
}

impl Check for PullAppImages {
    fn check(&self, _: &str, problems: &mut Problems) {
        if !self.tenant.is_empty() && !is_name(&self.tenant) {
            problems.add("/tenant", format!("must be {NAME_RULE}"));
        }
        if !is_name(&self.app) {
            problems.add("/app", format!("must be {NAME_RULE}"));
        }
        let has_image = |spec: &Written<WorkloadSpec>| spec.value["task"]["image"].is_string();
        if self.services.is_empty() || !self.services.iter().all(has_image) {
            problems.add("/services", "must list at least one service, each with `task.image`");
        }
    }
}

pub(crate) fn pull(cx: &MethodContext, tx: &mut Tx, input: PullAppImages) -> Result<JobRecord> {
    let PullAppImages { app, tenant, services, if_missing } = input;
    cx.context.ports.tenant_open(tx, &tenant)?;

    let entries = services.into_iter().map(|spec| StepEntry {
        spec,
        retries: None,
        timeout: None,
        only_in: None,
    });
    let document = Document { steps: entries.collect(), ..Document::default() };
    let resolver = Resolver::new(&document, &tenant, &app, Network::Node);
    let mut problems = Problems::default();
    document.check(&app, &mut problems);
    std::mem::take(&mut problems).into_result()?;
    resolver.check(&mut problems);
    problems.into_result()?;

    let mut steps = Vec::new();
    for mut item in resolver.all()?.steps {
        palisade_workloads::exemptions::admit(tx.view(), &mut item.spec, None)?;
        let spec = with_default_limits(tx.view(), item.spec)?;
        crate::access::admit_pull(cx, tx, &app, &spec)?;
        OneOff::new(&spec).admit(&cx.context, tx)?;
        let service = item.member.service;
        let fetching =
            Fetching { app: app.clone(), if_missing: if_missing.contains(&service), service, spec };
        steps.push(StepSpec::new(&fetching.service, pulled::FETCH).input(json!(fetching)));
    }

    pulled::forget_expired(tx, &tenant)?;
    let mut request = JobRequest::new("app-pull", &app, steps)?;
    request.tenant.clone_from(&tenant);
    request.created_by.clone_from(&cx.principal.name);
    cx.context.service::<Jobs>()?.submit(&cx.context, tx, request)
}
