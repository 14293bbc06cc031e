//! A setting of contexts that has a file of its own, because the CLI refuses a context file with an unknown field.

use std::{collections::BTreeMap, fs, io, marker::PhantomData, path::Path};

use palisade_client::ssh::Route;
use palisade_files::Writer;
use serde::{Serialize, de::DeserializeOwned};

use crate::output::{Failure, Outcome, say};

/// The default tenant.
pub(crate) const TENANT: Setting<String> =
    Setting { extension: "tenants", command: "set-tenant", value: PhantomData };
/// The SSH servers through which the cluster is reached.
pub const SSH: Setting<Route> =
    Setting { extension: "ssh", command: "set-ssh", value: PhantomData };
/// When a command last checked for new replicas, in Unix milliseconds.
pub(crate) const CHECKED: Setting<u64> =
    Setting { extension: "checked", command: "refresh", value: PhantomData };

/// A JSON file beside the context file, with a value for some of the contexts.
#[derive(Debug)]
pub struct Setting<T> {
    extension: &'static str,
    /// The subcommand of `context` that sets it.
    command: &'static str,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned + PartialEq> Setting<T> {
    /// The values, by context.
    pub(crate) fn all(&self, context_file: &Path) -> Outcome<BTreeMap<String, T>> {
        let path = context_file.with_added_extension(self.extension);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            read => read.map_err(|error| {
                Failure::caused(format!("cannot read {}", path.display()), &error)
                    .hint(format!("delete it, and run `palisade context {}` again", self.command))
            }),
        }
    }

    /// The value of a context.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn get(&self, context_file: &Path, context: &str) -> Outcome<Option<T>> {
        Ok(self.all(context_file)?.remove(context))
    }

    /// Sets or removes the value of a context. The caller holds the context file's lock.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn set(&self, context_file: &Path, context: &str, value: Option<T>) -> Outcome {
        let mut all = self.all(context_file)?;
        if all.remove(context) == value {
            return Ok(());
        }
        if let Some(value) = value {
            all.insert(context.to_owned(), value);
        }

        let path = context_file.with_added_extension(self.extension);
        let write = || -> io::Result<()> {
            let text = format!("{}\n", serde_json::to_string_pretty(&all)?);
            Writer::new(0o600).hidden().write(&path, text.as_bytes())
        };
        write().map_err(|error| Failure::caused(format!("cannot write {}", path.display()), &error))
    }
}

/// Removes the SSH route of a context that now names another cluster. The caller holds the context file's lock.
///
/// # Errors
/// The file of the routes cannot be read or written.
pub fn forget_route(context_file: &Path, context: &str) -> Outcome {
    if SSH.get(context_file, context)?.is_some() {
        SSH.set(context_file, context, None)?;
        say(format!(
            "context {context:?} now connects directly; to use SSH, start the cluster and run \
             `palisade --context {context} context set-ssh USER@HOST`"
        ));
    }
    Ok(())
}
