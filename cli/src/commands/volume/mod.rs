//! The subcommands of `palisade volume` that start jobs. The workloads module declares the others.

mod copy;

use std::time::Duration;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call, Client, segment, typed};
use palisade_values::duration;
use palisade_volumes::api::LIST_BACKUPS;
use serde_json::{Value, json};

use self::copy::Copy;
use super::job::follow::{self, Submit};
use crate::{
    Global, Session,
    output::{self, Format, Outcome, Table, cell, human},
    session::Whose,
};

/// The subcommands of `volume` that do more than call one method.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Back volumes up now; by default their instances pause or stop for the last pass
    Backup(Backup),
    /// List the backups of a volume
    Backups(Backups),
    /// Restore backups into new volumes
    Restore(Restore),
    /// Give copies to the instances of their volumes, and keep those volumes
    Switch(Switch),
    /// Move a volume and its instances to another node
    Move(Move),
    /// Copy a directory into a new volume, or files out of a volume
    Cp(Copy),
    /// Bring deleted volumes back from the trash
    Undelete(Undelete),
    /// Give a volume's standby copy to its instances
    Promote(Promote),
}

/// Flags of `volume promote`.
#[derive(Debug, clap::Args)]
pub struct Promote {
    /// Name or id, or several if their node has failed; the volumes that are mounted together with one fail over too
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Promote the standby whatever writes it lacks; if the volume's node is lost, make sure first that it is off
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    submit: Submit,
}

/// Flags of `volume undelete`.
#[derive(Debug, clap::Args)]
pub struct Undelete {
    /// Names or ids from `palisade volume ls --deleted`
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    #[command(flatten)]
    submit: Submit,
}

/// Flags of `volume backup`.
#[derive(Debug, clap::Args)]
pub struct Backup {
    /// Names or ids of volumes on one node, to back up at the same moment
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The store [default: that of the workload's `backup`, or else the default one]
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
    /// What keeps the files consistent [default: that of the workload's `backup` or of the cluster's backups, or else stop]
    #[arg(long, value_parser = ["pause", "stop", "commands", "live"])]
    consistency: Option<String>,
    /// Create the repository if it has gone from the store
    #[arg(long)]
    new_repository: bool,
    /// Also destroy the backups that `keep` does not select, even in the trash; this needs a cluster admin, and cannot be undone
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    submit: Submit,
}

/// Flags of `volume backups`.
#[derive(Debug, clap::Args)]
pub struct Backups {
    /// The volume's name or id; it need not exist
    volume: String,
    /// Read the list from the store first, as in a new cluster
    #[arg(long)]
    refresh: bool,
    /// Read the list from this store
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
    #[command(flatten)]
    whose: Whose,
}

/// Flags of `volume restore`.
#[derive(Debug, clap::Args)]
pub struct Restore {
    /// Names or ids of the volumes that were backed up; they need not exist
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The backup [default: the newest that is not doubtful or empty]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// The store [default: the one with the last backup]
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
    /// Restore it for another volume of the tenant
    #[arg(long, value_name = "VOLUME")]
    into: Option<String>,
    /// The node [default: the volume's if it is connected, or else one that suits its instances]
    #[arg(long)]
    node: Option<String>,
    /// Do not restore the volumes that were backed up together with these
    #[arg(long)]
    only: bool,
    /// Give the restored volumes to the instances; the earlier ones are kept
    #[arg(long)]
    switch: bool,
    #[command(flatten)]
    submit: Submit,
}

/// Flags of `volume switch`.
#[derive(Debug, clap::Args)]
pub struct Switch {
    /// Names or ids of copies, such as db-1.data~restored-3x9f2k, or of volumes in conflict that should stay as they are
    #[arg(required = true, value_name = "COPY")]
    volumes: Vec<String>,
    /// Switch without the other copies from the same moment
    #[arg(long)]
    only: bool,
    #[command(flatten)]
    submit: Submit,
}

/// Flags of `volume move`.
#[derive(Debug, clap::Args)]
pub struct Move {
    /// Name or id; the volumes that are mounted together with it move too
    volume: String,
    /// The new node [default: that of its standby, or else one that suits its instances]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// How long the source is kept once the instances are healthy
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag, default_value = "24h")]
    keep: Duration,
    #[command(flatten)]
    submit: Submit,
}

/// The path of something below a volume, which may be written as `-o name` prints it.
pub(crate) fn path(volume: &str, rest: &str) -> String {
    format!("{BASE}/volumes/{}/{rest}", segment(volume.strip_prefix("volume/").unwrap_or(volume)))
}

