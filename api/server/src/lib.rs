//! The API server: the request pipeline (`envelope`), REST, OpenAPI and the agent gateway.
//!
//! **Architecture invariant:** this is the only crate that serves REST. It reaches modules through
//! the contract, and state through the `Store` port.
#![allow(
    clippy::disallowed_macros,
    reason = "both selects of this crate are biased; the lint is raised at the crate, whatever allows stand nearer"
)]

pub mod envelope;
pub mod gateway;
pub mod json;
mod limits;
pub mod local;
pub mod methods;
pub mod metrics;
mod module;
pub mod openapi;
pub mod problem;
mod propose;
mod rate;
mod refused;
mod rest;
mod serve;
mod stop;
mod stream_access;
mod trace;
mod watch;

pub use envelope::Envelope;
pub use gateway::GatewayOptions;
pub use limits::{Limits, Rate};
pub use local::{LocalApi, LocalOptions};
pub use module::ServerModule;
pub use palisade_certs as pki;
use palisade_filter as lists;
pub use rest::{BASE, site};
pub use serve::{ApiOptions, ApiServer, ServeError};
