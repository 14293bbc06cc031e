//! Contexts: which cluster to use, how to verify it, and which credentials to present.
//!
//! # Invariants
//! - `CTX-1` The file is written with mode 0600, and is rejected if others can read it.
//! - `CTX-2` A flag overrides the environment, and the environment overrides the file.

use std::{
    fmt, fs,
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use palisade_files::Writer;
use serde::{Deserialize, Serialize};

use crate::{Address, AddressError, SYSTEM_CAS};

/// The environment variable that holds the file's path.
pub const FILE_VARIABLE: &str = "PALISADE_CONTEXT_FILE";

/// A secret string that is never displayed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Wraps a string.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The text itself.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Whether it is the token of a session from `palisade login`.
    #[must_use]
    pub fn is_session(&self) -> bool {
        self.0.starts_with("pal_s_")
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// A cluster and the credentials for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// Its name.
    pub name: String,
    /// All replicas, `https://host:port`.
    pub addrs: Vec<String>,
    /// The CA to trust, PEM, or [`SYSTEM_CAS`].
    pub ca_pem: String,
    /// The API token.
    #[serde(default)]
    pub token: Secret,
    /// In place of a token: a client certificate and its key, PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_pem: Option<Secret>,
}

/// All contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The one that is used when none is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// The contexts.
    #[serde(default, rename = "context", skip_serializing_if = "Vec::is_empty")]
    pub contexts: Vec<Context>,
}

/// Why a context cannot be loaded or resolved.
#[derive(Debug, thiserror::Error)]
pub enum ContextError {
    /// Others may read the file.
    #[error("{} has mode {mode:04o}: others can read the tokens in it", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The file cannot be read or written.
    #[error("cannot {op} {}", path.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The file cannot be parsed.
    #[error("{} is not a context file: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// There is no such context.
    #[error("context {name:?} not found in {}", path.display())]
    Unknown {
        /// The name.
        name: String,
        /// The file.
        path: PathBuf,
        /// The names of the existing contexts.
        known: Vec<String>,
    },
    /// No cluster is selected.
    #[error("no cluster is selected: there is no current context in {}", path.display())]
    NoneChosen {
        /// The file.
        path: PathBuf,
    },
    /// The CA certificate is missing.
    #[error("the cluster's CA is unknown, so its replicas cannot be verified")]
    NoCa,
    /// The credential options are invalid or conflict.
    #[error("{0}")]
    Credentials(&'static str),
    /// The file's directory cannot be determined.
    #[error(
        "cannot locate the context file: none of {FILE_VARIABLE}, XDG_CONFIG_HOME and HOME is set"
    )]
    NoPlace,
    /// An address is invalid.
    #[error(transparent)]
    Address(#[from] AddressError),
}

/// Settings from flags and the environment. Flags take precedence.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// `--context-file` or `PALISADE_CONTEXT_FILE`.
    pub file: Option<PathBuf>,
    /// `--context` or `PALISADE_CONTEXT`.
    pub context: Option<String>,
    /// `--addr` or `PALISADE_ADDR`.
    pub addr: Option<String>,
    /// `PALISADE_TOKEN`.
    pub token: Option<String>,
    /// `--client-cert`.
    pub client_cert: Option<PathBuf>,
    /// `--client-key`.
    pub client_key: Option<PathBuf>,
    /// `--api-token-file`.
    pub token_file: Option<PathBuf>,
    /// `--cacert` or `PALISADE_CACERT`.
    pub cacert: Option<PathBuf>,
}

/// What a request needs.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The context's name, if one was used.
    pub name: Option<String>,
    /// The replicas.
    pub addresses: Vec<Address>,
    /// The context that the addresses came from. `None` if they came from a flag.
    pub addresses_of: Option<String>,
    /// The CA.
    pub ca_pem: String,
    /// The token.
    pub token: Option<Secret>,
    /// The client certificate and its key.
    pub identity_pem: Option<Secret>,
}

