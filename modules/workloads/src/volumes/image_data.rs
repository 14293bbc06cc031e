//! The data that the users of a volume keep in a `VOLUME` of their image, where no backup reaches it.

use palisade_contract::Result;
use palisade_instances::volumes::VolumeRow;
use palisade_plan::instance::IMAGE_VOLUME_TEXT;
use palisade_state::{Tx, View};

use super::{delete::holders, users::Users};
use crate::records::InstanceRow;

impl Users {
    /// Each user of a volume that has such data, with the paths if its last report names them.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn image_volumes(view: &View, volume: &VolumeRow) -> Result<Vec<String>> {
        let describe = |row: &InstanceRow| {
            let parts =
                row.seen.message.split(';').filter_map(|one| one.split_once(IMAGE_VOLUME_TEXT));
            let words = parts.flat_map(|(_, rest)| rest.split([' ', ',', ':']));
            let paths = Vec::from_iter(words.filter(|word| word.starts_with('/'))).join(" ");
            if paths.is_empty() { row.name.clone() } else { format!("{} ({paths})", row.name) }
        };
        let rows = holders(&mut Tx::new(view.clone()), volume)?;
        Ok(rows
            .iter()
            .filter(|row| !row.has_finished() && row.has_image_data())
            .map(describe)
            .collect())
    }
}
