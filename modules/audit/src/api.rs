//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Nothing, Verb};

pub use crate::Key;

/// Gets the public key that verifies audit checkpoints and exports.
pub static GET_KEY: Endpoint<Nothing, Key> = Endpoint::new("audit.key", Verb::Get, "/audit/key");
