//! The agent's log level and metrics endpoint. The `telemetry` section of the spec overrides the agent's own
//! configuration, setting by setting, and changes take effect at once.

mod collect;
mod http;

use std::{
    convert::Infallible,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::{Either, pending, select};
pub use palisade_metrics::Address;
use tokio::net::TcpListener;
use tracing::Level;

use super::{Agent, Hooks};
use crate::{driver::Drivers, engine::Handle, port::Rt, router::Router, sections::Sections};

/// The prefix makes it a warning in `palisade node show` and `palisade doctor`.
const UNAVAILABLE: &str = "PLAN_METRICS_UNAVAILABLE";
const BIND_AGAIN: Duration = Duration::from_secs(5);

type SetLevel = Box<dyn Fn(Option<Level>) + Send + Sync>;

static SET_LEVEL: OnceLock<SetLevel> = OnceLock::new();

/// Registers the function that changes this process's log filter. `None` restores the filter that it started with. Only the
/// first call has an effect.
pub fn on_log_level(set: impl Fn(Option<Level>) + Send + Sync + 'static) {
    SET_LEVEL.get_or_init(|| Box::new(set));
}

/// Follows the settings, and serves the metrics.
pub(crate) struct Telemetry {
    rt: Rt,
    engine: Handle,
    drivers: Drivers,
    router: Arc<Router>,
    version: String,
    shipping: crate::features::shipping::Stats,
    failover: Option<crate::features::failover::Failover>,
}

/// A setting of the section. One that this version cannot read is ignored.
fn setting<T: std::str::FromStr>(sections: &Sections, key: &str) -> Option<T> {
    let value = sections.telemetry.get(key)?;
    let parsed = value.as_str().and_then(|text| text.parse().ok());
    if parsed.is_none() {
        tracing::warn!(key, %value, "ignoring an invalid telemetry setting");
    }
    parsed
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let telemetry = Telemetry {
        rt: agent.rt.clone(),
        engine: agent.engine.clone(),
        drivers: agent.drivers.clone(),
        router: agent.router.clone(),
        version: agent.version.clone(),
        shipping: agent.shipped.clone(),
        failover: agent.failover.clone(),
    };
    // The daemon has checked the configuration.
    agent.tasks.push(Box::pin(telemetry.run(agent.address.clone(), agent.config.metrics().ok()?)));
    None
}

impl Telemetry {
    /// Runs until it is dropped. `host` is the node's address, and `configured` is from the agent's configuration.
    pub async fn run(self, host: String, configured: Address) {
        let (mut feed, mut level) = (self.engine.sections(), None);
        let mut address = Address::Off;
        let mut serving = Box::pin(self.serve(&host, address));
        loop {
            let sections = match select(std::pin::pin!(feed.next()), &mut serving).await {
                Either::Left((sections, _)) => sections,
                Either::Right((never, _)) => match never {},
            };
            let wanted = setting(&sections, "logLevel");
            if std::mem::replace(&mut level, wanted) != wanted {
                set_level(wanted);
            }
            let wanted = setting(&sections, "metricsAddress").unwrap_or(configured);
            if std::mem::replace(&mut address, wanted) != wanted {
                serving = Box::pin(self.serve(&host, address));
            }
        }
    }

    async fn bind(host: &str, address: Address) -> io::Result<Option<TcpListener>> {
        match address {
            Address::Off => Ok(None),
            Address::Port(port) => TcpListener::bind((host, port)).await.map(Some),
            Address::Socket(socket) => TcpListener::bind(socket).await.map(Some),
        }
    }

    async fn serve(&self, host: &str, address: Address) -> Infallible {
        let shown = match address {
            Address::Port(_) => address.target(host),
            _ => None,
        };
        let shown = shown.unwrap_or_else(|| address.to_string());
        let mut reported = None;
        let listener = loop {
            match Self::bind(host, address).await {
                Ok(listener) => break listener,
                Err(error) => {
                    let message = format!("cannot serve metrics on {shown}: {error}");
                    if reported.as_ref() != Some(&message) {
                        tracing::warn!("{message}; retrying");
                        reported = Some(message);
                        self.engine.set_condition(UNAVAILABLE, reported.clone()).await;
                    }
                    self.rt.sleep(BIND_AGAIN).await;
                }
            }
        };
        self.engine.set_condition(UNAVAILABLE, None).await;
        let Some(listener) = listener else { return pending().await };
        tracing::info!(address = shown, "serving metrics");
        http::serve(self, listener).await
    }
}

fn set_level(level: Option<Level>) {
    match SET_LEVEL.get() {
        Some(set) => {
            let name = level.map_or("default", |level| level.as_str());
            tracing::info!(to = name, "changing the log level");
            set(level);
        }
        None => tracing::warn!("this program cannot change its log level at run time"),
    }
}
