//! How a task's newer fields travel in the agent protocol's closed messages: a suffix on the driver's name, JSON in a
//! label, and prefixes on the keys of secrets. Saved specs hold these strings, and only this file has them.

use crate::instance::Settings;

/// The label that holds a task's [`Settings`].
pub const LABEL: &str = "palisade.settings";

/// Starts the keys of an instance's `secret_env` that are for its companions.
pub const COMPANION_SECRET: &str = "=task:";

/// Starts the names of the secrets that hold the values of apps' variables. A spec's `env` can name them, and agents
/// store them.
pub const APP_VALUE_PREFIX: &str = "app-value.";

/// Starts the keys of `secret_env` that only `${secret:name}` refers to.
const REFERENCE: &str = "=secret:";

/// The driver of a run that only pulls its image.
pub const PULL_ONLY: &str = "docker.pull";

/// What a driver must understand of a task. Each level includes the earlier ones. An agent offers its drivers under one
/// name for each level, so it never gets a task whose fields it would ignore.
///
/// There will be no more levels: a new field needs the [capability](crate::Capability) of its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// A command and its environment.
    Plain,
    /// Secrets in the environment.
    Secrets,
    /// Mounts, file options, references and health options.
    Options,
    /// `disconnect.stopAfter`.
    StopAfter,
    /// [`Settings`] and companions.
    Settings,
}

impl Level {
    /// All levels, lowest first.
    pub const ALL: [Self; 5] =
        [Self::Plain, Self::Secrets, Self::Options, Self::StopAfter, Self::Settings];

    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Secrets => ".secrets",
            Self::Options => ".v2",
            Self::StopAfter => ".v3",
            Self::Settings => ".v4",
        }
    }

    /// The level that a driver's name in a spec or an inventory has.
    #[must_use]
    pub fn of(driver: &str) -> Self {
        Self::ALL.into_iter().rfind(|one| driver.ends_with(one.suffix())).unwrap_or(Self::Plain)
    }

    /// A driver's name at this level.
    #[must_use]
    pub fn name(self, driver: &str) -> String {
        format!("{driver}{}", self.suffix())
    }
}

/// The driver that runs a task whose spec has this name. An unknown suffix stays, so that no driver matches.
#[must_use]
pub fn driver(name: &str) -> &str {
    match name.strip_suffix(Level::of(name).suffix()).unwrap_or(name) {
        PULL_ONLY => "docker",
        "" => "process",
        name => name,
    }
}

/// The label of a task with these settings, if it needs one.
#[must_use]
pub fn settings_label(driver: &str, settings: &Settings) -> Option<(String, String)> {
    // Text, numbers and maps with text keys always encode.
    (Level::of(driver) == Level::Settings || !settings.is_default())
        .then(|| (LABEL.to_owned(), serde_json::to_string(settings).unwrap_or_default()))
}

/// Reads a task's settings from its labels. They count only with the driver's suffix, which a user cannot write.
///
/// # Errors
/// The label is missing or invalid.
pub fn settings<'a>(
    driver: &str,
    label: impl FnOnce(&str) -> Option<&'a String>,
) -> Result<Settings, String> {
    if Level::of(driver) != Level::Settings {
        return Ok(Settings::default());
    }
    let text = label(LABEL).ok_or("the instance's spec lacks its settings")?;
    serde_json::from_str(text).map_err(|error| {
        format!("this agent cannot read the instance's settings ({error}): upgrade it")
    })
}

/// The key in an instance's `secret_env` of a secret that only `${secret:name}` refers to. It cannot be the name of a
/// variable, and the agent does not put it into the environment.
#[must_use]
pub fn reference_key(secret: &str) -> String {
    format!("{REFERENCE}{secret}")
}

/// The secret's name in a key from [`reference_key`].
#[must_use]
pub fn referenced_secret(key: &str) -> Option<&str> {
    key.strip_prefix(REFERENCE)
}
