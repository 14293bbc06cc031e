//! What this workstation remembers of a cluster's machines, so that an upgrade works from any directory.
//!
//! It is in `clusters/ID/` beside the context file. The id changes with a restore, as the machines may.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use palisade_cli::output::Outcome;
use palisade_client::segment;
use serde::{Deserialize, Serialize};

use super::{records::Cluster, ssh::Machine, state::failed};

const FILE: &str = "machines.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct KnownMachines {
    #[serde(skip)]
    pub dir: PathBuf,
    pub ssh_config: Option<PathBuf>,
    /// SSH destinations, by replica id.
    pub replicas: BTreeMap<u64, String>,
    /// SSH destinations, by node id.
    pub nodes: BTreeMap<String, String>,
    /// The replica that an upgrade has drained, and has yet to undrain.
    pub drained: Option<u64>,
}

impl KnownMachines {
    pub fn load(context_file: &Path, cluster: &str) -> Outcome<Self> {
        let dir = context_file.with_file_name("clusters").join(segment(cluster));
        let path = dir.join(FILE);
        let known: Self = match fs::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|error| failed("read", &path, &error))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            Err(error) => return Err(failed("read", &path, &error)),
        };
        Ok(Self { dir, ..known })
    }

    pub fn add(&mut self, machine: &Machine, replica: Option<u64>, node: Option<String>) {
        self.ssh_config.clone_from(&machine.config);
        if let Some(id) = replica {
            self.replicas.insert(id, machine.destination.clone());
        }
        if let Some(id) = node {
            self.nodes.insert(id, machine.destination.clone());
        }
    }

    /// Whether the machine had a replica, and no longer has one.
    pub(crate) fn has_left(&self, destination: &str, cluster: &Cluster) -> bool {
        let mut replicas =
            self.replicas.iter().filter(|(_, known)| *known == destination).peekable();
        replicas.peek().is_some() && replicas.all(|(id, _)| cluster.member(*id).is_none())
    }

    pub fn save(&self) -> Outcome {
        let path = self.dir.join(FILE);
        let write = || -> io::Result<()> {
            fs::create_dir_all(&self.dir)?;
            palisade_files::replace(&path, &serde_json::to_vec_pretty(self)?, 0o600)
        };
        write().map_err(|error| failed("write", &path, &error))
    }
}
