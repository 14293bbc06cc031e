//! The cluster that `cluster install` works on, its context, and its local directory.
//!
//! The machines say which cluster it is. Only an interrupted first run needs the directory to continue.
//!
//! ```text
//! install.json             which cluster this is
//! backup.key               for the operator to store
//! palisade-recovery.json   the same, once backups are on
//! no-network               until the cluster network is turned on, or declined
//! replica-N/               until its machine has it
//! ```
//!
//! # Invariants
//! - `INSTALL-1` A replica's directory is deleted here before the replica first starts. A machine that lost its data
//!   therefore never gets an empty replica with an id that has voted.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_cli::{
    context_setting::SSH,
    output::{self, Exit, Failure, Outcome},
};
use palisade_client::{
    Address, Client, Options,
    context_file::{Context, ContextError, Contexts, Secret, write_private},
    ssh::Route,
};
use palisade_files::sync_dir;
use serde::{Deserialize, Serialize};

use super::{adopt, check::Target, records::Cluster};
use crate::replica::{
    dir::{IDENTITY, ReplicaDir},
    init::{InitOptions, init},
};

const RECORD: &str = "install.json";
const NO_NETWORK: &str = "no-network";

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub cluster: String,
    pub lineage: String,
    ca_pem: String,
}

impl Record {
    fn read(dir: &Path) -> Outcome<Option<Self>> {
        let path = dir.join(RECORD);
        match fs::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|error| failed("read", &path, &error))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path, &error)),
        }
    }

    fn on_machine(target: &Target) -> Option<Self> {
        Some(Self {
            cluster: target.facts.cluster.clone()?,
            lineage: target.facts.replica.clone()?,
            ca_pem: target.replica.as_ref()?.ca_pem.clone()?,
        })
    }
}

/// One of a new cluster's first replicas, whose directory is still here.
#[derive(Debug)]
pub(super) struct Founder {
    id: u64,
    api_addr: String,
}

impl Founder {
    fn all(dir: &Path, cluster: &str) -> Outcome<Vec<Self>> {
        let mut founders = Vec::new();
        for entry in fs::read_dir(dir).map_err(|error| failed("read", dir, &error))? {
            let path = entry.map_err(|error| failed("read", dir, &error))?.path();
            if !path.join(IDENTITY).exists() {
                continue;
            }
            let replica = ReplicaDir::read(&path).map_err(|error| failed("read", &path, &error))?;
            if replica.identity.cluster == cluster && !replica.has_started() {
                let member = replica.member().map_err(|error| failed("read", &path, &error))?;
                founders.push(Self { id: replica.identity.replica.0, api_addr: member.api_addr });
            }
        }
        Ok(founders)
    }
}

/// A cluster that is being installed.
#[derive(Debug)]
pub(super) struct State {
    dir: PathBuf,
    pub record: Record,
    pub context: Context,
    pub context_file: PathBuf,
    /// The SSH servers through which the API is reached.
    pub route: Option<Route>,
    pub founders: Vec<Founder>,
}