/// The path of the context file when no flag sets it.
///
/// # Errors
/// No environment variable gives a directory.
pub(crate) fn default_path() -> Result<PathBuf, ContextError> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(path) = set(FILE_VARIABLE) {
        return Ok(path.into());
    }
    let folder = match (set("XDG_CONFIG_HOME"), set("HOME")) {
        (Some(folder), _) => PathBuf::from(folder),
        (None, Some(home)) if cfg!(target_os = "macos") => {
            PathBuf::from(home).join("Library/Application Support")
        }
        (None, Some(home)) => PathBuf::from(home).join(".config"),
        (None, None) => return Err(ContextError::NoPlace),
    };
    Ok(folder.join("palisade/contexts.toml"))
}

impl Contexts {
    /// Reads the file. A missing file means no contexts.
    ///
    /// # Errors
    /// See [`ContextError`].
    pub fn load(path: &Path) -> Result<Self, ContextError> {
        let io_error = |source| ContextError::Io { op: "read", path: path.to_owned(), source };
        let file = match fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(io_error(error)),
        };
        let mode = file.metadata().map_err(io_error)?.mode() & 0o7777;
        if mode & 0o077 != 0 {
            return Err(ContextError::Exposed { path: path.to_owned(), mode });
        }
        let text = io::read_to_string(file).map_err(io_error)?;
        toml::from_str(&text).map_err(|error| ContextError::Malformed {
            path: path.to_owned(),
            reason: error.message().to_owned(),
        })
    }

    /// Locks and reads the file for an update. Other writers wait until the returned lock is dropped.
    ///
    /// # Errors
    /// See [`ContextError`].
    pub fn hold(path: &Path) -> Result<(Self, fs::File), ContextError> {
        let io_error = |source| ContextError::Io { op: "write", path: path.to_owned(), source };
        create_folder(path).map_err(io_error)?;
        // Lock a separate file, because the context file itself is replaced.
        let lock = path.with_added_extension("lock");
        let lock = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(lock)
            .map_err(io_error)?;
        lock.lock().map_err(io_error)?;
        Ok((Self::load(path)?, lock))
    }

    /// Writes the file atomically. If others can write it too, [hold](Self::hold) it first.
    ///
    /// # Errors
    /// See [`ContextError`].
    pub fn save(&self, path: &Path) -> Result<(), ContextError> {
        let io_error = |source| ContextError::Io { op: "write", path: path.to_owned(), source };
        let text = toml::to_string(self).map_err(|error| io_error(io::Error::other(error)))?;
        create_folder(path).map_err(io_error)?;
        Writer::new(0o600).hidden().write(path, text.as_bytes()).map_err(io_error)
    }

    /// The context with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Context> {
        self.contexts.iter().find(|context| context.name == name)
    }

    /// Adds or replaces a context.
    pub fn put(&mut self, context: Context) {
        self.remove(&context.name);
        self.contexts.push(context);
        self.contexts.sort_by(|one, other| one.name.cmp(&other.name));
    }

    /// Adds or replaces the context of a newly created cluster. It becomes current only if no context is, or that of
    /// `palisade dev`, so the user stays on a real cluster that is in use. Returns a message if another was current.
    pub fn put_new(&mut self, context: Context) -> Option<String> {
        let name = context.name.clone();
        self.put(context);
        let is_local = |addr: &String| addr.starts_with("https://127.0.0.1:");
        let has_dev = self.get("dev").is_some_and(|dev| dev.addrs.iter().all(is_local));
        let current = self.current.get_or_insert_with(|| name.clone());
        if *current == name {
            return None;
        }
        if has_dev && current == "dev" {
            current.clone_from(&name);
            return Some(format!(
                "the current context is now {name:?}; to go back, run: palisade context use dev"
            ));
        }
        Some(format!(
            "the current context is still {current:?}; to switch, run: palisade context use {name}"
        ))
    }

    /// Removes a context. Returns whether it existed.
    pub fn remove(&mut self, name: &str) -> bool {
        let before = self.contexts.len();
        self.contexts.retain(|context| context.name != name);
        self.contexts.len() != before
    }

    /// The context with this name, or an error that lists the existing ones.
    ///
    /// # Errors
    /// There is none.
    pub fn named(&self, name: &str, path: &Path) -> Result<&Context, ContextError> {
        self.get(name).ok_or_else(|| ContextError::Unknown {
            name: name.to_owned(),
            path: path.to_owned(),
            known: self.contexts.iter().map(|context| context.name.clone()).collect(),
        })
    }
}

