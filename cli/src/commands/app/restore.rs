//! `palisade app restore`.

mod foreign;
mod plan;
mod uploads;
mod whole;

use std::path::PathBuf;

use palisade_apps::api::RestorePlan;
use palisade_client::typed;
use palisade_client::{Call, Client};
use palisade_jobs::api::GET_JOB;
use palisade_node_config::volume_names::is_aside;
use palisade_volumes::api::LIST_BACKUPS;
use palisade_workloads::api::VolumePhase;
use serde_json::json;

use self::{uploads::Uploads, whole::Whole};
use super::{
    Named,
    responses::printable,
    rollback::{Choice, Consent, WithData},
    snapshots::selector::Selector,
    status::Apps,
    target::Target,
    wait::Wait,
};
use crate::{
    Session,
    commands::{
        job::follow,
        node::print_change,
        responses::Volume,
        volume::{path, say_outputs},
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
    /// Return to a snapshot's deploy and data: its id, or the newest at or before '5m' ago, '23:02' or '2027-01-04 14:00'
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

    /// Restores the newest backups under the present deploy.
    async fn newest_backups(self, session: &Session, client: &Client, target: &Target) -> Outcome {
        let app = target.read(client).await?;
        let stores = Stores { session, client, whose: app.whose(), wanted: self.store.clone() };
        let uploads = Uploads::of_app(client, &stores.whose, &app).await?;
        let plan = stores.plan(target, &app.volumes).await?;
        let volumes = Vec::from_iter(plan.backups.volumes.iter().map(|volume| &volume.name));

        let has_only_uploads = app.volumes.is_empty() && !uploads.is_empty();
        let lacks_backups = volumes.is_empty() && !has_only_uploads;
        // Lost images come back even if no data does.
        if lacks_backups && uploads.lost(client, &stores.whose).await?.is_empty() {
            return Err(plan::without_volumes(&plan, target));
        }

        let call = self.without_deploy(&stores, &plan);
        let mut whole = None;
        if let Some(call) = &call {
            self.check(client, call).await?;
            let choice = json!({ "store": self.store, "node": self.node, "only": self.only });
            whole = Whole::prepare(client, target, choice).await?;
        }
        let has_warned = plan::print(&plan, client, target).await?;
        if has_warned && !self.dry_run {
            self.consent.confirm().await?;
        }

        let mut done = "restored".to_owned();
        if self.dry_run {
            uploads.preview(client, &stores.whose).await?;
        } else {
            // The data comes back even if an image does not, because `up` can build that again.
            let lack = uploads.restore(session, client, &stores.whose).await?;
            if let Some(lack) = &lack {
                output::warn(output::NotHonoured, &lack.detail);
            }

            if let Some(whole) = whole.filter(|_| lack.is_none()) {
                done = format!("restored, version {}", whole.run(session, client, target).await?);
            } else if let Some(call) = call {
                restore_volumes(session, client, call).await?;
            }
            if lack.is_some() {
                let data = if volumes.is_empty() { "" } else { " has its data back, but" };
                let detail = format!("app {}{data} lacks built images or sent files", app.name);
                return Err(Failure::new(Exit::Error, detail)
                    .hint("run `palisade up` in the app's project to send them again"));
            }
        }
        if lacks_backups {
            return Err(plan::without_volumes(&plan, target));
        }

        let result = json!({ "name": app.name, "tenant": app.tenant, "volumes": volumes });
        print_change::<Apps>(session, &result, "-", &done, self.dry_run)
    }

    /// The call that switches all volumes of a plan at once, and changes nothing else. `None` if the plan has none.
    fn without_deploy(&self, stores: &Stores<'_>, plan: &RestorePlan) -> Option<Call> {
        let names = Vec::from_iter(plan.backups.volumes.iter().map(|volume| &volume.name));
        let (first, others) = names.split_first()?;
        let input = json!({
            "with": others, "store": self.store, "node": self.node, "only": self.only, "switch": true, "together": true,
        });
        Some(stores.whose.say(Call::post(path(first, "restore")).json(input)))
    }

    /// Fails unless the cluster would accept the call.
    async fn check(&self, client: &Client, call: &Call) -> Outcome {
        let job = typed::read(GET_JOB, client.call(call.clone().dry_run(true)).await?.body)?;
        if self.dry_run {
            output::say(format!("would restore {}", printable(&job.subject)));
        }
        Ok(())
    }
}

/// Restores the volumes of an app that cannot be deployed now.
async fn restore_volumes(session: &Session, client: &Client, call: Call) -> Outcome {
    follow::require_job_readable(client, &call).await?;
    let job = follow::submitted(session, client.call(call).await?)?;
    follow::wait(session, client, &job).await?;
    say_outputs(client, &job).await
}

impl Stores<'_> {
    /// The cluster's plan, once it knows what the stores have. Warns of the volumes that the plan leaves out.
    async fn plan(&self, target: &Target, volumes: &[Volume]) -> Outcome<RestorePlan> {
        let is_live =
            |volume: &&Volume| !is_aside(&volume.name) && volume.phase != VolumePhase::Deleting;
        for volume in volumes.iter().filter(is_live) {
            self.refresh(&volume.name).await?;
        }

        let plan = plan::read(self.client, target, self.wanted.as_deref()).await?;
        for Volume { name, .. } in volumes.iter().filter(is_live) {
            if plan.backups.volumes.iter().all(|planned| planned.name != *name) {
                output::warn(
                    output::Harmless,
                    format!("volume {name} has no backup, and stays as it is"),
                );
            }
        }
        Ok(plan)
    }

    /// Reads the store if it must, because a restored cluster may not know a volume's newest backups, or any of them.
    async fn refresh(&self, volume: &str) -> Outcome {
        let input = match self.known(volume).await? {
            Some((_, false)) => return Ok(()),
            Some((store, true)) => json!({ "store": store, "keepNewer": true }),
            None => json!({ "store": self.wanted }),
        };
        let refresh = Call::post(path(volume, "backups/refresh")).json(input);
        match self.client.call(self.whose.say(refresh)).await {
            // The caller may restore, but not read the store. The plan then warns that it is outdated.
            Err(error) if error.is("ACCESS_DENIED") && self.known(volume).await?.is_some() => {}
            job => follow::wait(self.session, self.client, &job?.body).await?,
        }
        Ok(())
    }

    /// The store that is known to have backups of a volume, and whether that knowledge is outdated.
    async fn known(&self, volume: &str) -> Outcome<Option<(String, bool)>> {
        let body = match self.client.call(self.whose.say(Call::get(path(volume, "backups")))).await
        {
            Err(error) if error.is("NOT_FOUND") => return Ok(None),
            response => response?.body,
        };
        let known = typed::read(LIST_BACKUPS, body)?.value;
        let mut stores = [known.default_store, known.store].into_iter();
        let store = stores.find(|store| self.wanted.as_ref().is_none_or(|wanted| wanted == store));
        Ok(store.map(|store| (store, known.outdated)))
    }
}
