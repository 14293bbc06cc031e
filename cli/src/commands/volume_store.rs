//! `palisade volume-store show`. The volumes module declares the other subcommands.

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call, segment};
use serde::Deserialize;
use serde_json::{Value, json};

use super::job::{below, follow};
use crate::{
    Global, Session,
    commands::responses::decode,
    output::{self, Failure, Format, Outcome, Table, cell, human, text},
};

/// The subcommands of `volume-store` that do more than call one method.
#[derive(Debug, Subcommand)]
pub enum VolumeStoreCommand {
    /// List the volumes that a store has backups of, also in a new cluster
    Show {
        /// The store's name
        store: String,
        /// The node that reads it, which needs restic [default: any]
        #[arg(long)]
        node: Option<String>,
    },
}

/// What a survey has found of one volume's backups.
#[derive(Deserialize)]
struct Repository {
    /// Empty if the node could read it.
    error: String,
}

fn is_readable(repository: &Value) -> Outcome<bool> {
    Ok(decode::<Repository>(repository)?.error.is_empty())
}

fn table(all: &[&Value]) -> Outcome<String> {
    let mut table = Table::new(&["VOLUME", "TENANT", "BACKUPS", "NEWEST", "AGE", "SIZE", "GROUP"]);
    for repository in all {
        let mut cells =
            ["/volume", "/tenant", "/backups", "/backup"].map(|at| cell(repository, at)).to_vec();
        cells.push(human::age(text(repository, "/createdAt"), Timestamp::now()));
        cells.extend([
            repository["bytes"].as_u64().map(human::bytes).unwrap_or_default(),
            cell(repository, "/group"),
        ]);
        if !is_readable(repository)? {
            "unknown".clone_into(&mut cells[2]);
        }
        table.row(cells);
    }
    Ok(table.render())
}

impl VolumeStoreCommand {
    /// Adds the subcommands to a top-level command, if it is `volume-store`.
    #[must_use]
    pub fn add_to(command: clap::Command) -> clap::Command {
        match command.get_about().filter(|_| command.get_name() == "volume-store").cloned() {
            Some(about) => Self::augment_subcommands(command).about(about),
            None => command,
        }
    }

    /// Runs the command.
    ///
    /// # Errors
    /// The store or one of its repositories cannot be read.
    pub fn run(self, global: &Global) -> Outcome {
        let (Self::Show { store, node }, session) = (self, &Session::new(global.clone()));
        let store = store.strip_prefix("volume-store/").unwrap_or(&store);
        session.run(async {
            let (client, path) =
                (session.client()?, format!("{BASE}/volume-stores/{}/survey", segment(store)));
            let job = client.call(Call::post(path).json(json!({ "node": node }))).await?.body;
            let ended = follow::wait(session, &client, &job).await;
            let steps = client.list(below(&job, "/steps")).await?;
            let outputs = steps.iter().filter_map(|step| step["output"].as_object());
            let all: Vec<&Value> = outputs.flat_map(|all| all.values()).collect();

            match session.format() {
                _ if ended.is_err() && all.is_empty() => {}
                format @ (Format::Json | Format::Yaml) => {
                    output::data(output::render_value(format, &json!(all))?.as_bytes())?;
                }
                _ => output::data(table(&all)?.as_bytes())?,
            }

            ended?;
            for repository in all {
                if !is_readable(repository)? {
                    return Err(Failure::new(output::Exit::Error, cell(repository, "/error")));
                }
            }
            Ok(())
        })
    }
}