fn create_folder(file: &Path) -> io::Result<()> {
    file.parent().map_or(Ok(()), fs::create_dir_all)
}

/// Durably writes a new file that only its owner can read.
///
/// # Errors
/// The file already exists, or cannot be written.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn read(path: &Path) -> Result<String, ContextError> {
    fs::read_to_string(path).map_err(|source| ContextError::Io {
        op: "read",
        path: path.to_owned(),
        source,
    })
}

impl Overrides {
    /// The path of the context file.
    ///
    /// # Errors
    /// Neither a flag nor an environment variable gives its location.
    pub fn path(&self) -> Result<PathBuf, ContextError> {
        self.file.clone().map_or_else(default_path, Ok)
    }

    /// Merges the flags, the environment and the file.
    ///
    /// # Errors
    /// See [`ContextError`].
    pub fn resolve(&self) -> Result<Resolved, ContextError> {
        let context = self.context()?;
        let addresses = match (&self.addr, &context) {
            (Some(list), _) => Address::parse_list(list)?,
            (None, Some(context)) => {
                context.addrs.iter().map(|addr| Address::parse(addr)).collect::<Result<_, _>>()?
            }
            (None, None) => return Err(ContextError::NoneChosen { path: self.path()? }),
        };
        let ca_pem = match (&self.cacert, &context) {
            (Some(path), _) if path.as_os_str() == SYSTEM_CAS => SYSTEM_CAS.to_owned(),
            (Some(path), _) => read(path)?,
            (None, Some(context)) => context.ca_pem.clone(),
            (None, None) => return Err(ContextError::NoCa),
        };
        let (token, identity_pem) = self.credential(context.as_ref())?;
        let name = context.map(|context| context.name);
        let addresses_of = name.clone().filter(|_| self.addr.is_none());
        Ok(Resolved { name, addresses, addresses_of, ca_pem, token, identity_pem })
    }

    /// Picks a token or a certificate from a single source (`CTX-2`), because a replica that gets both uses only the
    /// token.
    fn credential(
        &self,
        context: Option<&Context>,
    ) -> Result<(Option<Secret>, Option<Secret>), ContextError> {
        let wrong = |why| Err(ContextError::Credentials(why));
        match (&self.client_cert, &self.token_file, &self.token) {
            (Some(_), Some(_), _) => {
                wrong("--client-cert and --api-token-file cannot be used together: pass only one")
            }
            (Some(cert), None, _) => {
                let key = self.client_key.clone().unwrap_or_else(|| cert.with_extension("key"));
                Ok((None, Some(Secret::new(format!("{}\n{}", read(cert)?, read(&key)?)))))
            }
            _ if self.client_key.is_some() => wrong("--client-key requires --client-cert"),
            (None, Some(path), _) => Ok((Some(Secret::new(read(path)?.trim())), None)),
            // A script that failed to read its token must not fall back to the context's credentials.
            (None, None, Some(token)) if token.trim().is_empty() => wrong(
                "PALISADE_TOKEN is set but empty: set it to a token, or unset it to use the context's credentials",
            ),
            (None, None, Some(token)) => Ok((Some(Secret::new(token.trim())), None)),
            (None, None, None) => {
                let token = context.map(|context| context.token.clone());
                let identity = context.and_then(|context| context.identity_pem.clone());
                Ok((token.filter(|token| !token.reveal().is_empty()), identity))
            }
        }
    }

    /// The context in which `palisade login` saved a session for exactly these addresses, unless a credential is given.
    fn signed_in(&self) -> Option<Context> {
        if self.token.is_some() || self.token_file.is_some() || self.client_cert.is_some() {
            return None;
        }
        let addresses = Address::parse_list(self.addr.as_ref()?).ok()?;
        let addrs: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let Contexts { current, contexts } = Contexts::load(&self.path().ok()?).ok()?;
        let here = contexts.into_iter().filter(|one| one.addrs == addrs && one.token.is_session());
        here.max_by_key(|one| Some(&one.name) == current.as_ref())
    }