pub(super) fn failed(
    action: &str,
    path: &Path,
    error: &(dyn std::error::Error + 'static),
) -> Failure {
    Failure::caused(format!("cannot {action} {}", path.display()), error)
}

fn url(api_addr: &str) -> String {
    format!("https://{api_addr}")
}

fn context_taken(name: &str, file: &Path) -> Failure {
    Failure::new(Exit::Conflict, format!("context {name:?} already exists in {}", file.display())).hint(
        "to change its cluster, list that cluster's replicas; otherwise choose another name with --as NAME",
    )
}

impl State {
    /// The cluster that the machines have, or that an interrupted run has created for them. `is_named` says that the
    /// user has chosen the context.
    pub fn find(
        options: &InitOptions,
        is_named: bool,
        context_file: &Path,
        targets: &[Target],
    ) -> Outcome<Option<Self>> {
        let (contexts, name) = (Contexts::load(context_file)?, &options.context);
        let conflict = |record: &Record| {
            let detail = format!(
                "{} belongs to cluster {}, and none of these machines has one of its replicas",
                options.dir.display(),
                record.cluster
            );
            Failure::new(Exit::Conflict, detail).hint(
                "list a machine that has one; if all are lost, add --recovery-file FILE; for another cluster, choose \
                 another --as and --dir",
            )
        };
        let local = Record::read(&options.dir)?;
        let was_created_here = local.is_some();
        let record = match (targets.iter().find_map(Record::on_machine), local) {
            (Some(found), Some(local)) if found.lineage != local.lineage => {
                return Err(conflict(&local));
            }
            (Some(record), _) | (None, Some(record)) => record,
            (None, None) if contexts.get(name).is_some() => {
                return Err(context_taken(name, context_file));
            }
            (None, None) => return Ok(None),
        };

        // A directory from `init` or `cluster restore` may hold copies of replicas that have run.
        let founders = if was_created_here {
            Founder::all(&options.dir, &record.cluster)?
        } else {
            Vec::new()
        };
        let mut addrs = Vec::new();
        for replica in targets.iter().filter_map(|target| target.replica.as_ref()) {
            if replica.ca_pem.is_some()
                || founders.iter().any(|founder| founder.api_addr == replica.api_addr)
            {
                addrs.push(url(&replica.api_addr));
            }
        }
        if addrs.is_empty() {
            return Err(conflict(&record));
        }

        let is_usable = |context: &Context| adopt::leads_to(context, &record.lineage, &addrs);
        let saved = if is_named {
            contexts.get(name).filter(|context| is_usable(context))
        } else {
            adopt::choose_context(&contexts, name, is_usable)
        };
        let (name, token, route) = match saved {
            Some(saved) => (&saved.name, saved.token.clone(), SSH.get(context_file, &saved.name)?),
            None if contexts.get(name).is_some() => return Err(context_taken(name, context_file)),
            None => (name, Secret::default(), None),
        };

        let ca_pem = record.ca_pem.clone();
        let context = Context { name: name.clone(), addrs, ca_pem, token, identity_pem: None };
        let (dir, context_file) = (options.dir.clone(), context_file.to_owned());
        Ok(Some(Self { dir, record, context, context_file, route, founders }))
    }

    /// Creates the cluster's CA, its replicas' directories and its context.
    pub fn create(
        options: &InitOptions,
        context_file: &Path,
        route: Option<Route>,
    ) -> Outcome<Self> {
        let (mut contexts, _lock) = Contexts::hold(context_file)?;
        if contexts.get(&options.context).is_some() {
            return Err(context_taken(&options.context, context_file));
        }
        let created = init(options)?;
        let ca_pem = created.context.ca_pem.clone();
        let record = Record { cluster: created.cluster, lineage: created.lineage, ca_pem };
        let state = Self {
            founders: Founder::all(&options.dir, &record.cluster)?,
            dir: options.dir.clone(),
            record,
            context: created.context,
            context_file: context_file.to_owned(),
            route,
        };
        let write = || {
            write_private(
                &state.backup_key(),
                &fs::read(state.replica(1).join("pki/backup.key"))?,
            )?;
            // The directory holds keys, and may be inside a project.
            write_private(&state.dir.join(".gitignore"), b"*\n")?;
            write_private(&state.dir.join(NO_NETWORK), b"")?;
            write_private(&state.dir.join(RECORD), &serde_json::to_vec(&state.record)?)?;
            sync_dir(&state.dir)
        };
        let not_current = contexts.put_new(state.context.clone());
        write()
            .map_err(|error| failed("write", &state.dir, &error))
            .and_then(|()| Ok(contexts.save(context_file)?))
            .map_err(|failure| {
                failure.hint(format!(
                    "no machine has this cluster yet: delete {} and try again",
                    state.dir.display()
                ))
            })?;
        not_current.into_iter().for_each(output::say);
        Ok(state)
    }

    /// A client of this cluster. The session's may lead to another, which the environment selects.
    pub fn client(&self, budget: Duration) -> Outcome<Client> {
        let mut addresses = Vec::new();
        for address in &self.context.addrs {
            addresses.push(Address::parse(address).map_err(ContextError::from)?);
        }
        let options = Options {
            addresses,
            ca_pem: self.context.ca_pem.clone(),
            token: self.has_token().then(|| self.context.token.reveal().to_owned()),
            identity_pem: self.context.identity_pem.clone(),
            budget,
        };
        Ok(Client::through(options, self.route.as_ref())?)
    }

    pub(crate) fn has_token(&self) -> bool {
        !self.context.token.reveal().is_empty()
    }

    /// Makes the context reach the API as this installation does.
    pub(crate) fn save_route(&self) -> Outcome {
        let (_contexts, _lock) = Contexts::hold(&self.context_file)?;
        SSH.set(&self.context_file, &self.context.name, self.route.clone())
    }

    pub(crate) fn save_context(&self) -> Outcome {
        let (mut contexts, _lock) = Contexts::hold(&self.context_file)?;
        if contexts.get(&self.context.name).is_some() {
            contexts.put(self.context.clone());
        } else if let Some(note) = contexts.put_new(self.context.clone()) {
            output::say(note);
        }
        Ok(contexts.save(&self.context_file)?)
    }

    /// Saves the voters' addresses in the context.
    pub(crate) fn save_replicas(&mut self, cluster: &Cluster) -> Outcome {
        self.context.addrs = cluster.voters().map(|member| url(&member.api_addr)).collect();
        self.save_context()
    }

    /// Gives bare machines the ids of the directories that wait for them. `cluster` is `None` while it is down.
    pub(crate) fn place_founders(
        &self,
        targets: &mut [Target],
        cluster: Option<&Cluster>,
    ) -> Outcome {
        for Founder { id, api_addr } in &self.founders {
            // Another admin may have started or replaced it since (`INSTALL-1`).
            let is_awaited = |cluster: &Cluster| {
                cluster.member(*id).is_some_and(|member| member.version.is_none())
            };
            if !cluster.is_none_or(is_awaited) {
                continue;
            }

            let mut replicas = targets.iter_mut().filter_map(|target| target.replica.as_mut());
            if let Some(replica) = replicas.find(|replica| replica.api_addr == *api_addr) {
                replica.id.get_or_insert(*id);
            } else if cluster.is_none() {
                let detail = format!("an unfinished installation has a replica for {api_addr}");
                return Err(Failure::new(Exit::Conflict, detail).hint("repeat the earlier command"));
            }
        }
        Ok(())
    }

    /// Deletes the directories that no machine has taken. Once the cluster runs, a replica can join it instead.
    pub(crate) fn delete_founders(&self) -> Outcome {
        self.founders.iter().try_for_each(|founder| self.delete_replica(founder.id))
    }

    /// Creates the directory on a workstation that has not installed the cluster.
    pub fn create_dir(&self) -> Outcome {
        if self.dir.exists() {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)
            .and_then(|()| write_private(&self.dir.join(".gitignore"), b"*\n"))
            .map_err(|error| failed("create", &self.dir, &error))
    }

    pub(crate) fn recovery_file(&self) -> PathBuf {
        self.dir.join("palisade-recovery.json")
    }

    pub fn backup_key(&self) -> PathBuf {
        self.dir.join("backup.key")
    }

    /// Whether the installation has yet to turn the cluster network on.
    pub(crate) fn owes_network(&self) -> bool {
        self.dir.join(NO_NETWORK).exists()
    }

    /// Records that later runs must leave the cluster network as it is.
    pub(crate) fn settle_network(&self) -> Outcome {
        let path = self.dir.join(NO_NETWORK);
        let deleted = if path.exists() { fs::remove_file(&path) } else { Ok(()) };
        deleted.map_err(|error| failed("delete", &path, &error))
    }

    pub fn replica(&self, id: u64) -> PathBuf {
        self.dir.join(format!("replica-{id}"))
    }

    /// Deletes the local copy of a replica, which also holds the CA's key.
    pub(crate) fn delete_replica(&self, id: u64) -> Outcome {
        if !self.founders.iter().any(|founder| founder.id == id) {
            return Ok(());
        }
        let dir = self.replica(id);
        let deleted = if dir.exists() { fs::remove_dir_all(&dir) } else { Ok(()) };
        deleted.and_then(|()| sync_dir(&self.dir)).map_err(|error| failed("delete", &dir, &error))
    }
}

/// Where a cluster's keys go without `--dir`: into the working directory, unless that is a project.
pub(crate) fn default_dir(working_dir: &Path, name: &str, context_file: &Path) -> PathBuf {
    const PROJECT_FILES: [&str; 6] = [
        "compose.yaml",
        "compose.yml",
        "docker-compose.yaml",
        "docker-compose.yml",
        "palisade.yaml",
        "Dockerfile",
    ];

    let dir = format!("palisade-{name}");
    let is_project = PROJECT_FILES.iter().any(|file| working_dir.join(file).exists());
    if is_project && !working_dir.join(&dir).exists() {
        context_file.with_file_name(dir)
    } else {
        working_dir.join(dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_stay_out_of_a_project_and_earlier_ones_are_found() {
        let here = tempfile::tempdir().unwrap();
        let dir = || default_dir(here.path(), "prod", Path::new("/config/contexts.toml"));
        let inside = here.path().join("palisade-prod");
        assert_eq!(dir(), inside);

        std::fs::write(here.path().join("compose.yaml"), "").unwrap();
        assert_eq!(dir(), Path::new("/config/palisade-prod"));

        std::fs::create_dir(&inside).unwrap();
        assert_eq!(dir(), inside);
    }
}
