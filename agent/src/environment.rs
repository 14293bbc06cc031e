//! What the agent takes from its own process: environment variables and the limit on open files.

use std::{fs, sync::OnceLock};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::ConfigError;

const PIDS_MAX: &str = "PALISADE_PIDS_MAX";
/// The highest value that `pids.max` takes.
const PIDS_MAX_MAX: u32 = 1 << 22;

const TRASH_KEEP: &str = "PALISADE_TRASH_KEEP";
pub(crate) const TRASH_KEEP_MS: u64 = 7 * 24 * 3_600_000;

static OPEN_FILES_BEFORE: OnceLock<u64> = OnceLock::new();

fn invalid(reason: String) -> ConfigError {
    ConfigError::Invalid { field: "environment", reason }
}

/// Refuses variables of the agent that it cannot read.
pub(crate) fn check() -> Result<(), ConfigError> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name == "PATH" || name.starts_with("PALISADE_")) {
        variable(&name)?;
    }
    trash_keep_ms()?;
    pids_default().map(drop)
}

/// How long the node keeps a deleted volume.
pub(crate) fn trash_keep_ms() -> Result<u64, ConfigError> {
    variable(TRASH_KEEP)?.map_or(Ok(TRASH_KEEP_MS), |text| {
        palisade_values::duration::parse(&text)
            .map_err(|why| invalid(format!("{TRASH_KEEP} is `{text}`: {why}")))
    })
}

/// The value of a variable; `None` when it is unset or empty.
pub(crate) fn variable(name: &str) -> Result<Option<String>, ConfigError> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(|value| value.into_string()).transpose().map_err(|_| {
        invalid(format!("{name} is not valid UTF-8; correct it or unset it, and restart the agent"))
    })
}

/// The most processes and threads of an instance whose spec sets no limit; 0: no limit.
/// The default is systemd's: 15% of what the kernel allows.
pub(crate) fn pids_default() -> Result<u32, ConfigError> {
    if let Some(text) = variable(PIDS_MAX)? {
        return text.parse().ok().filter(|count| *count <= PIDS_MAX_MAX).ok_or_else(|| {
            invalid(format!(
                "{PIDS_MAX} is `{text}`; set a number up to {PIDS_MAX_MAX}, or 0 for no limit"
            ))
        });
    }
    let kernel = ["pid_max", "threads-max"].into_iter().filter_map(|name| {
        fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse::<u32>().ok()
    });
    Ok(kernel.min().unwrap_or(32_768).min(PIDS_MAX_MAX) * 15 / 100)
}

/// Raises the soft limit on open files to the hard one. The agent keeps two for each instance, and
/// the usual soft limit is 1,024.
pub(crate) fn raise_open_files() {
    let Rlimit { current: Some(current), maximum } = getrlimit(Resource::Nofile) else { return };
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => _ = OPEN_FILES_BEFORE.set(current),
        Err(error) => tracing::warn!(%error, limit = current, "cannot raise the open file limit"),
    }
}

/// Lowers the soft limit again before an `exec`, so that the next agent gives its instances the same one.
pub(crate) fn restore_open_files() {
    let Some(before) = open_files_before() else { return };
    let limit = Rlimit { current: Some(before), ..getrlimit(Resource::Nofile) };
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot restore the open file limit");
    }
}

/// The soft limit before it was raised, which is the one that instances get.
pub(crate) fn open_files_before() -> Option<u64> {
    OPEN_FILES_BEFORE.get().copied()
}