    fn context(&self) -> Result<Option<Context>, ContextError> {
        // With an address and a CA the file is not needed, so a problem with it cannot cause a failure.
        if self.context.is_none() && self.addr.is_some() && self.cacert.is_some() {
            return Ok(self.signed_in());
        }
        let path = self.path()?;
        let contexts = Contexts::load(&path)?;
        match self.context.as_ref().or(contexts.current.as_ref()) {
            Some(name) => Ok(Some(contexts.named(name, &path)?.clone())),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Contexts {
        let context = |name: &str| Context {
            name: name.into(),
            addrs: vec![format!("https://{name}:7401")],
            ca_pem: "PEM".into(),
            token: Secret::new("pal_a_b"),
            identity_pem: None,
        };
        Contexts { current: Some("dev".into()), contexts: vec![context("dev"), context("prod")] }
    }

    #[test]
    fn a_new_cluster_takes_over_only_from_the_development_cluster() {
        let new = || Context { name: "new".into(), ..sample().contexts.remove(1) };
        let mut contexts = sample();
        assert!(contexts.put_new(new()).unwrap().contains("is still \"dev\""));
        contexts.contexts[0].addrs = vec!["https://127.0.0.1:7401".into()];
        assert!(contexts.put_new(new()).unwrap().contains("is now \"new\""));
        assert_eq!(contexts.current.as_deref(), Some("new"));
    }

    #[test]
    fn contexts_that_are_added_at_once_are_all_kept() {
        let (_dir, path) = &saved();
        std::thread::scope(|threads| {
            for number in 0..16 {
                threads.spawn(move || {
                    let (mut contexts, _lock) = Contexts::hold(path).unwrap();
                    contexts
                        .put(Context { name: format!("c{number}"), ..sample().contexts.remove(0) });
                    contexts.save(path).unwrap();
                });
            }
        });
        assert_eq!(Contexts::load(path).unwrap().contexts.len(), 18);
    }

    fn saved() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/contexts.toml");
        sample().save(&path).unwrap();
        (dir, path)
    }

    #[test]
    fn what_is_saved_is_private_and_read_back() {
        let (_dir, path) = saved();
        assert_eq!(Contexts::load(&path).unwrap(), sample());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_new_cluster_does_not_take_the_place_of_the_one_that_is_worked_on() {
        let trial = |name: &str| Context { name: name.into(), ..sample().contexts[0].clone() };
        let mut contexts = sample();
        let said = contexts.put_new(trial("trial")).unwrap();
        assert!(said.contains("still \"dev\"") && said.contains("context use trial"), "{said}");
        assert_eq!((contexts.current.as_deref(), contexts.contexts.len()), (Some("dev"), 3));
        assert_eq!(contexts.put_new(trial("dev")), None);
        let mut none = Contexts::default();
        assert_eq!(none.put_new(trial("first")), None);
        assert_eq!(none.current.as_deref(), Some("first"));
    }

    #[test]
    fn an_override_wins_over_the_file() {
        let (dir, path) = saved();
        let cacert = dir.path().join("ca");
        fs::write(&cacert, "OTHER").unwrap();
        let overrides = Overrides { file: Some(path), ..Overrides::default() };
        let plain = overrides.resolve().unwrap();
        assert_eq!((plain.name.as_deref(), plain.ca_pem.as_str()), (Some("dev"), "PEM"));
        let overrides = Overrides {
            context: Some("prod".into()),
            token: Some("pal_c_d".into()),
            cacert: Some(cacert),
            ..overrides
        };
        let other = overrides.resolve().unwrap();
        assert_eq!(other.addresses[0].to_string(), "https://prod:7401");
        assert_eq!(other.token.unwrap().reveal(), "pal_c_d");
        assert_eq!(other.ca_pem, "OTHER");
    }

    #[test]
    fn no_token_is_shown_by_debug() {
        assert!(!format!("{:?}", sample()).contains("pal_a_b"));
    }
}
