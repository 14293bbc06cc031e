//! `palisade volume cp`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::future::{Either, select};
use palisade_client::{Call, Client, Request, edge};
use palisade_mirror::{Link, Meter, Source, Summary, Target, over, receive, send};
use palisade_node_config::volume_names::{from_docker_name, is_docker_name, is_id};
use palisade_tunnel::{Control, PROTOCOL, Role, Tunnel};
use palisade_workloads::api::{LIST_VOLUMES, ListVolumes};
use serde_json::json;

use super::path;
use crate::{
    Session,
    commands::{
        job::follow::{require_job_readable, to_end},
        uploads::keys::refuse_to_send,
    },
    output::{self, Exit, Failure, Outcome, Progress, cell, human, text},
    qualified::split_snapshot,
    session::Whose,
};

const PROGRESS_EVERY: Duration = Duration::from_millis(200);
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// Flags of `volume cp`.
#[derive(Debug, clap::Args)]
pub struct Copy {
    /// A local directory, VOLUME:[PATH], or VOLUME@SNAPSHOT:[PATH] with an id from `palisade app snapshots`
    from: String,
    /// VOLUME:, a local path that does not exist yet, or . for this directory
    to: String,
    /// The node of a new volume [default: the volume's, or else one that suits its instances]
    #[arg(long)]
    node: Option<String>,
    /// If the volume exists, give the new one to its instances; the earlier one is kept
    #[arg(long)]
    switch: bool,
    /// Read the files while a service changes them, without a snapshot; such a copy of a database may be corrupt
    #[arg(long, conflicts_with_all = ["node", "switch"])]
    live: bool,
    #[command(flatten)]
    whose: Whose,
}

/// The volume and the path in it, unless the argument is a local path.
fn remote(argument: &str) -> Option<(&str, &str)> {
    let is_volume = |name: &str| name.starts_with("volume/") || !name.contains('/');
    argument.split_once(':').filter(|(volume, _)| !volume.is_empty() && is_volume(volume))
}

impl Copy {
    pub(super) async fn run(mut self, session: &Session) -> Outcome {
        match (remote(&self.from), remote(&self.to)) {
            (None, Some((volume, "" | "/" | "."))) => {
                self.import(session, &self.resolve(session, volume).await?).await
            }
            (None, Some((volume, _))) => Err(Failure::usage(
                "a directory becomes a whole new volume, so there can be no path after the colon",
            )
            .hint(format!(
                "write `{volume}:`; to add one file, use `palisade cp FILE SERVICE:PATH`"
            ))),
            (Some(_), None) if self.switch || self.node.is_some() => {
                Err(Failure::usage("--node and --switch are for a copy into a volume"))
            }
            (Some((volume, below)), None) => {
                let (volume, mut snapshot) = split_snapshot(volume);
                if let Some(word) = snapshot
                    && self.is_tenant(session, word).await?
                {
                    self.whose.tenant = snapshot.take().map(str::to_owned);
                }
                self.export(session, &self.resolve(session, volume).await?, snapshot, below).await
            }
            _ => Err(Failure::usage("exactly one of the two arguments must name a volume").hint(
                "end a volume's name with a colon, as in `palisade volume cp ./data db-1.data:`",
            )),
        }
    }

    /// `VOLUME@TENANT` keeps its meaning for a tenant whose name looks like a snapshot's id.
    async fn is_tenant(&self, session: &Session, word: &str) -> Outcome<bool> {
        if let Some(tenant) = &self.whose.tenant {
            return Ok(tenant == word);
        }
        let request = ListVolumes { tenant: Some(word.to_owned()), deleted: false };
        match session.client()?.records(Request::new(LIST_VOLUMES, &request)?).await {
            Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => Ok(false),
            listed => Ok(listed?.iter().any(|volume| volume.tenant == word)),
        }
    }

    /// The cluster's name for a volume, which the user may call as Docker does.
    async fn resolve(&self, session: &Session, name: &str) -> Outcome<String> {
        if name.contains('/') || is_id(name) {
            return Ok(name.to_owned());
        }
        let request = ListVolumes { tenant: self.whose.tenant.clone(), deleted: false };
        let volumes = match session.client()?.records(Request::new(LIST_VOLUMES, &request)?).await {
            Err(error) if error.is("ACCESS_DENIED") => Vec::new(),
            listed => listed?,
        };

        let mut names = volumes.iter().map(|volume| volume.name.as_str());
        let exact = names.clone().find(|listed| *listed == name);
        Ok(match exact.or_else(|| names.find(|listed| is_docker_name(name, listed))) {
            Some(found) => found.to_owned(),
            // An instance's own volume, such as db-1.data.
            None if name.contains('.') => name.to_owned(),
            None => from_docker_name(name),
        })
    }

