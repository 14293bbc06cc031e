//! The commands for apps: `up`, `diff`, `ps`, `logs`, `exec`, `down`, `app` and `compose`.

mod aftermath;
mod attach;
pub(super) mod checkout;
mod clone;
mod commit;
mod compose_cli;
mod compose_model;
mod conversion;
mod data;
mod down;
mod env;
mod exits;
mod files;
mod follow;
mod images;
mod kinds;
pub(super) mod leftovers;
mod lock;
mod logs;
mod mounts;
pub(super) mod names;
mod overview;
mod pasted;
mod plan;
mod power;
mod project;
pub(super) mod remembered;
pub(super) mod responses;
mod restore;
mod rollback;
mod run;
mod scale;
mod secrets;
mod snapshots;
mod source;
mod specs;
mod standbys;
mod status;
mod stop_hooks;
mod stored;
mod target;
#[cfg(test)]
mod tests;
mod trash;
mod up;
mod verify;
mod wait;
mod watch;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call};
use serde_json::Value;

pub use self::{compose_cli::ComposeCommand, pasted::parse_app};
use self::{
    power::{Operation, Power},
    status::Apps,
    target::{AppFlags, Target},
};
use crate::{
    Global, Session,
    output::{self, Format, Outcome},
    session::{Narrow, Whose},
    watch::WatchFlag,
};

/// The top-level commands for apps.
#[derive(Debug, Subcommand)]
pub enum AppCommand {
    /// Deploy the app of this directory, from a Compose file or spec files
    Up(up::Up),
    /// Show what `up` would change
    Diff(up::Diff),
    /// List an app's instances and URLs
    Ps(status::Ps),
    /// Print the logs of an app, a service or a workload
    Logs(logs::Logs),
    /// Run a command in a service or a workload, and exit with its exit code
    Exec(attach::Exec),
    /// Restart an app, or some of its services
    Restart(Power),
    /// Stop an app or some of its services, without removing them
    Stop(Power),
    /// Start an app's services that were stopped or have exited
    Start(Power),
    /// Stop and remove an app, and keep its volumes
    Down(down::Down),
    /// List apps, take snapshots, roll back and restore
    #[command(visible_alias = "apps")]
    App(App),
    /// Send images and files to the nodes, without a registry
    #[command(visible_alias = "uploads")]
    Upload(super::uploads::Upload),
    /// Explain what happened to a workload, an instance or a node
    Why(super::why::Why),
    /// Copy files between a service and this machine
    Cp(attach::Cp),
    /// Set the number of instances of an app's services
    Scale(scale::Scale),
    /// Set, remove and list an app's variables
    Env(env::Env),
}

impl AppCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The command fails.
    pub fn run(self, global: &Global) -> Outcome {
        let session = &Session::new(global.clone());
        match self {
            Self::Up(up) => session.run(up.run(session)),
            Self::Diff(diff) => session.run(diff.run(session)),
            Self::Ps(ps) => session.run(ps.run(session)),
            Self::Logs(logs) => session.run(logs.run(session)),
            Self::Exec(exec) => session.run(exec.run(session)),
            Self::Restart(power) => session.run(power.run(session, Operation::Restart)),
            Self::Stop(power) => session.run(power.run(session, Operation::Stop)),
            Self::Start(power) => session.run(power.run(session, Operation::Start)),
            Self::Cp(cp) => session.run(cp.run(session)),
            Self::Down(down) => session.run(down.run(session)),
            Self::Scale(scale) => session.run(scale.run(session)),
            Self::Env(env) => session.run(env.run(session)),
            Self::App(app) => session.run(app.run(session)),
            Self::Upload(upload) => session.run(upload.run(session)),
            Self::Why(why) => session.run(why.run(session)),
        }
    }
}

