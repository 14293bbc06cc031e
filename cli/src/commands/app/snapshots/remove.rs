//! `palisade app rm-snapshot`.

use palisade_client::{Call, Client, segment};
use serde_json::{Value, json};

use super::{print_id, record};
use crate::{
    Session,
    commands::{
        app::{Named, status::Apps, target::Target},
        job::follow,
        node::print_change,
    },
    output::{self, Failure, Format, Outcome},
    session::Whose,
};

/// Flags of `app rm-snapshot`.
#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Remove {
    /// Ids from `palisade app snapshots`
    #[arg(required = true, value_name = "ID")]
    snapshots: Vec<String>,
    /// Name of the app [default: the one in this directory]
    #[arg(long, env = "PALISADE_APP", hide_env_values = true, value_name = "NAME")]
    app: Option<String>,
    #[command(flatten)]
    whose: Whose,
    /// Also delete their backups from the store
    #[arg(long)]
    backups: bool,
    /// Destroy them at once, also if they are in the trash; this needs a cluster admin, and cannot be undone
    #[arg(long)]
    purge: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Remove {
    pub async fn run(self, session: &Session) -> Outcome {
        let target = Named { app: self.app.clone(), whose: self.whose.clone() }.target()?;
        let client = session.client()?;
        let all = record::read(&client, &target).await?.value;
        let listed = Vec::from_iter(all.snapshots.into_iter().chain(all.trash));
        let find = |id: &String| listed.iter().find(|snapshot| snapshot.id == *id);

        // What a restore has set aside holds earlier snapshots, and is refused while they exist.
        let mut ids = self.snapshots.clone();
        ids.sort_by_key(|id| find(id).map(record::taken_at));
        for id in &ids {
            let job = self.delete(session, &client, &target, id).await?;
            let mut volumes = find(id).into_iter().flat_map(|snapshot| &snapshot.volumes);
            let has_backups = !self.backups && volumes.any(|volume| volume.backup.is_some());
            if has_backups {
                output::say(format!(
                    "note: the backups of snapshot {id} stay; add --backups to delete them too"
                ));
            }

            let trash = record::read(&client, &target).await?.value.trash;
            if trash.iter().any(|snapshot| snapshot.id == *id) && !self.dry_run {
                output::say(format!(
                    "note: snapshot {id} is in the trash for 48 hours; `palisade app restore {} --to {id}` returns to it",
                    target.argument()
                ));
            }

            match session.format() {
                Format::Name => print_id(id)?,
                format @ (Format::Json | Format::Yaml) => {
                    let record = json!({ "id": id, "backups": self.backups });
                    output::data(output::render_value(format, &record)?.as_bytes())?;
                }
                Format::Table | Format::Wide => {
                    let app = json!({ "name": target.name, "tenant": job["tenant"] });
                    let from = if has_backups { " from its nodes" } else { "" };
                    let done = format!("snapshot {id} deleted{from}");
                    print_change::<Apps>(session, &app, "-", &done, self.dry_run)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the job, which has ended unless this is a dry run.
    async fn delete(
        &self,
        session: &Session,
        client: &Client,
        target: &Target,
        id: &str,
    ) -> Outcome<Value> {
        let path = format!("{}/snapshots/{}", target.own_path(client).await?, segment(id));
        let call = Call::delete(path)
            .query_some("backups", self.backups.then_some("true"))
            .query_some("purge", self.purge.then_some("true"));
        let answer = match client.call(target.whose.say(call).dry_run(self.dry_run)).await {
            Err(error) if error.is("NOT_FOUND") => {
                return Err(Failure::from(error)
                    .hint(format!("`palisade app snapshots {}` lists them", target.argument())));
            }
            response => response?,
        };

        let job = follow::submitted(session, answer)?;
        if !self.dry_run {
            follow::wait(session, client, &job).await?;
        }
        Ok(job)
    }
}
