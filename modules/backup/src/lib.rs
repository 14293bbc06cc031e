//! The module `backup`: backups of the cluster's state, on request and on a schedule, and what a lost machine would cost.
//!
//! It needs a replica's keys and Raft's backup format, so the binary registers it after the modules of
//! `palisade-builtin`. A restore works on a replica's files, and is in the binary's `recovery`.

pub mod ca_files;
mod config;
mod down;
mod location;
mod metrics;
mod module;
mod risks;
mod s3;
mod schedule;
mod servers;
mod setting;
mod source;
mod stored;

pub use config::{BackupConfig, S3Config};
pub use location::Location;
pub use module::Backups;
pub use source::{Source, key_from_hex};