/// Flags of `app`.
#[derive(Debug, clap::Args)]
pub struct App {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List apps
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        narrow: Narrow,
        #[command(flatten)]
        flag: WatchFlag,
    },
    /// Show an app's services, URLs, volumes and deploys
    #[command(visible_alias = "get")]
    Show(Named),
    /// Run a command once with a service's image, variables, volumes and network
    Run(Box<run::Run>),
    /// List an app's snapshots, or set when it takes them
    Snapshots(snapshots::List),
    /// Take a snapshot of an app's deploy and all its volumes
    Snapshot(snapshots::Take),
    /// Move snapshots to the trash for 48 hours, and with --backups their backups too
    RmSnapshot(snapshots::Remove),
    /// Restore an app's volumes from their newest backups, or the whole app from a snapshot; the present data is kept
    Restore(restore::Restore),
    /// Deploy an earlier version of an app again, with or without its data
    Rollback(rollback::Rollback),
    /// Copy an app with its data; the copy has no way out, no schedules and a password
    Clone(clone::CloneApp),
    /// Lift limits of a clone
    Permit(clone::Permit),
    /// Print the user and the password of a clone's routes
    Password(Named),
    /// Prove that an app's backup works, by running a temporary clone from it
    Verify(verify::Verify),
    /// Refuse deploys, rollbacks and the removal of an app until it is unlocked
    Lock {
        #[command(flatten)]
        flags: lock::LockFlags,
        /// The reason, which each refused deploy shows
        #[arg(short, long, value_name = "TEXT")]
        message: String,
    },
    /// Allow deploys of a locked app again
    Unlock(lock::LockFlags),
}

#[derive(Clone, Debug, clap::Args)]
struct Named {
    /// Name of the app [default: the one in this directory]
    #[arg(env = "PALISADE_APP", hide_env_values = true)]
    app: Option<String>,
    #[command(flatten)]
    whose: Whose,
}

impl App {
    async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        match self.verb {
            Verb::Ls { whose, narrow, flag } => {
                let call = whose.say(Call::get(format!("{BASE}/apps")));
                flag.list_by_name::<Apps>(session, &narrow, call).await
            }
            Verb::Show(named) => {
                let mut app = named.target()?.read(&client).await?;
                if !is_for_people(session) {
                    return output::print_one::<Apps>(session.format(), &app.json);
                }

                let count = app.volumes.len();
                if super::copies::are_folded(session.format()) {
                    app.volumes.retain(|volume| volume.snapshots.is_empty());
                }
                output::data(status::page(&app, Timestamp::now()).as_bytes())?;
                super::copies::say_folded(count - app.volumes.len());
                Ok(())
            }
            Verb::Lock { flags, message } => Box::pin(flags.set(session, Some(message))).await,
            Verb::Unlock(flags) => Box::pin(flags.set(session, None)).await,
            Verb::Clone(clone) => Box::pin(clone.run(session)).await,
            Verb::Permit(permit) => Box::pin(permit.run(session)).await,
            Verb::Password(named) => Box::pin(clone::password(session, named)).await,
            Verb::Verify(verify) => Box::pin(verify.run(session)).await,
            Verb::Run(run) => run.run(session).await,
            Verb::Restore(restore) => Box::pin(restore.run(session)).await,
            Verb::Rollback(rollback) => Box::pin(rollback.run(session)).await,
            Verb::Snapshots(list) => Box::pin(list.run(session)).await,
            Verb::Snapshot(take) => Box::pin(take.run(session)).await,
            Verb::RmSnapshot(remove) => Box::pin(remove.run(session)).await,
        }
    }
}

impl Named {
    fn target(self) -> Outcome<Target> {
        AppFlags { app: self.app, whose: self.whose, ..Default::default() }.require(&[])
    }
}

fn is_for_people(session: &Session) -> bool {
    matches!(session.format(), Format::Table | Format::Wide)
}

/// The items of a record's list.
fn items<'a>(record: &'a Value, field: &str) -> &'a [Value] {
    record[field].as_array().map_or(&[], Vec::as_slice)
}
