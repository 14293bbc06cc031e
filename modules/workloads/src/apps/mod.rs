//! What the apps module does with the workloads and volumes of an app.
//!
//! Each function fails if a record cannot be read or written.

pub mod access;
mod change;
mod edits;
mod growth;
mod hosts;
mod observe;
mod pull;
mod replaced;
mod restore;
mod run;
pub(crate) mod tags;
pub mod take_over;
mod volumes;

pub use change::{Current, Desired, current, forget, release_routes, start_removal};
pub use edits::undone_edits;
pub use growth::Growth;
pub use hosts::hosts_outside;
pub use observe::{Observed, Trouble, awaits_init_task, instances, observe, with_origins};
pub use pull::pull;
pub use replaced::replaced_secrets;
pub use run::{delete_own_volumes, one_off, one_off_from};
pub use tags::{MovedTags, moved_tags};
pub use volumes::{delete_volume, shared_volume_names, volume_owner, volumes, with_snapshots};

pub use crate::methods::{
    take_back::{Deployed, Standing, recreate},
    undo::{Recovery, recovery},
};
pub use crate::{
    conversion::volumes_to_convert,
    failover::admit::admit_shared_failover,
    membership::Apps,
    places::{keep_places, take_places},
    removal::spec_needs,
    secrets::assuming,
};
