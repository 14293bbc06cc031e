//! The step that runs one batch task, with its retries and its time limit.

use palisade_contract::{Code, Error, InstanceId, Result, node::InstanceSpec, ports::Demand};
use palisade_jobs::{
    Outcome, Retries, Step, StepOutputs,
    process::{Needs, Patience, Phase, Process, Site, TIMED_OUT},
};
use palisade_runner::{OUTPUT_LABEL, OUTPUT_VARIABLE};
use palisade_state::{Tx, View, json::from_value};
use palisade_values::template;
use palisade_workloads::{
    spec::{Span, WorkloadSpec},
    task::{OneOff, with_default_limits},
};
use serde_json::json;

use crate::{
    attach::{self, AttachSpec},
    inputs,
    pipeline::PipelineStep,
    sweep,
    workspace::Workspace,
};

pub(crate) const KIND: &str = "batch.task";
pub(crate) const JOIN: &str = "batch.join";

const RETRY_DELAY_MS: u64 = 1000;
/// The longest that an attempt waits for services to make room on its volume's node.
const CROWDED_MS: u64 = 3_600_000;
/// How often a task checks whether its volumes are free.
const WAIT_POLL_MS: u64 = 2000;

/// Stands for all copies of a task.
pub(crate) fn join(_: &mut Step<'_>, _: &mut Tx) -> Result<Outcome> {
    Ok(Outcome::Done)
}

/// Runs one copy of a pipeline's task, or all of them as a sweep.
pub(crate) fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let (position, index): (usize, u32) = step.input()?;
    let own = from_value::<PipelineStep>(&step.data["steps"][position]).map_err(Error::internal)?;
    let spec = own.spec(step.tenant).ok_or_else(|| Error::internal("the step has no task"))?;
    let name = format!("{}.{}", step.data["name"].as_str().unwrap_or_default(), step.spec.id);
    let mut task = Task::new(spec, name);
    task.mount_workspace(step, &own);
    task.position = Some(position);
    task.count = own.count.unwrap_or(1);
    task.retry_on.clone_from(&own.retry_on);
    (task.retries, task.timeout, task.attach) =
        (own.retries.unwrap_or(0), own.timeout.clone(), own.attach);
    (task.retry_delay, task.step, task.index) = (own.retry_delay.clone(), own.name.clone(), index);
    task.priority = step.data["priority"].as_i64().unwrap_or(0);
    task.interruptible = own.interruptible;
    match step.spec.copies {
        Some(_) => sweep::run(step, tx, &own, task),
        None => task.poll(step, tx),
    }
}

/// A task that a step runs to completion. Start from [`Task::new`] and set the fields that you need.
#[derive(Clone, Debug)]
pub struct Task {
    /// What it runs.
    pub spec: WorkloadSpec,
    /// The name of its instances, after which their volumes are named.
    pub name: String,
    /// The value of `PALISADE_STEP`.
    pub step: String,
    /// The value of `PALISADE_TASK_INDEX`.
    pub index: u32,
    /// The digest that pins its image, unless it is empty.
    pub digest: String,
    /// How often it is tried again.
    pub retries: u32,
    /// The pause before a retry.
    pub retry_delay: Option<Span>,
    /// The time limit of one attempt.
    pub timeout: Option<Span>,
    /// The value of `PALISADE_TASK_COUNT`.
    pub(crate) count: u32,
    /// The position of its step in its pipeline, if it has one.
    position: Option<usize>,
    retry_on: Vec<u8>,
    attach: Option<AttachSpec>,
    has_terminal: bool,
    priority: i64,
    interruptible: bool,
    workspace: Option<Workspace>,
}

impl Task {
    /// A task with one attempt and no time limit.
    #[must_use]
    pub fn new(spec: WorkloadSpec, name: String) -> Self {
        let (step, digest) = (spec.name.clone(), String::new());
        let (retry_delay, timeout, attach) = (None, None, None);
        Self {
            priority: spec.priority,
            interruptible: false,
            workspace: None,
            spec,
            name,
            step,
            index: 0,
            count: 1,
            position: None,
            retry_on: Vec::new(),
            digest,
            retries: 0,
            retry_delay,
            timeout,
            attach,
            has_terminal: false,
        }
    }

    /// Gives it the workspace of the job's run, if the pipeline's step `own` mounts that.
    pub(crate) fn mount_workspace(&mut self, step: &Step<'_>, own: &PipelineStep) {
        let Some(path) = &own.workspace else { return };
        let workspace = Workspace::of_job(&step.reference.job, step.data);
        workspace.mount(&mut self.spec, path);
        self.workspace = Some(workspace);
    }

    /// Makes it wait for a client, which gets all of its standard streams. Only a container can have a terminal.
    pub fn attach(&mut self, has_terminal: bool) {
        (self.attach, self.has_terminal) = (Some(AttachSpec { stdin: true }), has_terminal);
    }

