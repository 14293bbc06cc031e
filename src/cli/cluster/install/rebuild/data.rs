//! Restores the volumes and uploads that the rebuilt cluster lacks.
//!
//! Nothing runs with them yet, so this needs no deploy. It therefore also covers workloads outside apps, and changes no spec.

use std::collections::BTreeMap;

use futures::StreamExt;
use palisade_cli::output::{self, Failure, Outcome, Progress, cell};
use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_contract::scope;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    super::wait::POLL,
    decode,
    disposable::DisposableApp,
    get, list,
    responses::{Job, Step},
    scoped,
};

/// How many groups of volumes are restored at a time. Each has a restic process.
const PARALLEL: usize = 4;
const UPLOADS_MAX: usize = 1000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    pub as_of: String,
    lost_volumes: Vec<Group>,
    lost_uploads: Vec<Upload>,
    pub empty_volumes: Vec<String>,
}

/// Volumes that must share a node.
#[derive(Deserialize)]
struct Group {
    tenant: String,
    names: Vec<String>,
    job: Option<String>,
}

/// What has become of a group.
enum Ending {
    Restored,
    /// None of the group is restored, because these volumes of it have no backup.
    NoBackupOf(Vec<String>),
}

#[derive(Deserialize)]
struct Upload {
    tenant: String,
    digest: String,
    name: String,
}

/// What has not been restored.
pub(super) struct Lacks {
    /// A line for each failure.
    pub problems: Vec<String>,
    /// The apps whose data was never meant to come back.
    pub left_out: Vec<DisposableApp>,
    /// The digests of the built images and sent files that no store had.
    pub lost_uploads: Vec<String>,
}

pub(super) async fn restore(client: &Client) -> Outcome<Lacks> {
    let status: Status = get(client, "rebuild").await?;
    let mut disposable = DisposableApp::all(client).await?;
    let problems = restore_uploads(client, &status.lost_uploads).await;
    let still_lost = get::<Status>(client, "rebuild").await?.lost_uploads;
    let lost_uploads = still_lost.into_iter().map(|upload| upload.digest).collect();
    let mut lacks = Lacks { problems, left_out: Vec::new(), lost_uploads };

    // The cluster chooses each backup so that it fits those of the app's other volumes, so it must know them all first.
    let listings = status
        .lost_volumes
        .iter()
        .map(|group| async move { (group, Box::pin(group.without_backup(client)).await) });
    let listed: Vec<_> = futures::stream::iter(listings).buffered(PARALLEL).collect().await;

    let restores = listed.into_iter().map(|(group, lacking)| async move {
        let ending = match lacking {
            Ok(names) if names.is_empty() => Box::pin(group.restore(client)).await,
            other => other.map(Ending::NoBackupOf),
        };
        (group, ending)
    });
    let ended: Vec<_> = futures::stream::iter(restores).buffer_unordered(PARALLEL).collect().await;

    for (group, result) in ended {
        let cause = match result {
            Ok(Ending::Restored) => continue,
            Ok(Ending::NoBackupOf(names)) => {
                let has_them = |app: &DisposableApp| {
                    names.iter().all(|name| app.has_volume(&group.tenant, name))
                };
                lacks.left_out.extend(disposable.extract_if(.., |app| has_them(app)));
                if lacks.left_out.iter().any(has_them) {
                    continue;
                }
                group.no_backup(&names)
            }
            Err(failure) => failure.detail,
        };
        lacks.problems.push(format!("cannot restore {}: {cause}", group.title()));
    }
    Ok(lacks)
}

async fn restore_uploads(client: &Client, uploads: &[Upload]) -> Vec<String> {
    let mut by_tenant: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for Upload { tenant, digest, name } in uploads {
        // One that is in no backup must not stop the others. A workload that needs it says so.
        by_tenant
            .entry(tenant)
            .or_default()
            .push(json!({"digest": digest, "name": name, "optional": true}));
    }

    let mut problems = Vec::new();
    for (tenant, wanted) in by_tenant {
        for batch in wanted.chunks(UPLOADS_MAX) {
            output::say(format!("restoring built images and sent files: {}", batch.len()));
            let ended = run(client, tenant, "upload-restores", json!({ "uploads": batch })).await;
            problems.extend(
                ended.err().map(|failure| format!("cannot restore uploads: {}", failure.detail)),
            );
        }
    }
    problems
}

impl Group {
    fn title(&self) -> String {
        Vec::from_iter(self.names.iter().map(|name| scoped(&self.tenant, name))).join(", ")
    }

    /// Has the cluster read the store. Returns the names of the volumes that have no backup there.
    async fn without_backup(&self, client: &Client) -> Outcome<Vec<String>> {
        let mut lacking = Vec::new();
        for name in self.names.iter().filter(|_| self.job.is_none()) {
            if !self.has_backup(client, name).await? {
                lacking.push(name.clone());
            }
        }
        Ok(lacking)
    }

    async fn restore(&self, client: &Client) -> Outcome<Ending> {
        output::say(format!("restoring {}", self.title()));
        if let Some(job) = &self.job {
            follow(client, job).await?;
        } else if let Some((first, others)) = self.names.split_first() {
            let input = json!({"with": others, "only": true, "switch": true});
            run(client, &self.tenant, &format!("volumes/{}/restore", segment(first)), input)
                .await?;
        }
        Ok(Ending::Restored)
    }

    /// Asks the store, because the restored records are older than the newest backups.
    async fn has_backup(&self, client: &Client, name: &str) -> Outcome<bool> {
        let (path, tenant) =
            (format!("volumes/{}/backups", segment(name)), scope::label(&self.tenant));
        run(client, &self.tenant, &format!("{path}/refresh"), json!({})).await?;

        match client.call(Call::get(format!("{BASE}/{path}")).query("tenant", tenant)).await {
            Err(error) if error.is("NOT_FOUND") => Ok(false),
            response => Ok(response.map(|_| true)?),
        }
    }

    fn no_backup(&self, names: &[String]) -> String {
        format!(
            "there is no backup of {}; to start without that data, run `palisade volume rm {} --force --tenant {}`",
            names.join(", "),
            names.join(" "),
            scope::label(&self.tenant)
        )
    }
}

/// Starts a job and follows it.
async fn run(client: &Client, tenant: &str, path: &str, input: Value) -> Outcome {
    let call =
        Call::post(format!("{BASE}/{path}")).query("tenant", scope::label(tenant)).json(input);
    let job: Job = decode(&client.call(call).await?.body)?;
    follow(client, &job.id).await
}

/// Waits until a job has ended, or has switched its volumes. Their instances may need those of another job.
async fn follow(client: &Client, id: &str) -> Outcome {
    let mut progress = Progress::new();
    loop {
        let job: Job = get(client, &format!("jobs/{id}")).await?;
        let steps: Vec<Step> = list(client, &format!("jobs/{id}/steps")).await?;
        if steps.iter().any(Step::has_switched_volumes) || job.has_succeeded() {
            let outputs = steps.iter().flat_map(|step| &step.output);
            for (name, value) in outputs.filter(|(name, _)| name.starts_with("warning")) {
                progress.line(&format!("{name}: {}", cell(value, "")));
            }
            return Ok(());
        }
        if job.finished_at.is_some() {
            let detail = if job.error.is_empty() { "its job was cancelled" } else { &job.error };
            return Err(Failure::new(output::Exit::Error, detail));
        }

        if !job.message.is_empty() {
            let subject = if job.subject.is_empty() { "-" } else { &job.subject };
            progress.update(&format!("{} {subject}: {}", job.template, job.message));
        }
        edge::sleep(POLL * 2).await;
    }
}
