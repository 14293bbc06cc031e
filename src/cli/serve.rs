//! `palisade serve`: a replica.

use std::path::PathBuf;

use palisade_cli::output::{Failure, Outcome};
use palisade_https::proxy::{self, Proxy};
use palisade_state::Role;

/// Flags of `serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct Serve {
    /// The replica's directory, created by `palisade init`
    #[arg(long, value_name = "DIR", default_value = "/var/lib/palisade")]
    dir: PathBuf,
    /// This replica's new address, for the cluster to record
    #[arg(long, value_name = "HOST:PEERPORT,APIPORT", value_parser = crate::replica::join::advertised)]
    advertise: Option<crate::replica::init::NewReplica>,
    /// Background work to run, separated by commas; each role needs at least one replica
    #[arg(long, value_name = "LIST", value_enum, value_delimiter = ',', default_value = "all")]
    roles: Vec<RoleName>,
    #[command(flatten)]
    proxy: ProxyFlags,
    /// Exit when standard input closes; for running as a child process
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
}

/// A value of `--roles`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum RoleName {
    All,
    Controllers,
    Scheduler,
}

impl RoleName {
    fn roles(self) -> &'static [Role] {
        match self {
            Self::All => &crate::serve::ALL_ROLES,
            Self::Controllers => &[Role::Controllers],
            Self::Scheduler => &[Role::Scheduler],
        }
    }
}

/// The proxy of a replica or an agent.
#[derive(Debug, clap::Args)]
pub(super) struct ProxyFlags {
    /// Proxy for HTTPS to services outside the cluster, such as http://proxy.example.com:3128
    #[arg(long, value_name = "URL", env = "PALISADE_PROXY", hide_env_values = true)]
    proxy: Option<String>,
    /// Hosts, domains and address ranges to reach without the proxy, separated by commas
    #[arg(long, value_name = "LIST", env = "PALISADE_NO_PROXY", hide_env_values = true)]
    no_proxy: Option<String>,
}

impl ProxyFlags {
    pub(super) fn install(self) -> Outcome {
        let Some(url) = self.proxy.filter(|url| !url.trim().is_empty()) else { return Ok(()) };
        let no_proxy = self.no_proxy.unwrap_or_default();
        if let Some(entry) = proxy::invalid_exception(&no_proxy) {
            return Err(Failure::usage(format!(
                "--no-proxy or PALISADE_NO_PROXY has {entry:?}; list host names, IP addresses and ranges such as \
                 10.0.0.0/8, separated by commas"
            )));
        }
        let proxy = Proxy::new(&url, &no_proxy)
            .map_err(|why| Failure::usage(format!("--proxy or PALISADE_PROXY {why}")))?;
        tracing::info!(%proxy, "outgoing HTTPS uses a proxy");
        proxy::use_for_outgoing(proxy);
        Ok(())
    }
}

impl Serve {
    pub(super) fn run(self, builder: crate::builder::Builder) -> Outcome {
        crate::serve::log::start();
        self.proxy.install()?;
        let runtime = super::large_runtime()?;
        let stop = palisade_client::edge::stop(self.stop_with_stdin);
        let roles: Vec<Role> = self.roles.into_iter().flat_map(RoleName::roles).copied().collect();
        let options =
            crate::serve::ServeOptions { dir: self.dir, builder, advertise: self.advertise };
        let result = crate::serve::spans::exported_during(|| {
            runtime.block_on(crate::serve::run_with_roles(options, &roles, stop))
        });
        // Do not let blocked threads delay the exit.
        runtime.shutdown_background();
        result
    }
}
