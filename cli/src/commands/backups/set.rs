//! `palisade cluster backups set`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_node_config::volumes::provider_warning;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    recovery_file::{RecoveryFile, random_key},
    report::{Report, Setting, fetch, path, read_state},
};
use crate::{
    commands::job::follow::pause,
    output::{self, Exit, Failure, Outcome},
};

/// How long a command waits for a backup of the state, unless it has `--timeout`.
pub(super) const WAIT_LIMIT: Duration = Duration::from_secs(600);
const FILE_NAME: &str = "palisade-recovery.json";
const SHARED: &str = "this store has backups of another cluster. This one never deletes or overwrites them, \
                      and cannot back up a volume of the same name unless it has the same password. Unless it replaces \
                      that cluster, run `palisade cluster backups set URL` with a prefix of its own";

/// Flags of `cluster backups set`.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Set {
    /// `s3:https://HOST/BUCKET/PREFIX` with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a shared directory [default: unchanged]
    url: Option<String>,
    /// A cron expression, or an alias such as @daily [default: unchanged; at first, 03:00 each night]
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// The schedule's time zone, such as Europe/Berlin [default: unchanged; at first, UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// `pause` holds an app briefly and takes its volumes at one moment; `stop` stops its instances [default: unchanged; at first, pause]
    #[arg(long, value_parser = ["pause", "stop"])]
    consistency: Option<String>,
    /// Test the backup of each small app weekly, as `app verify` does [default: unchanged; at first, weekly]
    #[arg(long, value_name = "WHEN", value_parser = ["weekly", "off"])]
    verify: Option<String>,
    /// The file for the keys that a restore needs; one that exists keeps its keys [default: in recovery/ beside the context file]
    #[arg(long, value_name = "FILE", requires = "url")]
    recovery_file: Option<PathBuf>,
    /// Encrypt later backups of the state with the key of a new recovery file
    #[arg(long, requires = "url")]
    new_key: bool,
    /// Check the request without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// The default recovery file is beside it.
    #[arg(skip)]
    pub context_file: PathBuf,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Checks the syntax of a store's URL, and that the environment has its credentials. It contacts nothing.
///
/// # Errors
/// The URL is invalid, or the credentials are missing.
pub fn check_url(url: &str) -> Outcome {
    RecoveryFile::default().point_at(url, &variable)
}

/// Turns the cluster's backups on, and waits for one of its state. It is safe to repeat, and prints only messages.
///
/// # Errors
/// The cluster refuses the setting, the recovery file cannot be written, or the backup fails.
pub async fn turn_on(client: &Client, url: &str, recovery_file: &Path) -> Outcome {
    let set = Set {
        url: Some(url.to_owned()),
        recovery_file: Some(recovery_file.to_owned()),
        ..Set::default()
    };
    set.apply(client, WAIT_LIMIT).await?;
    output::say(Report::read(client).await?.page().trim_end());
    Ok(())
}

impl Set {
    /// Changes the setting, and waits for the backup of the state that follows.
    pub async fn apply(&self, client: &Client, limit: Duration) -> Outcome {
        if let Some(url) = &self.url {
            return self.connect(client, url, limit).await;
        }
        let input = self.with_options(json!({}));
        let _: Setting =
            fetch(client, Call::put(path("")).json(input).dry_run(self.dry_run)).await?;
        if self.dry_run { Ok(()) } else { await_state(client, limit).await }
    }

    /// Adds the fields that need no URL.
    fn with_options(&self, mut input: Value) -> Value {
        input["schedule"] = json!(self.schedule);
        input["timeZone"] = json!(self.time_zone);
        input["verify"] = json!(self.verify.as_ref().map(|when| when == "weekly"));
        input["consistency"] = json!(self.consistency);
        input
    }

