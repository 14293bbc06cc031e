//! Disaster recovery: restore from a backup, recovery from a surviving replica, and repair of a replica.

mod reach;
mod recover;
mod renew;
mod repair;
mod restore;

pub use palisade_backup::Source;
pub use reach::{Reach, reach};
pub use recover::{Plan, RecoverError, RecoverOptions, Recovery, abandon, survey};
pub(crate) use renew::NewMachines;
pub use repair::{Finding, Wanted};
pub(crate) use repair::{Known, Repair, RepairError, survey_damage};
pub use restore::{RestoreError, RestoreOptions, Restored, restore};
pub(crate) use restore::{load_key, newer_state, restore_from};

pub(crate) use crate::replica::recovery_journal::MARKER;

/// The highest epoch that can be requested. It is far below `u64::MAX`, so adding one cannot overflow.
pub(crate) const EPOCH_MAX: u64 = u32::MAX as u64;

#[cfg(test)]
mod corruption;
#[cfg(test)]
mod tests;
