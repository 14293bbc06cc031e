//! The flags that `palisade up` shares with `palisade compose`.

use crate::commands::{
    app::{checkout::ChoiceFlags, remembered::DirectoryRoles, scale::Replicas},
    uploads::{BuildOn, DirectoryFlags},
};

/// The flags of `up` that `compose create` has too.
#[derive(Debug, Default, clap::Args)]
pub(in crate::commands::app) struct CreateFlags {
    /// Deploy only these services and what they depend on, and leave the others as they are
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
    /// Build images even if this machine has them; outside `compose`, this is the default
    #[arg(long)]
    pub build: bool,
    /// Build no image
    #[arg(long, conflicts_with = "build")]
    pub no_build: bool,
    /// Replace the services' instances even if nothing has changed
    #[arg(long)]
    pub force_recreate: bool,
    /// Only start and scale the services that exist, even if their files have changed
    #[arg(long, conflicts_with = "force_recreate")]
    pub no_recreate: bool,
    /// Remove the services that are not in the files; a plain `palisade up` always does
    #[arg(long)]
    pub remove_orphans: bool,
    /// Run so many instances of a service, whatever the files say; can be repeated
    #[arg(long, value_name = "SERVICE=COUNT")]
    pub scale: Vec<Replicas>,
    /// Store your `docker login` for the images' registries in the cluster, so that the nodes can pull them
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Deploy even if a service would start without its files, as after you rename it, its volume or its directory
    #[arg(long)]
    pub switch_volumes: bool,
    /// Create new volumes even if they are external, or Docker Compose has this project's data on a node
    #[arg(long)]
    pub start_empty: bool,
    /// Deploy even if this checkout lacks the commit that another has deployed from its branch
    #[arg(long)]
    pub older: bool,
    #[command(flatten)]
    pub roles: DirectoryRoles,
    #[command(flatten)]
    pub choice: ChoiceFlags,
    #[command(flatten)]
    pub directories: DirectoryFlags,
    /// Accepted for those who are used to Compose; the nodes' pulls show no progress
    #[arg(long = "quiet-pull", hide = true)]
    pub _quiet_pull: bool,
    /// Accepted for those who are used to Compose; there are no questions
    #[arg(short = 'y', long = "yes", hide = true)]
    pub _yes: bool,
}

/// The other flags that both kinds of `up` have. They come with [`CreateFlags`].
#[derive(Debug, Default, clap::Args)]
pub(in crate::commands::app) struct UpFlags {
    /// Do not deploy what the named services depend on
    #[arg(long)]
    pub no_deps: bool,
    /// Replace the instances of what the named services depend on, even if nothing has changed
    #[arg(long, conflicts_with = "no_recreate")]
    pub always_recreate_deps: bool,
    /// Replace the services' instances, and delete their anonymous volumes
    #[arg(short = 'V', long, conflicts_with = "no_recreate")]
    pub renew_anon_volumes: bool,
    /// Leave new and replaced instances stopped, and run no one-off step
    #[arg(long)]
    pub no_start: bool,
    /// Take every service back if one fails, except those that have run on their volume with the new version
    #[arg(long)]
    pub atomic: bool,
    /// Copy the data that Docker Compose has of this project on a node, and stop its containers
    #[arg(long, value_name = "NODE", require_equals = true)]
    #[arg(conflicts_with_all = ["start_empty", "services", "no_start"])]
    pub take_over: Option<Option<String>>,
    /// With --take-over, whose data to use if both have some; `compose` keeps the app's as a snapshot
    #[arg(long, value_name = "WHOSE", value_parser = ["compose", "app"], requires = "take_over")]
    pub use_data: Option<String>,
    /// Build images on this machine, which is the default, or on the most idle node that allows it
    #[arg(long, value_name = "WHERE", conflicts_with_all = ["no_build", "watch"])]
    pub build_on: Option<BuildOn>,
    /// Show the output of a build only if it fails
    #[arg(long)]
    pub quiet_build: bool,
    /// Fail if the services are not ready after so many seconds; the deploy continues
    #[arg(long, value_name = "SECONDS")]
    pub wait_timeout: Option<u64>,
    /// After the deploy, update the services as their files change, by the rules under `develop`
    #[arg(short = 'w', long, conflicts_with_all = ["no_build", "no_start"])]
    pub watch: bool,
}
