//! The sections of `replica.toml`.

pub mod api;
pub mod audit;
pub mod consensus;
pub mod limits;
pub mod plugins;
pub mod webhooks;
