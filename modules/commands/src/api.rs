//! The methods that clients call with their types.

pub use palisade_contract::command::CommandRecord;
use palisade_contract::{Endpoint, Verb};

pub use crate::methods::OneCommand;

/// Gets an agent command.
pub static GET_COMMAND: Endpoint<OneCommand, CommandRecord> =
    Endpoint::new("commands.get", Verb::Get, "/commands/{command}");