    async fn connect(&self, client: &Client, url: &str, limit: Duration) -> Outcome {
        let present: Setting = fetch(client, Call::get(path(""))).await?;
        let file_path = &self.file_path(&present.lineage);
        let saved = self.saved(file_path, &present.lineage)?;
        let mut file = saved.clone().unwrap_or_else(|| RecoveryFile {
            lineage: present.lineage,
            state_key: random_key(),
            ..RecoveryFile::default()
        });
        file.point_at(url, &variable)?;

        let password = file.password.clone().unwrap_or_else(random_key);
        let input = self.with_options(json!({
            "url": url, "region": file.region, "accessKeyId": file.access_key_id,
            "secretAccessKey": file.secret_access_key, "password": password, "stateKey": file.state_key,
            "newKey": self.new_key,
        }));
        let call = || Call::put(path("")).json(input.clone());
        let planned: Setting = fetch(client, call().dry_run(true)).await?;
        if let Some(warning) = provider_warning(url) {
            output::warn(output::Harmless, warning);
        }
        if self.dry_run {
            return Ok(());
        }
        file.region = Some(planned.region).filter(|region| !region.is_empty());
        if planned.uses_password {
            file.password = Some(password);
        }

        // A key is on disk before anything is encrypted with it. A file that leads to backups changes only once the
        // new URL and credentials have one.
        if saved.is_none() {
            file.save(file_path)?;
            output::say(format!(
                "wrote {}. Keep a copy outside the cluster and your projects, for example in a password manager: a restore \
                 needs it, and it opens all data and secrets",
                file_path.display()
            ));
        }
        client.call(call()).await?;
        await_state(client, limit).await?;
        if saved.is_some_and(|saved| saved != file) {
            file.save(file_path)?;
            output::say(format!("updated {}; replace your copies of it", file_path.display()));
        }
        if read_state(client).await?.is_some_and(|state| state.shared) {
            output::warn(output::Harmless, SHARED);
        }
        await_check(client, &planned.store, limit).await
    }

    fn file_path(&self, lineage: &str) -> PathBuf {
        if let Some(named) = &self.recovery_file {
            return named.clone();
        }

        // Release 0.5.0 wrote it into the working directory.
        let here = Path::new(FILE_NAME);
        if RecoveryFile::read(here).is_ok_and(|file| file.lineage == lineage) {
            return here.to_owned();
        }
        self.context_file.with_file_name("recovery").join(segment(lineage)).join(FILE_NAME)
    }

    /// This cluster's recovery file, if it exists.
    fn saved(&self, file_path: &Path, lineage: &str) -> Outcome<Option<RecoveryFile>> {
        if !file_path.exists() {
            return Ok(None);
        }
        let saved = RecoveryFile::read(file_path)?;
        if saved.lineage != lineage {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{} belongs to another cluster", file_path.display()),
            )
            .hint(
                "keep it under another name, and give this cluster a bucket or prefix of its own",
            ));
        }
        if self.new_key {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{} already has a key", file_path.display()),
            )
            .hint("keep it for the earlier backups, and name a new file with --recovery-file"));
        }
        Ok(Some(saved))
    }
}

async fn await_state(client: &Client, limit: Duration) -> Outcome {
    let start = edge::now();
    while start.elapsed() < limit {
        let Some(state) = read_state(client).await? else {
            return Err(Failure::new(
                Exit::Conflict,
                "the cluster's backups were turned off meanwhile",
            ));
        };
        if !state.pending {
            let Some(failure) = state.failure else { return Ok(()) };
            let detail = format!(
                "backups are on, but that of the cluster's state failed: {}",
                failure.error
            );
            return Err(Failure::new(Exit::Error, detail).hint(
                "check the bucket, its key and AWS_REGION, or that the replicas can write to the directory; then run \
                 `palisade cluster backups set URL` again",
            ));
        }
        pause(start).await;
    }
    Err(Failure::new(Exit::TimedOut, "the backup of the cluster's state has not ended yet")
        .hint("see `palisade cluster backups show`"))
}

/// Waits until a node has tried the store.
async fn await_check(client: &Client, store: &str, limit: Duration) -> Outcome {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Store {
        check_job: Option<String>,
        check_error: Option<String>,
    }

    let start = edge::now();
    while start.elapsed() < limit {
        let record: Store =
            fetch(client, Call::get(format!("{BASE}/volume-stores/{}", segment(store)))).await?;
        if let Some(error) = record.check_error {
            output::warn(
                output::NotHonoured,
                format!(
                    "store {store} failed its check on a node: {error}; fix that, and run this command again"
                ),
            );
            return Ok(());
        }
        if record.check_job.is_none() {
            return Ok(());
        }
        pause(start).await;
    }
    output::warn(
        output::Harmless,
        format!("no node has checked store {store} yet; see `palisade doctor`"),
    );
    Ok(())
}
