//! Takes and gives up the public addresses. The router does this, so that it continues while the agent is stopped.
//!
//! A holder broadcasts its claim every second. A node with outdated settings hears it without the control plane.
//!
//! # Invariants
//! - `ING-10` A node gives an address up when it hears a higher claim, and listens for one before it takes the address.

mod interface;
mod link;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use palisade_node_config::ingress::{AddressReport, Claim, PublicAddress};
use tokio::task::JoinHandle;

use self::{interface::Assigned, link::Link};
use super::status::Status;
use crate::lock;

const TICK: Duration = Duration::from_secs(1);
/// How long a node listens for claims before it may take an address.
const LISTEN: Duration = Duration::from_secs(3);
/// How often a holder renews the address's lifetime, and announces it again.
const RENEW: Duration = Duration::from_secs(5);
/// How long a claim counts after it was last heard. By then, its holder's address has expired.
const REMEMBER: Duration = Duration::from_secs(60);

/// The node's public addresses. Dropping it leaves them to the next router, or to expire.
#[derive(Default)]
pub(super) struct Addresses {
    holders: Arc<Mutex<Vec<Holder>>>,
    task: Option<JoinHandle<()>>,
}

impl Addresses {
    /// Follows exactly these.
    pub(super) fn configure(&mut self, wanted: &[PublicAddress], status: &Status) {
        self.stop();
        let mut holders = lock(&self.holders);
        let mut dropped = std::mem::take(&mut *holders);
        for address in wanted {
            let known = dropped.iter().position(|holder| holder.address.ip == address.ip);
            let mut holder = known.map_or_else(|| Holder::new(*address), |at| dropped.remove(at));
            holder.address = *address;
            holder.renewed_at = None;
            holders.push(holder);
        }

        for holder in dropped {
            let ip = holder.address.ip;
            if let Err(error) = Assigned::read(ip).and_then(|assigned| assigned.release()) {
                tracing::warn!(%ip, %error, "cannot remove a public address; it expires by itself");
            }
        }

        if holders.is_empty() {
            status.set_addresses(Vec::new());
        } else {
            self.task = Some(tokio::spawn(run(self.holders.clone(), status.clone())));
        }
    }

    /// Stops renewing and announcing them.
    pub(super) fn stop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
    }
}

impl Drop for Addresses {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn run(holders: Arc<Mutex<Vec<Holder>>>, status: Status) {
    loop {
        {
            let mut holders = lock(&holders);
            let reports = holders.iter_mut().filter_map(|holder| holder.tick(Instant::now()));
            status.set_addresses(reports.collect());
        }
        tokio::time::sleep(TICK).await;
    }
}

/// One address on this node.
struct Holder {
    address: PublicAddress,
    link: Option<Link>,
    /// The highest claim that was heard, and when it was last heard.
    heard: Option<(Claim, Instant)>,
    renewed_at: Option<Instant>,
}

impl Holder {
    fn new(address: PublicAddress) -> Self {
        Self { address, link: None, heard: None, renewed_at: None }
    }

    /// Does what is due. There is no report while it is still listening for claims.
    fn tick(&mut self, now: Instant) -> Option<AddressReport> {
        let outcome = Assigned::read(self.address.ip).and_then(|assigned| {
            if self.address.is_routed {
                self.keep_routed(&assigned, now).map(|()| Some(true))
            } else {
                self.keep_announced(&assigned, now)
            }
        });

        let outcome = outcome.transpose()?.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => format!("{error}; run the agent as root"),
            _ => error.to_string(),
        });
        Some(AddressReport::new(self.address, outcome))
    }

    fn is_due(&self, assigned: &Assigned, now: Instant) -> bool {
        !assigned.is_held() || self.renewed_at.is_none_or(|at| now >= at + RENEW)
    }

    fn keep_routed(&mut self, assigned: &Assigned, now: Instant) -> io::Result<()> {
        // Providers tell their users to configure the address on each machine.
        if !assigned.is_configured() && self.is_due(assigned, now) {
            assigned.hold(assigned.outgoing_interface()?)?;
            self.renewed_at = Some(now);
        }
        Ok(())
    }

    fn keep_announced(&mut self, assigned: &Assigned, now: Instant) -> io::Result<Option<bool>> {
        // After an error there is no link, so the node listens again before it claims anything.
        let known = self.link.take();
        if self.address.claim.is_none() {
            assigned.release()?;
        }
        let index = assigned.local_interface()?;
        let link = match known {
            Some(link) if link.index == index => link,
            _ => Link::open(index, now)?,
        };

        let is_held = self.follow_claims(&link, assigned, now)?;
        self.link = Some(link);
        Ok(is_held)
    }

    fn follow_claims(
        &mut self,
        link: &Link,
        assigned: &Assigned,
        now: Instant,
    ) -> io::Result<Option<bool>> {
        let ip = self.address.ip;
        self.heard = self.heard.filter(|(_, at)| now < *at + REMEMBER);
        if let Some(claim) = link.highest_claim(ip)? {
            self.heard = self.heard.max(Some((claim, now)));
            // Its sender may have drawn the neighbours to itself.
            self.renewed_at = None;
        }

        let highest = self.heard.map(|(claim, _)| claim);
        let Some(claim) = self.address.claim.filter(|own| Some(*own) >= highest) else {
            assigned.release()?;
            return Ok(Some(false));
        };
        if now < link.opened_at + LISTEN {
            return Ok(None);
        }

        if self.is_due(assigned, now) {
            assigned.hold(link.index)?;
            link.announce(ip)?;
            self.renewed_at = Some(now);
        }
        link.claim(ip, claim)?;
        Ok(Some(true))
    }
}
