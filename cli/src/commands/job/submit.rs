//! `palisade job submit`.

use std::path::PathBuf;

use palisade_batch::api::GET_SCHEDULE;
use palisade_client::{Answer, BASE, Call, Client, typed};
use serde_json::{Value, json};

use super::follow::Submit;
use crate::{
    Session,
    commands::{
        approval::is_held,
        spec_file::{self, Separate, Spec},
        variables::{Settings, VariableFlags},
        workload::apply,
    },
    output::{self, Failure, Outcome, Table, shown_or_dash, text},
};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Pipeline file (YAML, JSON or TOML), or - for standard input; repeat it to run several in turn
    #[arg(short, long, required = true, value_name = "FILE|-")]
    file: Vec<PathBuf>,
    /// Run it once now; the `overlap` of a stored schedule of that name applies
    #[arg(long)]
    now: bool,
    /// Why you run it, which `job show` prints
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    variables: VariableFlags,
    #[command(flatten)]
    submit: Submit,
}

/// The only document of a file.
struct JobFile {
    spec: Spec,
    /// The document before substitution, if it declares variables.
    template: Option<Value>,
}

impl Args {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let files = read(session, &self.file, &self.variables.read()?, &self.submit)?;
        for file in session.each(&files) {
            run_file(session, file, self.now, self.reason.as_deref(), &self.submit).await?;
        }
        Ok(())
    }
}

/// The document of each file, with the defaults of its variables.
pub(in crate::commands) fn documents(
    session: &Session,
    files: &[PathBuf],
    submit: &Submit,
) -> Outcome<Vec<Spec>> {
    Ok(read(session, files, &Settings::new(), submit)?.into_iter().map(|file| file.spec).collect())
}

/// Reads all files before any is sent, so that a typing error starts nothing. Each gets the tenant of the command line.
fn read(
    session: &Session,
    paths: &[PathBuf],
    settings: &Settings,
    submit: &Submit,
) -> Outcome<Vec<JobFile>> {
    let mut files = Vec::new();
    for (path, separate) in paths.iter().zip(spec_file::read_apart(paths, settings)?) {
        let Separate { mut specs, template } = separate;
        let (Some(mut spec), true) = (specs.pop(), specs.is_empty()) else {
            let detail = format!("{} contains more than one document", path.display());
            return Err(Failure::usage(detail).hint("a job takes one; put each in its own file"));
        };
        apply::own(session, submit.whose.tenant.as_deref(), &mut spec)?;
        files.push(JobFile { spec, template });
    }
    Ok(files)
}

/// Stores a schedule, with its template if it has one. `call` has no body yet.
async fn put_schedule(
    client: &Client,
    call: Call,
    file: &JobFile,
    mut pipeline: Value,
) -> Outcome<Answer> {
    let origin = &file.spec.origin;
    if let Some(template) = &file.template {
        // The cluster takes the steps from the template, as it does for each `schedule run`.
        pipeline["steps"] = json!([]);
        pipeline["template"] = template.clone();
    }
    apply::send(client, origin, call.json(pipeline)).await
}

async fn run_file(
    session: &Session,
    file: &JobFile,
    now: bool,
    reason: Option<&str>,
    submit: &Submit,
) -> Outcome {
    let (mut value, origin) = (file.spec.value.clone(), &file.spec.origin);
    if let Some((fields, reason)) = value.as_object_mut().zip(reason) {
        fields.insert("reason".to_owned(), reason.into());
    }
    if let Some(fields) = value.as_object_mut().filter(|_| now) {
        fields.remove("schedule");
        fields.remove("template");
    }
    let client = session.client()?;
    let name = text(&value, "/name").filter(|name| palisade_contract::id::is_name(name));
    // Without a valid name, the other route reports what is wrong with the file.
    let Some(name) = name.filter(|_| !value["schedule"].is_null()) else {
        let call = Call::post(format!("{BASE}/jobs")).json(value).dry_run(submit.dry_run);
        submit.check(&client, &call).await?;
        let job = apply::send(&client, origin, call).await?.body;
        return submit.announce_and_wait(session, &client, &job).await;
    };
    let call = Call::put(format!("{BASE}/schedules/{name}")).dry_run(submit.dry_run);
    let answer = put_schedule(&client, call, file, value.clone()).await?;
    if is_held(session, &answer, submit.no_wait).await? {
        return Ok(());
    }
    let record = typed::read(GET_SCHEDULE, answer.body)?;
    let done = match record.paused {
        true => "applied; it stays paused until you run `palisade schedule resume`".to_owned(),
        false => {
            format!("applied; the next run is at {}", shown_or_dash(record.next_run_at.as_ref()))
        }
    };
    let layout = output::Layout::new("schedule", |_, _| Table::default(), output::name_or_id);
    session.print_change(&layout, &record.body, name, &done, submit.dry_run)
}
