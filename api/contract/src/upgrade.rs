//! Features that must wait for the end of an upgrade.

use palisade_state::View;

use crate::{Code, Error, Result};

/// Refuses a feature of release 0.3.0 while an older replica could drop its data or fail its jobs.
///
/// # Errors
/// `INVALID_STATE`, which names the replica.
pub fn require_upgraded(view: &View, feature: &str) -> Result<()> {
    require_release(view, 3, feature)
}

/// As [`require_upgraded`], for a feature of release `0.<minor>.0`.
///
/// # Errors
/// `INVALID_STATE`, which names the replica.
pub fn require_release(view: &View, minor: u32, feature: &str) -> Result<()> {
    let is_old = |version: &str| (1..minor).any(|old| version.starts_with(&format!("0.{old}.")));
    view.replicas().find(|(_, row)| is_old(&row.version)).map_or(Ok(()), |(id, row)| {
        let detail = format!("replica {id} runs {}, which has no {feature}", row.version);
        Err(Error::new(Code::InvalidState, detail).hint("upgrade all replicas first"))
    })
}
