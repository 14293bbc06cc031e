//! `palisade app restore`.

mod foreign;
mod moments;
mod uploads;
mod whole;

use std::{collections::BTreeMap, path::PathBuf};

use palisade_client::{Call, Client};
use palisade_plan::volume_names::is_aside;
use serde_json::json;

use self::{uploads::Uploads, whole::Whole};
use super::{
    Named,
    responses::{Job, parse, printable},
    rollback::{Choice, Consent, WithData},
    snapshots::selector::Selector,
    status::Apps,
    target::Target,
    wait::Wait,
};
use crate::{
    Session,
    commands::{
        job::{
            follow,
            volumes::{path, say_outputs},
        },
        node::print_change,
        responses::{KnownBackups, Volume, decode},
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// Flags of `app restore`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("data").multiple(true)))]
pub(super) struct Restore {
    #[command(flatten)]
    named: Named,
    /// Return to a snapshot's deploy and data: its id, or the newest at or before a local time such as '2027-01-04 14:00'
    #[arg(long, value_name = "ID|TIME", group = "data", conflicts_with_all = ["store", "node", "only"])]
    to: Option<Selector>,
    /// Bring the app from the backups of the cluster that has this recovery file; they are only read
    #[arg(long, value_name = "FILE", group = "data", conflicts_with_all = ["store", "node", "only"])]
    recovery_file: Option<PathBuf>,
    /// With --to or --recovery-file, also run that deploy's one-off steps, such as migrations
    #[arg(long, requires = "data")]
    run_steps: bool,
    /// With --to or --recovery-file, return once the cluster has accepted the change
    #[arg(long, requires = "data")]
    no_wait: bool,
    #[command(flatten)]
    consent: Consent,
    /// The store [default: for each volume, the one with its last backup]
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
    /// The node [default: each volume's if it is connected, or else one that suits its instances]
    #[arg(long)]
    node: Option<String>,
    /// Restore only the app's volumes, even if others were backed up together with them
    #[arg(long)]
    only: bool,
    /// Show what would happen without changing any volume
    #[arg(long)]
    dry_run: bool,
}

/// What the volumes of one job have in common. Those that are mounted together are on one node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Origin {
    node: String,
    store: String,
}

/// The stores, as one tenant sees them.
struct Stores<'a> {
    session: &'a Session,
    client: &'a Client,
    whose: Whose,
    wanted: Option<String>,
}

impl Restore {
    pub async fn run(self, session: &Session) -> Outcome {
        let client = &session.client()?;
        let target = self.named.clone().target()?;
        let wait = Wait { no_wait: self.no_wait, dry_run: self.dry_run };
        if let Some(file) = &self.recovery_file {
            let request =
                WithData { target, run_steps: self.run_steps, consent: self.consent, wait };
            return foreign::restore(session, client, request, file, self.to).await;
        }
        if let Some(selector) = self.to {
            let choice = Choice::Snapshot(selector.id(client, &target).await?);
            let request =
                WithData { target, run_steps: self.run_steps, consent: self.consent, wait };
            return request.run(session, client, choice).await;
        }

        self.newest_backups(session, client, &target).await
    }

