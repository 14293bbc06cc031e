//! Keeps the files that open a cluster out of builds and sent files. Everything here blocks.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::patterns::Patterns;
use crate::output::{Failure, Outcome};

/// `palisade dev` usually runs in the project, and its directory cannot be moved meanwhile.
pub(super) const DEV_DIRECTORY: &str = ".palisade-dev";
/// Larger files are not read.
const FILE_BYTES_MAX: u64 = 64 << 10;
const KEY_BYTES: usize = 32;
/// Anything shorter is a placeholder.
const CREDENTIAL_CHARS_MIN: usize = 40;
/// They mark the directories of `palisade dev`, of `cluster install` and of a replica, which have several keys.
const DIRECTORY_MARKERS: [&str; 3] = ["dev.lock", "install.json", "replica.toml"];

/// A file or directory with keys.
struct Found {
    path: PathBuf,
    what: &'static str,
}

/// The quoted values that follow a field's name in JSON or TOML.
fn values<'a>(text: &'a str, field: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(field).skip(1).filter_map(|rest| {
        let value = rest.trim_start().strip_prefix([':', '='])?.trim_start().strip_prefix('"')?;
        value.trim_start_matches('"').split('"').next()
    })
}

fn is_recovery_file(text: &str) -> bool {
    let is_key = |value: &str| hex::decode(value).is_ok_and(|key| key.len() == KEY_BYTES);
    text.contains("\"lineage\"") && values(text, "\"stateKey\"").any(is_key)
}

fn is_context_file(text: &str) -> bool {
    if !text.contains("[[context]]") || !text.contains("ca_pem") {
        return false;
    }
    let mut credentials = values(text, "\ntoken").chain(values(text, "\nidentity_pem"));
    credentials.any(|value| value.len() >= CREDENTIAL_CHARS_MIN)
}

/// What a file holds, if it is one of ours. A backup key is only random bytes, so its name has to tell.
fn recognize(path: &Path, content: &[u8]) -> Option<&'static str> {
    if content.len() == KEY_BYTES && path.ends_with("backup.key") {
        return Some("the key of a cluster's backups");
    }

    let text = str::from_utf8(content).ok()?;
    if is_recovery_file(text) {
        Some("a cluster's recovery keys")
    } else if is_context_file(text) {
        Some("the credentials for a cluster")
    } else {
        None
    }
}

/// Skips the links in a directory, whose targets are not sent. What cannot be read cannot be sent either.
fn find(path: &Path, ignored: &Patterns) -> Option<Found> {
    let metadata = fs::metadata(path).ok()?;
    if metadata.is_file() && metadata.len() <= FILE_BYTES_MAX && !ignored.cover(path) {
        let what = recognize(path, &fs::read(path).ok()?)?;
        return Some(Found { path: path.to_owned(), what });
    }
    if !metadata.is_dir() || ignored.cover_wholly(path) {
        return None;
    }

    for entry in fs::read_dir(path).ok()?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
            continue;
        }
        let child = entry.path();
        let Some(found) = find(&child, ignored) else { continue };
        if DIRECTORY_MARKERS.iter().any(|marker| child.join(marker).exists()) {
            return Some(Found { path: child, what: "a cluster's keys" });
        }
        return Some(found);
    }
    None
}

/// Fails if a file or a directory that is about to be sent has keys.
pub(in crate::commands) fn refuse_to_send(path: &Path) -> Outcome {
    refuse(path, &Patterns::new(path, []))
}

/// The same for an archive, which leaves out each [`DEV_DIRECTORY`] below `path`.
pub(super) fn refuse_to_pack(path: &Path) -> Outcome {
    refuse(path, &Patterns::new(path, [format!("**/{DEV_DIRECTORY}").as_str()]))
}

fn refuse(path: &Path, ignored: &Patterns) -> Outcome {
    let Some(Found { path, what }) = find(path, ignored) else { return Ok(()) };
    Err(Failure::usage(format!("{} has {what}, and must not be sent", path.display()))
        .hint("move it out of the project; a service that needs it can get it as a secret"))
}

/// Fails if a build's context has keys that the text of its `.dockerignore` does not list.
pub(super) fn refuse_to_build(services: &str, context: &Path, ignore: &str) -> Outcome {
    let ignored = Patterns::new(context, ignore.lines());
    let Some(Found { path, what }) = find(context, &ignored) else { return Ok(()) };

    let name = path.strip_prefix(context).unwrap_or(&path).display();
    let detail = format!("the build of {services} would include {name}, which has {what}");
    let mut hint = format!("add the line {name} to the build's .dockerignore");
    if !path.ends_with(DEV_DIRECTORY) {
        hint = format!("move {} out of the project, or {hint}", path.display());
    }
    Err(Failure::usage(detail).hint(hint))
}

#[cfg(test)]
mod tests {
    use palisade_client::context_file::{Context, Contexts, Secret};

    use super::*;
    use crate::commands::{backups::RecoveryFile, uploads::pack::pack};

    #[test]
    fn a_recovery_file_is_refused_under_any_name_unless_the_build_ignores_it() {
        let project = tempfile::tempdir().unwrap();
        fs::create_dir(project.path().join("docs")).unwrap();
        let write = |state_key: String| {
            let file = RecoveryFile { state_key, ..RecoveryFile::default() };
            fs::write(project.path().join("docs/notes"), serde_json::to_vec_pretty(&file).unwrap())
                .unwrap();
        };
        let build = |ignore| refuse_to_build("web", project.path(), ignore);

        write("YOUR-KEY".to_owned());
        assert!(build("").is_ok());

        write("5a".repeat(KEY_BYTES));
        assert!(build("").unwrap_err().detail.contains("would include docs/notes"));
        assert!(build("target\r\ndocs/\r\n").is_ok());
        assert!(build("*\n!docs/notes").is_err());
        assert!(pack(project.path(), true).is_err());
    }

    #[test]
    fn a_cluster_s_directory_is_named_as_a_whole_and_left_out_of_a_mount() {
        let project = tempfile::tempdir().unwrap();
        let dev = project.path().join(".palisade-dev");
        fs::create_dir_all(dev.join("replica-1/pki")).unwrap();
        fs::write(dev.join("dev.lock"), "").unwrap();
        fs::write(dev.join("replica-1/pki/backup.key"), [200; KEY_BYTES]).unwrap();

        let failure = refuse_to_build("web", project.path(), "").unwrap_err();
        assert!(failure.detail.contains("would include .palisade-dev, which"), "{failure:?}");

        let with_cluster = pack(project.path(), false).unwrap().digest;
        assert!(pack(&dev, false).is_err());
        fs::remove_dir_all(dev).unwrap();
        assert_eq!(pack(project.path(), false).unwrap().digest, with_cluster);
    }

    #[test]
    fn a_context_file_is_refused_if_it_has_a_credential() {
        let project = tempfile::tempdir().unwrap();
        let file = project.path().join("settings");
        for (token, is_refused) in [(String::new(), false), (format!("pal_id_{:043}", 0), true)] {
            let mut contexts = Contexts::default();
            contexts.put(Context {
                name: "prod".to_owned(),
                addrs: Vec::new(),
                ca_pem: String::new(),
                token: Secret::new(token),
                identity_pem: None,
            });
            contexts.save(&file).unwrap();
            assert_eq!(refuse_to_send(&file).is_err(), is_refused);
        }
    }
}
