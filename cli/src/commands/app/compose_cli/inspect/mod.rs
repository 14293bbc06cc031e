//! The commands of `palisade compose` that only read. As in Compose, a project that is not deployed has no containers.

mod events;
mod lists;
mod logs;
mod stats;
mod top;
mod wait;

use futures::FutureExt;
use jiff::Timestamp;
use palisade_client::Client;

use super::Invocation;
use crate::{
    commands::{
        app::overview::{Overview, Selection},
        logs::search,
    },
    output::Outcome,
};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// List the project's containers
    Ps(lists::Ps),
    /// Print the output of the project's containers
    Logs(logs::Logs),
    /// List the cluster's projects
    Ls(lists::Ls),
    /// List the image of each container
    Images(lists::Images),
    /// Print the address at which a container's port is published
    Port(lists::Port),
    /// Show the CPU, memory, network and disk use of containers
    Stats(stats::Stats),
    /// List the processes in containers
    Top(top::Top),
    /// Print what happens to the project's containers
    Events(events::Events),
    /// List the project's volumes
    Volumes(lists::Volumes),
    /// Wait until services have exited, and exit with their exit code
    Wait(wait::Wait),
}

impl Command {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let running = match self {
            Self::Ps(ps) => ps.run(compose).boxed_local(),
            Self::Logs(logs) => logs.run(compose).boxed_local(),
            Self::Ls(ls) => ls.run(compose).boxed_local(),
            Self::Images(images) => images.run(compose).boxed_local(),
            Self::Port(port) => port.run(compose).boxed_local(),
            Self::Stats(stats) => stats.run(compose).boxed_local(),
            Self::Top(top) => top.run(compose).boxed_local(),
            Self::Events(events) => events.run(compose).boxed_local(),
            Self::Volumes(volumes) => volumes.run(compose).boxed_local(),
            Self::Wait(wait) => wait.run(compose).boxed_local(),
        };
        running.await
    }
}

/// The project as it is when a command begins.
struct Deployed {
    client: Client,
    selection: Selection,
    overview: Overview,
}

impl Deployed {
    async fn read(compose: &Invocation<'_>, services: &[String]) -> Outcome<Self> {
        let mut project = compose.project.clone();
        project.services = services.to_vec();
        let mut selection = Selection::new(project.target()?, services);

        // With only -p, this directory's files may be those of another project.
        let reads_files = project.app.app.is_none() || !project.files.is_empty();
        if reads_files && let Some(model) = project.model()? {
            selection.declare(&model)?;
        }

        let client = compose.session.client()?;
        let overview = selection.read(&client).await?;
        Ok(Self { client, selection, overview })
    }
}

/// Reads `--since` and `--until`: a duration before now, a date and time, or Unix seconds.
fn parse_time(text: &str) -> Result<Timestamp, String> {
    let time = if let Ok(seconds) = text.parse::<f64>() {
        jiff::SignedDuration::try_from_secs_f64(seconds).and_then(Timestamp::from_duration)
    } else if let Ok(age) = palisade_values::duration::parse_flag(text) {
        Timestamp::now().checked_sub(age)
    } else {
        search::parse_time(text)?.parse::<Timestamp>()
    };
    time.map_err(|_| "that time is out of range".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_is_a_unix_time() {
        assert_eq!(parse_time("60.5").unwrap(), parse_time("1970-01-01T00:01:00.5Z").unwrap());
        assert!(
            parse_time("10m").is_ok() && parse_time("soon").is_err() && parse_time("inf").is_err()
        );
    }
}
