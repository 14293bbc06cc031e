//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{Verb, endpoint::Endpoint};

pub use crate::{
    chooser::newest::BackupChoice,
    chooser::{BackupPlan, PlannedBackup},
    methods::inputs::ListVolumeBackups,
    methods::{VolumeBackup, VolumeBackups},
};

/// `volumes.backups`.
pub static LIST_BACKUPS: Endpoint<ListVolumeBackups, VolumeBackups> =
    Endpoint::new("volumes.backups", Verb::Get, "/volumes/{volume}/backups");
