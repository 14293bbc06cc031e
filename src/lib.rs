//! The `palisade` binary as a library: [`Builder`] puts the modules together and runs the command line.

pub mod builder;
pub mod cli;
pub mod dev;
pub mod recovery;
mod replica;
pub mod serve;

pub use builder::Builder;
pub use palisade_cli::output;
pub use palisade_client::{self as client, context_file, edge, secret};
pub use replica::{
    config::{
        api as api_config, audit as audit_config, consensus as consensus_config,
        limits as limits_config, plugins as plugins_config, webhooks as webhooks_config,
    },
    dir as replica_dir, init,
};
pub use serve::log;
