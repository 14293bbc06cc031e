//! What 0.7.0 stored about harms. Nothing writes it, and its states must still open.

use palisade_state::Table;
use serde::{Deserialize, Serialize};

/// The setting `cluster strict` of 0.7.0.
pub const POLICY: Table<String, Policy> = Table::new("harm_policy", &[]);

/// The only row of [`POLICY`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Policy {
    strict: bool,
}