    /// Restores each volume's newest backup under the present deploy.
    async fn newest_backups(self, session: &Session, client: &Client, target: &Target) -> Outcome {
        let app = target.read(client).await?;
        let stores = Stores { session, client, whose: app.whose(), wanted: self.store.clone() };
        let uploads = Uploads::of_app(client, &stores.whose, &app).await?;
        let has_only_uploads = app.volumes.is_empty() && !uploads.is_empty();
        let batches = stores.batches(app.volumes).await?;
        let calls = self.check(&stores, &batches).await?;

        let choice = json!({ "store": self.store, "node": self.node, "only": self.only });
        let whole =
            if calls.is_empty() { None } else { Whole::prepare(client, target, choice).await? };
        let version = whole.as_ref().and_then(Whole::deploy).unwrap_or(app.version);
        if moments::warn(&stores, target, version, &batches).await? && !self.dry_run {
            self.consent.confirm().await?;
        }

        if self.dry_run {
            uploads.preview(client, &stores.whose).await?;
        } else {
            // The data comes back even if an image does not, because `up` can build that again.
            let lack = uploads.restore(session, client, &stores.whose).await?;
            if let Some(lack) = &lack {
                output::say(format!("warning: {}", lack.detail));
            }

            match whole.filter(|_| lack.is_none()) {
                Some(whole) => whole.run(session, client, target).await?,
                None => restore_by_node(session, client, calls).await?,
            }
            if lack.is_some() {
                let data = if batches.is_empty() { "" } else { " has its data back, but" };
                let detail = format!("app {}{data} lacks built images or sent files", app.name);
                return Err(Failure::new(Exit::Error, detail)
                    .hint("run `palisade up` in the app's project to send them again"));
            }
        }
        if batches.is_empty() && !has_only_uploads {
            let detail = format!("no volume of app {} has a backup", app.name);
            return Err(Failure::new(Exit::NotFound, detail)
                .hint("`palisade volume-store show NAME` lists what a store has"));
        }

        let volumes = Vec::from_iter(batches.into_values().flatten());
        let result = json!({ "name": app.name, "tenant": app.tenant, "volumes": volumes });
        print_change::<Apps>(session, &result, "-", "restored", self.dry_run)
    }

    /// Fails unless each batch can be restored. Returns the calls that restore them separately.
    async fn check(
        &self,
        stores: &Stores<'_>,
        batches: &BTreeMap<Origin, Vec<String>>,
    ) -> Outcome<Vec<Call>> {
        let mut calls = Vec::new();
        for (origin, names) in batches {
            let Some((first, others)) = names.split_first() else { continue };
            let input = json!({ "with": others, "store": origin.store, "node": self.node, "only": self.only, "switch": true });
            let call = stores.whose.say(Call::post(path(first, "restore")).json(input));
            let job: Job = parse(&stores.client.call(call.clone().dry_run(true)).await?.body)?;
            if self.dry_run {
                output::say(format!("would restore {}", printable(&job.subject)));
            }
            calls.push(call);
        }
        Ok(calls)
    }
}

/// Restores the volumes of an app that cannot be deployed now.
async fn restore_by_node(session: &Session, client: &Client, calls: Vec<Call>) -> Outcome {
    // A job waits for its instances to be healthy, and those may need another job's.
    let mut jobs = Vec::new();
    for call in calls {
        jobs.push(follow::submitted(session, client.call(call).await?)?);
    }
    for job in &jobs {
        follow::wait(session, client, job).await?;
        say_outputs(client, job).await?;
    }
    Ok(())
}

impl Stores<'_> {
    /// The names of the volumes that have backups, for each job.
    async fn batches(&self, mut volumes: Vec<Volume>) -> Outcome<BTreeMap<Origin, Vec<String>>> {
        volumes.retain(|volume| !is_aside(&volume.name) && !volume.is_deleting());

        let mut batches: BTreeMap<Origin, Vec<String>> = BTreeMap::new();
        for Volume { name, node_name, .. } in volumes {
            match self.find(&name).await? {
                Some(store) => {
                    batches.entry(Origin { node: node_name, store }).or_default().push(name)
                }
                None => {
                    output::say(format!("warning: volume {name} has no backup, and stays as it is"))
                }
            }
        }
        Ok(batches)
    }

    /// The store to restore a volume from. A restored cluster may be older than the volume's first backup.
    async fn find(&self, volume: &str) -> Outcome<Option<String>> {
        if let Some(store) = self.known(volume).await? {
            return Ok(Some(store));
        }
        let refresh =
            Call::post(path(volume, "backups/refresh")).json(json!({ "store": self.wanted }));
        let job = self.client.call(self.whose.say(refresh)).await?.body;
        follow::wait(self.session, self.client, &job).await?;
        self.known(volume).await
    }

    async fn known(&self, volume: &str) -> Outcome<Option<String>> {
        let body = match self.client.call(self.whose.say(Call::get(path(volume, "backups")))).await
        {
            Err(error) if error.is("NOT_FOUND") => return Ok(None),
            response => response?.body,
        };
        let known: KnownBackups = decode(&body)?;
        let mut stores = known.default_store.into_iter().chain([known.store]);
        Ok(stores.find(|store| self.wanted.as_ref().is_none_or(|wanted| wanted == store)))
    }
}
