//! `compose wait`.

use clap::{FromArgMatches, Subcommand};
use palisade_client::edge;

use super::{Deployed, Invocation};
use crate::{
    commands::app::{
        compose_cli::deploy,
        overview::{Container, LastExit, Overview, POLL, Role},
    },
    output::{self, Exit, Failure, Outcome},
};

#[derive(Debug, clap::Args)]
pub(crate) struct Wait {
    /// The services
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    /// Take the project down afterwards
    #[arg(long)]
    down_project: bool,
}

impl Wait {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let Deployed { client, selection, mut overview } =
            Deployed::read(compose, &self.services).await?;
        let mut awaited = Vec::from_iter(selection.among(&overview).into_iter().cloned());
        if awaited.is_empty() {
            let detail = format!(
                "no containers for {} in project {}",
                self.services.join(", "),
                selection.target.name
            );
            return Err(Failure::new(Exit::NotFound, detail));
        }
        if let Some(sidecar) = awaited.iter().find(|container| container.role == Role::Sidecar) {
            let detail =
                format!("{} is a sidecar, which has no exit code of its own", sidecar.service);
            return Err(Failure::usage(detail).hint("wait for the service whose network it uses"));
        }

        let mut last_failure = None;
        loop {
            for container in std::mem::take(&mut awaited) {
                let Some(code) = exit_code(&container, &overview)? else {
                    awaited.push(container);
                    continue;
                };
                let line =
                    format!("container {:?} exited with status code {code}\n", container.id());
                output::data(line.as_bytes())?;
                if code != 0 {
                    last_failure = Some(code);
                }
            }
            if awaited.is_empty() {
                break;
            }
            edge::sleep(POLL).await;
            overview.refresh(&client, &selection.target).await?;
        }

        if self.down_project {
            let down = down().map_err(|error| Failure::caused("cannot run `down`", &error))?;
            Box::pin(down.run(compose)).await?;
        }
        match last_failure {
            // Not one of this program's own exit codes. The output is flushed by now.
            Some(code) => std::process::exit(code),
            None => Ok(()),
        }
    }
}

/// The code of a container that has ended. As in Docker, an exit since `first` counts even if a restart follows it.
fn exit_code(first: &Container, overview: &Overview) -> Outcome<Option<i32>> {
    let Some(now) = overview.containers.iter().find(|container| container.id() == first.id())
    else {
        let detail = format!("{} was removed or replaced, so its exit code is unknown", first.name);
        return Err(Failure::new(Exit::Conflict, detail));
    };
    let new_exit = now.last_exit.filter(|exit| Some(*exit) != first.last_exit);
    Ok(now.exit_code.or(new_exit.map(LastExit::code)))
}

/// The command that `--down-project` stands for.
fn down() -> Result<deploy::Command, clap::Error> {
    let parser = deploy::Command::augment_subcommands(clap::Command::new("compose"));
    deploy::Command::from_arg_matches(&parser.try_get_matches_from([
        "compose",
        "down",
        "--remove-orphans",
    ])?)
}
