//! The provider contract: what an adapter for an outside API implements, and what it is given.
//!
//! An adapter never waits. It does what can be done now and returns [`Class::InProgress`], and its caller repeats the
//! call later, possibly from another replica. What it must remember in between goes in the call's [`Journal`].

pub mod bootstrap;
mod budget;
mod call;
mod config;
pub mod conformance;
mod definition;
mod error;
mod floating;
pub mod http;
mod machine;
mod pin;
pub mod ssh;

use std::{net::IpAddr, sync::Arc};

pub use async_trait::async_trait;

pub use crate::{
    bootstrap::Install,
    budget::Budget,
    call::{Call, Journal, Key, MemoryJournal, ProviderContext, Secrets, Transport},
    config::{Config, Field, FieldKind},
    definition::{Definition, EXTENSION_KIND, capability, extension},
    error::{Class, Error, Result, scrub},
    floating::FloatingIps,
    machine::{CreateRequest, Kind, Machine, Offer, OfferQuery, Power, State},
};

/// An adapter. Register it by returning [`extension`] from a module's `extensions`.
pub trait Provider: Send + Sync {
    /// Its identity, account settings and capabilities.
    fn definition(&self) -> Definition;

    /// Builds the client of one account. It must not send a request or read a secret.
    ///
    /// # Errors
    /// [`Class::InvalidConfig`] for a rule that the definition's fields cannot express.
    fn connect(&self, config: Config, cx: ProviderContext) -> Result<Arc<dyn Client>>;
}

/// The operations on one account. Each may be interrupted at any point and repeated.
///
/// An operation on a machine must check that the machine carries the call's key, because IDs are reused.
#[async_trait]
pub trait Client: Send + Sync {
    /// Lists the offers that match. A query that nothing matches is not an error.
    async fn list_offers(&self, query: &OfferQuery, call: &Call) -> Result<Vec<Offer>>;

    /// Creates a machine marked with the call's key, or returns the one that already has it.
    async fn create(&self, request: &CreateRequest, call: &Call) -> Result<Machine>;

    /// Returns `None` only if the provider states that the machine does not exist.
    async fn get(&self, id: &str, call: &Call) -> Result<Option<Machine>>;

    /// Deletes a machine. One that is already gone is a success or [`Class::NotFound`].
    async fn delete(&self, id: &str, call: &Call) -> Result<()>;

    /// Lists all machines that carry a key. Capability: [`capability::LIST`].
    async fn list(&self, _call: &Call) -> Result<Vec<Machine>> {
        Err(Error::unsupported("list machines"))
    }

    /// Finds the machine with the call's key, after a create whose result is unknown.
    async fn find(&self, call: &Call) -> Result<Option<Machine>> {
        Ok(self.list(call).await?.into_iter().find(|machine| machine.key == call.key.as_str()))
    }

    /// As [`Client::get`], for a machine that need not carry a key. It changes nothing at the provider, and is the only
    /// operation on an adopted server. Capability: [`capability::ADOPT`].
    async fn inspect(&self, _id: &str, _call: &Call) -> Result<Option<Machine>> {
        Err(Error::unsupported("adopt a server"))
    }

    /// Changes the power state. Capability: [`capability::POWER`].
    async fn power(&self, _id: &str, _action: Power, _call: &Call) -> Result<()> {
        Err(Error::unsupported("change the power state"))
    }

    /// Replaces the machine's disk with the request's image. Capability: [`capability::REINSTALL`].
    async fn reinstall(&self, _id: &str, _request: &CreateRequest, _call: &Call) -> Result<()> {
        Err(Error::unsupported("reinstall a machine"))
    }

    /// Boots the provider's rescue system. Capability: [`capability::RESCUE`].
    async fn rescue(&self, _id: &str, _call: &Call) -> Result<()> {
        Err(Error::unsupported("boot a rescue system"))
    }

    /// Routes a floating IP to the machine that has one of these addresses, which need not carry a key. It succeeds once
    /// the IP is there. Capability: [`capability::FLOATING_IP`].
    async fn assign_floating_ip(
        &self,
        _ip: IpAddr,
        _machine: &[IpAddr],
        _call: &Call,
    ) -> Result<()> {
        Err(Error::unsupported("assign a floating IP"))
    }

    /// Verifies the machine's SSH host key and returns its SMBIOS product UUID. Capability: [`capability::BOOTSTRAP`].
    async fn identify(&self, _machine: &Machine, _call: &Call) -> Result<String> {
        Err(Error::unsupported("identify a machine"))
    }

    /// Delivers the join token and starts installing the agent. The token must not go in user data or a command line.
    async fn bootstrap(&self, _machine: &Machine, _install: &Install, _call: &Call) -> Result<()> {
        Err(Error::unsupported("install the agent"))
    }

    /// Succeeds once the installation has ended well. [`Class::InstallFailed`] asks for a new one.
    async fn installed(&self, _machine: &Machine, _call: &Call) -> Result<()> {
        Ok(())
    }
}