/// Submits a job for the first volume, with the others in the field `with`.
async fn start(
    session: &Session,
    submit: &Submit,
    (volumes, rest): (&[String], &str),
    mut input: Value,
) -> Outcome {
    let Some((first, others)) = volumes.split_first() else { return Ok(()) };
    if !others.is_empty() {
        input["with"] =
            others.iter().map(|name| name.strip_prefix("volume/").unwrap_or(name)).collect();
    }
    let client = session.client()?;
    let call = submit.whose.say(Call::post(path(first, rest)).json(input)).dry_run(submit.dry_run);
    submit.check(&client, &call).await?;
    let job = follow::submitted(session, client.call(call).await?)?;
    if submit.dry_run {
        output::say(format!(
            "would {} {}",
            cell(&job, "/template").replace("backup", "back up"),
            cell(&job, "/subject")
        ));
    }
    submit.announce_and_wait(session, &client, &job).await?;
    if submit.dry_run || submit.no_wait { Ok(()) } else { say_outputs(&client, &job).await }
}

/// Prints the results of a job's steps, such as the backup that was restored.
pub(crate) async fn say_outputs(client: &Client, job: &Value) -> Outcome {
    for step in follow::steps_of(client, job).await? {
        follow::say_outputs_of(&step, |_| true);
    }
    Ok(())
}

impl VolumeCommand {
    /// Adds the subcommands to a top-level command, if it is `volume`.
    #[must_use]
    pub fn add_to(command: clap::Command) -> clap::Command {
        match command.get_about().filter(|_| command.get_name() == "volume").cloned() {
            Some(about) => Self::augment_subcommands(command).about(about),
            None => command,
        }
    }

    /// Runs the command.
    ///
    /// # Errors
    /// The command fails.
    pub fn run(self, global: &Global) -> Outcome {
        let session = &Session::new(global.clone());
        session.run(async {
            match self {
                Self::Backup(Backup { volumes, store, consistency, new_repository, purge, submit }) => {
                    let input = json!({ "store": store, "consistency": consistency, "newRepository": new_repository, "purge": purge });
                    start(session, &submit, (&volumes, "backups"), input).await
                }
                Self::Restore(Restore { volumes, backup, store, into, node, only, switch, submit }) => {
                    let input = json!({ "backup": backup, "store": store, "into": into, "node": node, "only": only, "switch": switch });
                    start(session, &submit, (&volumes, "restore"), input).await
                }
                Self::Switch(Switch { volumes, only, submit }) => {
                    start(session, &submit, (&volumes, "switch"), json!({ "only": only })).await
                }
                Self::Move(Move { volume, to, keep, submit }) => {
                    start(session, &submit, (&[volume], "move"), json!({ "to": to, "keepSeconds": keep.as_secs() })).await
                }
                Self::Undelete(Undelete { volumes, submit }) => {
                    for volume in volumes {
                        start(session, &submit, (&[volume], "undelete"), json!({})).await?;
                    }
                    Ok(())
                }
                Self::Promote(Promote { volumes, force, submit }) => {
                    start(session, &submit, (&volumes, "promote"), json!({ "force": force })).await
                }
                Self::Backups(backups) => backups.run(session).await,
                Self::Cp(copy) => copy.run(session).await,
            }
        })
    }
}

impl Backups {
    async fn run(self, session: &Session) -> Outcome {
        let (client, path) = (session.client()?, path(&self.volume, "backups"));
        if self.refresh || self.store.is_some() {
            let call = Call::post(format!("{path}/refresh")).json(json!({ "store": self.store }));
            follow::wait(session, &client, &client.call(self.whose.say(call)).await?.body).await?;
        }

        let known =
            typed::read(LIST_BACKUPS, client.call(self.whose.say(Call::get(path))).await?.body)?;
        if let Some(store) = &self.store
            && known.store != *store
        {
            let why = format!("store {store} has no backup of volume {}", self.volume);
            return Err(output::Failure::new(output::Exit::NotFound, why));
        }

        if let format @ (Format::Json | Format::Yaml) = session.format() {
            return output::data(output::render_value(format, &known.body)?.as_bytes());
        }
        let mut table = Table::new(&[
            "ID",
            "CREATED",
            "AGE",
            "SIZE",
            "CONSISTENCY",
            "STORE",
            "CLUSTER",
            "LINEAGE",
        ]);
        for backup in &known.backups {
            table.row(vec![
                backup.id.clone(),
                backup.created_at.clone(),
                human::age(Some(&backup.created_at), Timestamp::now()),
                human::bytes(backup.bytes),
                output::shown(&backup.consistency)
                    + if backup.doubtful { ",doubtful" } else { "" }
                    + if backup.trashed_until.is_some() { ",trash" } else { "" },
                known.store.clone(),
                if backup.foreign { "another" } else { "this" }.to_owned(),
                backup.lineage.clone(),
            ]);
        }
        output::data(table.render().as_bytes())
    }
}
