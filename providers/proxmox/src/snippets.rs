//! Stores user data in a directory that the replicas and the Proxmox hosts have mounted.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use palisade_provider::{Class, Config, Result, async_trait};

use crate::Snippets;

/// The `snippets` directory of a Proxmox storage.
#[derive(Clone)]
pub(crate) struct SharedMount {
    storage: String,
    directory: PathBuf,
}

impl SharedMount {
    /// The account's, if it has one.
    pub(crate) fn of(config: &Config) -> Result<Option<Self>> {
        let (storage, directory) = (config.text("snippetStorage"), config.text("snippetDirectory"));
        if storage.is_empty() && directory.is_empty() {
            return Ok(None);
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if storage.is_empty() || !storage.chars().all(is_plain) || !directory.starts_with('/') {
            return Err(Class::InvalidConfig.error(
                "set both snippetStorage, the ID of a storage, and snippetDirectory, the absolute path at which the \
                 replicas have mounted its snippets directory",
            ));
        }
        Ok(Some(Self { storage: storage.to_owned(), directory: directory.into() }))
    }

    /// Deletes the file that a VM's `cicustom` names, if it is one of ours. User data can hold secrets.
    pub(crate) async fn remove(&self, cicustom: &str) -> Result<()> {
        let name = cicustom.strip_prefix(&format!("vendor={}:snippets/", self.storage));
        let Some(name) = name.filter(|name| name.starts_with("palisade-")) else { return Ok(()) };
        self.on_file(name, |path| match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        })
        .await
    }

    /// Works on another thread, because a network mount can hang.
    async fn on_file(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let path = self.directory.join(name.replace('/', "_"));
        let (done, result) = futures::channel::oneshot::channel();
        let shown = path.display().to_string();
        let outcome = match std::thread::Builder::new().spawn(move || done.send(work(&path))) {
            Ok(_) => result.await.unwrap_or_else(|gone| Err(io::Error::other(gone))),
            Err(error) => Err(error),
        };
        outcome.map_err(|error| {
            Class::ProviderError.error(format!(
                "cannot change {shown}: {error}; each replica must be able to write to snippetDirectory"
            ))
        })
    }
}

#[async_trait]
impl Snippets for SharedMount {
    /// It does not create the directory, since a missing one means that the storage is not mounted.
    async fn write(&self, name: &str, content: &str) -> Result<String> {
        let (name, content) = (name.replace('/', "_"), content.to_owned());
        let write = move |path: &Path| {
            let mut options = File::options();
            let mut file =
                options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
            file.write_all(content.as_bytes())?;
            file.sync_all()
        };
        self.on_file(&name, write).await?;
        Ok(format!("{}:snippets/{name}", self.storage))
    }
}
