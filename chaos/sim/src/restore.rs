//! Creates the disks of a restored cluster, as `palisade cluster restore` does.

use std::{path::Path, sync::Arc};

use palisade_contract::{Error, Result};
use palisade_raft::{
    Identity, Member,
    disk::MemFiles,
    offline::{Reborn, seed_files},
};
use palisade_state::{
    Formation, ReplicaId, View,
    snapshot::{Loader, encode},
};

use super::runtime::true_wall_ms;

pub(crate) fn identity(epoch: u64, replica: ReplicaId) -> Identity {
    let cluster = if epoch == 0 { "sim".to_owned() } else { format!("sim{epoch}") };
    Identity { cluster, lineage: "sim".into(), epoch, replica }
}

/// One disk for each member.
pub(crate) fn disks(backup: &View, epoch: u64, members: &[Member]) -> Result<Vec<MemFiles>> {
    let mut loader = Loader::default();
    let load =
        |chunk: &[u8]| loader.chunk(chunk).map_err(<serde_json::Error as serde::de::Error>::custom);
    encode(backup, load).map_err(Error::internal)?;
    let Identity { cluster, lineage, .. } = identity(epoch, ReplicaId(1));
    let mut reborn = Reborn::new(
        loader.finish().map_err(Error::internal)?,
        Formation { cluster, lineage, epoch },
    );
    let times = (reborn.as_of_ms(), true_wall_ms());
    palisade_builtin::restored::prepare(reborn.view(), times, true, &mut |tx| {
        reborn.commit(true_wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })?;
    let disk = |member: &Member| {
        let (files, own) = (MemFiles::new(), identity(epoch, member.id));
        seed_files(
            &(Arc::new(files.clone()) as _),
            Path::new("/data"),
            &own,
            (&reborn.view(), 0),
            members,
        )
        .map_err(Error::internal)?;
        Ok(files)
    };
    members.iter().map(disk).collect()
}
