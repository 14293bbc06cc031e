//! Metrics that are computed when Prometheus asks for them. Nothing in this crate runs between scrapes.
//!
//! A module adds a function to the service [`Collectors`]. The function writes [`Samples`], and uses a [`Tally`] if its
//! table is large.

mod address;
mod collectors;
mod format;
pub mod process;
mod samples;
mod tally;

pub use address::Address;
pub use collectors::{Collectors, Scrape};
pub use format::Format;
pub use samples::{Metric, Samples};
pub use tally::Tally;