    async fn import(&self, session: &Session, volume: &str) -> Outcome {
        fs::read_dir(&self.from).map_err(|error| {
            Failure::caused(format!("cannot read the directory {}", self.from), &error)
        })?;
        refuse_to_send(self.from.as_ref())?;

        let (client, path) = (session.client()?, path(volume, "import"));
        let call = Call::post(&path).json(json!({ "node": self.node, "switch": self.switch }));
        let call = self.whose.say(call);
        require_job_readable(&client, &call).await?;
        let job = client.call(call).await?.body;
        if let Some(tenant) = text(&job, "/tenant") {
            output::say(format!("copying to {} (tenant {tenant})", cell(&job, "/subject")));
        }
        let mut source = Source::default();
        (source.base, source.is_still) = (PathBuf::from(&self.from), true);
        let call = Call::get(path)
            .query("job", cell(&job, "/id"))
            .query_some("tenant", Whose::of(&job).tenant);
        let summary =
            transfer(&client, call, move |link, meter| send(link, &source, meter, || Ok(())))
                .await?;
        say_summary(&summary);
        to_end(session, &client, &job).await
    }

    async fn export(
        &self,
        session: &Session,
        volume: &str,
        snapshot: Option<&str>,
        below: &str,
    ) -> Outcome {
        let to = &destination(&self.to, below);
        let cannot =
            |error: io::Error| Failure::caused(format!("cannot write {}", to.display()), &error);
        let is_empty = fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_none());
        if to.file_name().is_none() || (fs::symlink_metadata(to).is_ok() && !is_empty) {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{} exists, and is not overwritten", to.display()),
            )
            .hint("name a new file or directory"));
        }
        // The copy gets its name only when it is whole.
        let parent =
            to.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let staging =
            tempfile::Builder::new().prefix(".palisade-cp-").tempdir_in(parent).map_err(cannot)?;
        let target = Target { path: staging.path().join("data"), ..Default::default() };
        let (client, staged) = (session.client()?, target.path.clone());
        let call = self
            .whose
            .say(Call::get(path(volume, "files")))
            .query_some("snapshot", snapshot)
            .query_some("live", self.live.then_some("true"))
            .query_some("path", Some(below).filter(|below| !below.is_empty()));
        let summary =
            transfer(&client, call, move |link, meter| receive(link, &target, meter)).await?;
        fs::rename(staged, to).map_err(cannot)?;
        say_summary(&summary);
        Ok(())
    }
}

/// In `.` or `..`, which cannot be replaced, a file or directory of the volume keeps its name.
fn destination(to: &str, below: &str) -> PathBuf {
    let to = Path::new(to);
    match (to.file_name(), Path::new(below).file_name()) {
        (None, Some(name)) => to.join(name),
        _ => to.to_owned(),
    }
}

fn say_summary(summary: &Summary) {
    output::say(format!("copied {}", human::bytes(summary.bytes)));
    if summary.changed > 0 {
        output::warn(
            output::Harmless,
            format!("files changed or vanished while they were read ({})", summary.changed),
        );
    }
    if summary.dropped > 0 {
        output::warn(
            output::Harmless,
            format!(
                "devices, set-id bits or privileged attributes were left out ({})",
                summary.dropped
            ),
        );
    }
}

async fn transfer(
    client: &Client,
    call: Call,
    work: impl FnOnce(Link, &Meter) -> io::Result<Summary> + Send + 'static,
) -> Outcome<Summary> {
    let mut tunnel = Tunnel::new(client.websocket(call, PROTOCOL).await?, Role::Client).await;
    let meter = Arc::new(Meter::default());
    let counted = meter.clone();
    let show = async {
        let mut progress = Progress::new();
        // A log gets fewer lines than a terminal.
        let pause = if output::is_live() { PROGRESS_EVERY } else { PROGRESS_EVERY * 50 };
        while edge::within(pause, edge::stop_signal()).await.is_none() {
            progress.update(&format!("copying: {}", human::bytes(meter.bytes())));
        }
        meter.cancel();
    };
    let copied =
        match select(pin!(over(&mut tunnel, move |link| work(link, &counted))), pin!(show)).await {
            Either::Left((copied, _)) => copied,
            Either::Right(_) => {
                Err(palisade_tunnel::Failure::new("CANCELLED", "interrupted; nothing was changed"))
            }
        };
    edge::within(CLOSE_LIMIT, tunnel.close(copied.as_ref().err().cloned().map(Control::Error)))
        .await;
    Ok(copied?)
}
