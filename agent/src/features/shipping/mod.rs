//! Sends the instances' log lines to the receiver that the `telemetry` section names, by OTLP or syslog.
//!
//! The logs on disk are the only buffer, so a slow receiver costs no memory and cannot block an instance.
//!
//! # Invariants
//! - `SHIP-1` A log's stored place passes a line only after the receiver has taken it, or it was counted as dropped.
//! - `SHIP-2` No message holds the authorization header, or text from the receiver, which could repeat it.

mod masks;
mod otlp;
mod queue;
mod shipper;
mod sink;
mod source;
mod stats;
mod syslog;
#[cfg(test)]
mod tests;

use std::{convert::Infallible, path::PathBuf, pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{Either, pending, select},
};
use palisade_history_wire::shipping::{Destination, Endpoint};
use palisade_proto::agent::SecretUse;

use self::{masks::Masks, queue::Queue, shipper::Shipper, sink::Sink, source::Disk};
use super::{Agent, Hooks};
use crate::{
    engine::{Assignment, Feature, Handle, Hook, Launch},
    port::Rt,
    sections::Sections,
    system::blocking,
};
pub(crate) use stats::Stats;

/// Conditions of the node.
const FAILING: &str = "LOG_SHIPPING_FAILING";
const DROPPING: &str = "LOG_SHIPPING_DROPPED";

/// The file in the data directory that holds each log's place.
const PLACES_FILE: &str = "log-shipping.json";
const START_AGAIN: Duration = Duration::from_secs(1);

fn secret_of(destination: &Destination) -> Option<SecretUse> {
    let (name, revision) = (destination.auth_secret.clone()?, destination.auth_revision);
    Some(SecretUse { tenant: String::new(), name, revision: revision.unwrap_or(0) })
}

/// Follows the settings, and runs a [`Shipper`] while they name a receiver.
pub(crate) struct Shipping {
    rt: Rt,
    engine: Handle,
    source: Arc<Disk>,
    node: String,
    places: PathBuf,
    stats: Stats,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let shipping = Arc::new(Shipping {
        rt: agent.rt.clone(),
        engine: agent.engine.clone(),
        source: Arc::new(Disk {
            rt: agent.rt.clone(),
            archive: agent.history.archive.clone(),
            masks: Masks::default(),
        }),
        node: agent.identity.node_name.clone(),
        places: agent.config.data_dir.join(PLACES_FILE),
        stats: agent.shipped.clone(),
    });
    let (task, handle) = shipping.clone().run().remote_handle();
    agent.rt.spawn("ship logs", Box::pin(task));
    // Only held, so that the task ends with the agent but cannot end the agent.
    agent.tasks.push(Box::pin(pending().map(move |()| drop(handle))));
    Some(shipping)
}

impl Feature for Shipping {
    fn follow(&self, node: &Assignment<'_>) {
        let is_left = |id: &str| node.present.contains(id) || self.source.archive.dir(id).is_some();
        self.source.masks.follow(&node.spec.instances, is_left);
    }

    fn start(&self, launch: Launch) -> Hook<'_> {
        let spec = &launch.start.spec;
        self.source.masks.starts(spec, self.engine.mask.values_of(&spec.id), self.rt.wall_ms());
        launch.proceed()
    }

    fn secret(&self, sections: &Sections) -> Option<SecretUse> {
        secret_of(&Destination::of(&sections.telemetry).ok()??)
    }
}

impl Shipping {
    async fn run(self: Arc<Self>) {
        let (mut feed, mut current) = (self.engine.sections(), Ok(None));
        let mut shipping = Box::pin(self.ship(current.clone()));
        loop {
            let sections = match select(pin!(feed.next()), &mut shipping).await {
                Either::Left((sections, _)) => sections,
                Either::Right((never, _)) => match never {},
            };
            let wanted = Destination::of(&sections.telemetry)
                .map_err(|error| format!("this agent cannot read the settings: {error}"));
            if wanted != current {
                current = wanted;
                shipping = Box::pin(self.ship(current.clone()));
            }
        }
    }

    async fn ship(&self, destination: Result<Option<Destination>, String>) -> Infallible {
        let mut shown = [None, None];
        self.stats.lock().is_up = None;
        for code in [FAILING, DROPPING] {
            self.engine.set_condition(code, None).await;
        }
        let Some(destination) = destination.transpose() else { return pending().await };
        let mut is_first = true;
        let mut shipper = loop {
            match self.open(destination.clone()).await {
                Ok(shipper) => break shipper,
                // A secret is usually still on its way at the first attempt.
                Err(_) if std::mem::take(&mut is_first) => {}
                Err(why) => self.report(&mut shown, [Some(why), None]).await,
            }
            self.rt.sleep(START_AGAIN).await;
        };
        loop {
            let pause = shipper.step().await;
            self.report(&mut shown, [shipper.failure(), shipper.recent_drop()]).await;
            if !pause.is_zero() {
                self.rt.sleep(pause).await;
            }
        }
    }

    async fn open(&self, destination: Result<Destination, String>) -> Result<Shipper, String> {
        let destination = destination?;
        let endpoint: Endpoint =
            destination.url.parse().map_err(|why| format!("the receiver's address {why}"))?;
        let authorization = match secret_of(&destination) {
            Some(secret) => Some(self.engine.secret_value(secret).await?),
            None => None,
        };
        let (rt, node, stats) = (self.rt.clone(), self.node.clone(), self.stats.clone());
        let (source, places) = (self.source.clone(), self.places.clone());
        let open = move || {
            let sink = Sink::new(&rt, &endpoint, &destination, authorization.as_ref(), &node)?;
            let queue = Queue::open(source, places)?;
            tracing::info!(to = endpoint.url, "shipping logs");
            Ok(Shipper::new(rt, queue, sink, endpoint.url, stats))
        };
        blocking(open).await.map_err(|error| error.to_string())?
    }

    /// Reports the conditions that have changed.
    async fn report(&self, shown: &mut [Option<String>; 2], now: [Option<String>; 2]) {
        self.stats.lock().is_up = Some(now[0].is_none());
        for ((code, shown), message) in [FAILING, DROPPING].into_iter().zip(shown).zip(now) {
            if *shown == message {
                continue;
            }
            match &message {
                Some(reason) => tracing::warn!(code, reason, "log shipping has a problem"),
                None => tracing::info!(code, "a problem of log shipping has ended"),
            }
            shown.clone_from(&message);
            self.engine.set_condition(code, message).await;
        }
    }
}
