//! `palisade dev`.

use std::path::PathBuf;

use clap::Subcommand;
use palisade_cli::{
    Global,
    output::{self, Exit, Failure, Format, Outcome, Table, human},
};

use crate::dev::{
    self, Killed, Layout, Status, StopOptions, Stopped, UpOptions, kill_leader, status,
};

/// Flags of `dev`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Dev {
    #[command(flatten)]
    up: Up,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Start or resume the development cluster (the default)
    Up(Up),
    /// Stop the development cluster and its instances
    Stop {
        #[command(flatten)]
        place: Place,
        /// Leave instances running
        #[arg(long)]
        keep_instances: bool,
    },
    /// Kill the leader's process (SIGKILL) and measure the failover
    KillLeader(Place),
    /// Show the development cluster's processes
    Status(Place),
}

#[derive(Clone, Debug, clap::Args)]
struct Place {
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = dev::DEFAULT_DIR)]
    dir: PathBuf,
}

impl Place {
    /// The data directory. The default one may also be in a parent of the working directory.
    fn here_or_above(self) -> PathBuf {
        if self.dir.as_os_str() == dev::DEFAULT_DIR
            && let Ok(current) = std::env::current_dir()
            && let Some(parent) = current.ancestors().find(|parent| parent.join(&self.dir).is_dir())
        {
            return parent.join(&self.dir);
        }
        self.dir
    }
}

#[derive(Clone, Debug, clap::Args)]
struct Up {
    #[command(flatten)]
    place: Place,
    /// Stop the cluster, delete its data and start again
    #[arg(long)]
    fresh: bool,
    /// Run in the background and return once the cluster is ready
    #[arg(long)]
    detach: bool,
    /// Leave instances running on exit
    #[arg(long)]
    keep_instances: bool,
    /// Point the `dev` context at this cluster even if it refers to another running cluster
    #[arg(long)]
    replace_context: bool,
    /// Add an emulated cloud, from which the pool `default` rents nodes when it is full
    #[arg(long)]
    cloud: bool,
    /// Lowest port for a new cluster, up to 7700; it takes the first free block of 20 and keeps it
    #[arg(long, value_name = "PORT", default_value_t = dev::FIRST_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(i64::from(dev::FIRST_PORT)..=i64::from(dev::LAST_FIRST_PORT)))]
    first_port: u16,
    /// Run as the background process of --detach
    #[arg(long, hide = true, conflicts_with = "detach")]
    supervise: bool,
}

impl Dev {
    pub(super) fn run(self, global: &Global) -> Outcome {
        let verb = self.verb.unwrap_or(Verb::Up(self.up));
        let runtime = palisade_cli::small_runtime()?;
        let result = runtime.block_on(run(verb, global));
        runtime.shutdown_background();
        result
    }
}

async fn run(verb: Verb, global: &Global) -> Outcome {
    let format = global.output;
    match verb {
        Verb::Up(up) => {
            let options = UpOptions {
                layout: Layout::new(&up.place.dir),
                fresh: up.fresh,
                keep_instances: up.keep_instances,
                replace_context: up.replace_context,
                context_file: global.overrides().path()?,
                format,
            };
            let setup = dev::Setup { cloud: up.cloud, first_port: up.first_port };
            if up.detach {
                dev::detach_with(options, setup).await
            } else {
                dev::supervise(options, up.supervise, setup).await
            }
        }
        Verb::Stop { place, keep_instances } => {
            let stopped =
                dev::stop(&Layout::new(&place.dir), StopOptions { keep_instances }).await?;
            output::say(match stopped {
                Stopped::Supervisor(pid) => format!("stopped (process {pid})"),
                Stopped::Orphans(count) => {
                    format!(
                        "stopped {} left over from an earlier run",
                        human::count(count, "process", "processes")
                    )
                }
                Stopped::Nothing => "nothing is running".to_owned(),
            });
            Ok(())
        }
        Verb::KillLeader(place) => {
            print_killed(format, &kill_leader(&Layout::new(&place.here_or_above())).await?)
        }
        Verb::Status(place) => {
            let layout = Layout::new(&place.dir);
            dev::check_ours(&layout)?;
            print_status(format, &status(&layout), &layout.command(""))
        }
    }
}

fn print_killed(format: Format, killed: &Killed) -> Outcome {
    if matches!(format, Format::Json | Format::Yaml) {
        return output::data(output::render_value(format, &encode(killed)?)?.as_bytes());
    }
    output::data(
        format!(
            "killed replica {} (process {}), the leader of term {}\nreplica {} became the leader of term {} \
             after {:.0} ms\na write sent right after the kill succeeded after {:.0} ms\n",
            killed.replica,
            killed.pid,
            killed.term,
            killed.new_leader,
            killed.new_term,
            killed.leader_after_ms,
            killed.write_after_ms,
        )
        .as_bytes(),
    )
}

fn encode<T: serde::Serialize>(value: &T) -> Outcome<serde_json::Value> {
    serde_json::to_value(value).map_err(|error| Failure::caused("cannot encode the output", &error))
}

fn print_status(format: Format, status: &Status, start: &str) -> Outcome {
    match format {
        Format::Json | Format::Yaml => {
            output::data(output::render_value(format, &encode(status)?)?.as_bytes())?;
        }
        Format::Name => {
            let names: String =
                status.parts.iter().map(|part| format!("process/{}\n", part.name)).collect();
            output::data(names.as_bytes())?;
        }
        Format::Table | Format::Wide => {
            let who =
                status.supervisor.map_or("no process".to_owned(), |pid| format!("process {pid}"));
            output::say(format!("{}: {}, supervised by {who}", status.dir, status.phase));
            let mut table = Table::new(&["NAME", "PROCESS", "LOG"]);
            for part in &status.parts {
                let pid = part.pid.map_or("-".to_owned(), |pid| pid.to_string());
                table.row(vec![part.name.clone(), pid, part.log.clone()]);
            }
            output::data(table.render().as_bytes())?;
        }
    }
    if status.phase == "stopped" {
        return Err(Failure::new(Exit::Unavailable, "the cluster is not running")
            .hint(format!("start it with `{start}`")));
    }
    Ok(())
}