    /// Polls the step that runs it. The step's memo is the time of the next attempt, while it waits for that.
    ///
    /// # Errors
    /// The cluster no longer admits the task, or a record cannot be read or written.
    pub fn poll(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
        if let Some(process) = step.process(tx)? {
            if process.phase != Phase::Ended {
                return self.supervise(step, tx, &process).map(|()| Outcome::Waiting);
            }
            if process.is_interrupted && !process.has_succeeded() {
                step.excuse(tx, &process)?;
                return self.start(step, tx);
            }
            step.output("exitCode", process.exit_code);
            if process.has_not_started
                && step.excuse_failed_start(tx.view(), &self.demand(step, tx.view())?)?
            {
                let Process { node_name, message, .. } = &process;
                let attempt = step.attempts();
                let note = format!(
                    "attempt {attempt} was moved, because {node_name} could not start it: {message}"
                );
                step.output("interruption", note);
                return self.start(step, tx);
            }
            let is_repeated =
                palisade_state::planted::named("step-repeated") && step.attempts() == 1;
            let why = match self.keep_outputs(step, tx, &process)? {
                Ok(()) if process.has_succeeded() && !is_repeated => {
                    step.say(format!("succeeded on {}", process.node_name));
                    return Ok(Outcome::Done);
                }
                Ok(()) => process.message,
                Err(why) => why,
            };
            let retries = self.retry_rule();
            let failures = u32::try_from(step.counted_attempts()).map_err(Error::internal)?;
            let why = retries.explain(failures, &why);
            if !retries.allow(failures, process.exit_code) && !step.cancelling {
                if !process.failure_code.is_empty() {
                    step.output("failureCode", process.failure_code);
                }
                return Ok(Outcome::Failed(why));
            }
            let at_ms = step.memo()?.unwrap_or(step.now_ms + retries.delay_ms);
            step.remember(&at_ms)?;
            step.say(why);
            if !step.cancelling && !step.is_due(at_ms) {
                return Ok(Outcome::Waiting);
            }
        }
        self.start(step, tx)
    }

    pub(crate) fn retry_rule(&self) -> Retries {
        let delay_ms = self.retry_delay.as_ref().map_or(RETRY_DELAY_MS, Span::ms);
        Retries { count: self.retries, exit_codes: self.retry_on.clone(), delay_ms }
    }

    /// Its spec with what the cluster adds.
    fn completed_spec(&self, view: &View) -> Result<WorkloadSpec> {
        let mut spec = with_default_limits(view, self.spec.clone())?;
        spec.mount_written_files(view)?;
        Ok(spec)
    }

    /// What an attempt asks of a node if it avoids none.
    pub(crate) fn demand(&self, step: &Step<'_>, view: &View) -> Result<Demand> {
        let spec = self.completed_spec(view)?;
        OneOff::new(&spec).demand_with_volumes(view, &InstanceId::mint(&*step.cx.rt), &self.name)
    }

    /// Gives a pipeline's task the outputs of earlier steps, and a file for its own. An only step needs no file.
    fn add_outputs(
        &self,
        step: &Step<'_>,
        tx: &mut Tx,
        instance: &mut InstanceSpec,
        is_expanded: bool,
    ) -> Result<()> {
        let Some(position) = self.position else { return Ok(()) };
        if step.data["steps"][1].is_null() {
            instance.env.insert(OUTPUT_VARIABLE.to_owned(), "/dev/null".to_owned());
            return Ok(());
        }
        instance.labels.insert(OUTPUT_LABEL.to_owned(), String::new());
        for (name, value) in inputs::variables(step, tx, position)? {
            instance.env.insert(name, if is_expanded { template::escape(&value) } else { value });
        }
        Ok(())
    }

    /// Stores the outputs of a process that has succeeded. The inner error says why its attempt fails instead.
    fn keep_outputs(
        &self,
        step: &Step<'_>,
        tx: &mut Tx,
        process: &Process,
    ) -> Result<Result<(), String>> {
        let Some(output) = process.output.clone().filter(|_| process.has_succeeded()) else {
            return Ok(Ok(()));
        };
        let mut outputs = StepOutputs::read(tx, &step.reference.job, &self.step)?;
        match outputs.add(self.index, output) {
            Ok(()) => outputs.save(tx).map(Ok),
            refused => Ok(refused),
        }
    }

