//! Backups and restores of volumes, and what keeps instances from old or empty data.

mod old_data;
mod restores;