    fn supervise(&self, step: &mut Step<'_>, tx: &mut Tx, process: &Process) -> Result<()> {
        step.say(process.describe());
        if process.phase == Phase::Placing {
            step.show_waiting();
            if step.attempts() > 1 {
                let demand = self.demand(step, tx.view())?;
                step.review_avoided_nodes(tx, process, &demand, &self.retry_rule())?;
            }
        }
        let limit = self.timeout.as_ref().zip(process.assigned_ms);
        let fits_nowhere = process.phase == Phase::Placing && !process.message.is_empty();
        if step.cancelling {
            step.stop_process(tx, "the job was cancelled")
        } else if fits_nowhere
            && self.attach.is_some()
            && attach::lacks_driver(step.cx, tx.view(), &self.spec)?
        {
            step.stop_process(tx, attach::NO_DRIVER)
        } else if limit.is_some_and(|(limit, since_ms)| step.is_due(since_ms + limit.ms())) {
            step.stop_process(tx, TIMED_OUT)
        } else if fits_nowhere && !self.spec.task.mounts.is_empty() {
            self.limit_wait(step, tx, process)
        } else {
            Ok(())
        }
    }

    /// Ends an attempt that would wait for ever, because services fill the only node that it can use.
    fn limit_wait(&self, step: &mut Step<'_>, tx: &mut Tx, process: &Process) -> Result<()> {
        let limit_ms = self.timeout.as_ref().map_or(CROWDED_MS, Span::ms).min(CROWDED_MS);
        let at_ms = process.requested_ms.unwrap_or(0) + limit_ms;
        if !step.is_due(at_ms) {
            return Ok(());
        }
        step.poll_within(limit_ms);
        let Some(volume) = step.crowded_volume(tx.view(), process)? else { return Ok(()) };
        let tenant = if step.tenant.is_empty() {
            String::new()
        } else {
            format!(" --tenant {}", step.tenant)
        };
        step.stop_process(
            tx,
            &format!(
                "{}; make room there, or run `palisade volume move {volume}{tenant}`",
                process.message
            ),
        )
    }

    /// Starts an attempt, or asks for a runner if its step is a sweep.
    pub(crate) fn start(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
        if step.cancelling {
            return Ok(Outcome::Cancelled);
        }
        if step.attempts() > 0 {
            step.avoid_failed_nodes(tx.view(), &self.demand(step, tx.view())?, &self.retry_rule())?;
        }
        let task = self.completed_spec(tx.view())?;
        // Secrets and the tenant's isolation may have changed since the submit.
        let (task, name) = (OneOff::new(&task), &self.name);
        task.admit_continuing(step.cx, tx, &[&self.spec])?;
        task.check_quota(tx.view())?;
        if let Some(workspace) = &self.workspace {
            workspace.open(step, tx)?;
        }
        let (mut instance, mut options) = task.instance(step.cx, tx.view(), name, &self.digest)?;
        // A rerun keeps the id of the first job, under which the steps that it reuses may have stored their results.
        let (own, first) = (step.reference.job.as_str(), step.data["firstJob"].as_str());
        let variables = [
            ("PALISADE_JOB", first.unwrap_or(own).to_owned()),
            ("PALISADE_RERUN", first.map(|_| own.to_owned()).unwrap_or_default()),
            ("PALISADE_STEP", self.step.clone()),
            ("PALISADE_TASK_INDEX", self.index.to_string()),
            ("PALISADE_TASK_COUNT", self.count.to_string()),
            ("PALISADE_JOB_STATE", json!(step.result).as_str().unwrap_or_default().to_owned()),
            ("PALISADE_ATTEMPT", (step.attempts() + 1).to_string()),
            ("PALISADE_SCHEDULED_AT", step.data["dueAt"].as_str().unwrap_or_default().to_owned()),
        ];
        let variables = variables.into_iter().filter(|(_, value)| !value.is_empty());
        instance.env.extend(variables.map(|(name, value)| (name.to_owned(), value)));
        self.add_outputs(step, tx, &mut instance, options.expand)?;
        let mut demand = task.demand(&instance.id);
        if let Some(attach) = self.attach {
            attach.apply(&self.spec, (&mut instance, &mut options), &mut demand);
        }
        if self.has_terminal {
            options.settings.attaches_terminal = true;
        }
        let site = Site::Placed(Box::new(demand), task.amounts());
        // A runner has no task to wait for until its sweep grants it one.
        let patience = match step.spec.copies {
            Some(_) => Patience::None,
            None => Patience::of_attempt(step.counted_attempts() >= self.retries as usize),
        };
        let needs = Needs {
            patience,
            priority: self.priority,
            interruptible: self.interruptible,
            ..task.needs(name)
        };
        step.show_waiting();
        match step.start_process_with(tx, (instance, options), site, needs) {
            Err(error) if matches!(error.code, Code::QuotaExceeded | Code::Conflict) => {
                step.say(format!("waiting, because {}", error.detail));
                step.poll_within(WAIT_POLL_MS);
            }
            started => started.and_then(|()| step.remember(&()))?,
        }
        Ok(Outcome::Waiting)
    }
}
