//! Hands a replica's directory back to the service that runs it, after `repair` or `recover`.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{MetadataExt, fchown},
    path::Path,
};

use palisade_cli::output::{Failure, Outcome};
use rustix::{
    fs::{Dir, Mode, OFlags, openat},
    io::Errno,
};

use crate::replica::dir::IDENTITY;

const UNIT_DATA: &str = "/var/lib/palisade";
const ENABLED_UNIT: &str = "/etc/systemd/system/multi-user.target.wants/palisade.service";

/// Whether systemd runs the replica in this directory.
pub(super) fn is_run_by_systemd(dir: &Path) -> bool {
    match (fs::canonicalize(dir), fs::canonicalize(UNIT_DATA)) {
        (Ok(given), Ok(of_unit)) => given == of_unit && Path::new(ENABLED_UNIT).exists(),
        _ => false,
    }
}

pub(super) fn start_command(dir: &Path) -> String {
    if is_run_by_systemd(dir) {
        return "systemctl start palisade".to_owned();
    }
    format!("palisade serve --dir {}", dir.display())
}

/// Gives root's files to the directory's owner. A command that has failed may have written some too.
pub(super) fn keep_owner(dir: &Path, outcome: Outcome) -> Outcome {
    if !rustix::process::geteuid().is_root() || !dir.join(IDENTITY).exists() {
        return outcome;
    }

    let given = File::open(dir).and_then(|top| {
        let owner = top.metadata()?;
        if owner.uid() == 0 { Ok(()) } else { give_entries(&top, &owner) }
    });
    let Err(error) = given else { return outcome };

    let what = format!("cannot give the files in {} to its owner", dir.display());
    let failure = Failure::caused(what, &error);
    Err(match outcome {
        Ok(()) => failure.hint("do that with `chown -R` before you start the replica"),
        Err(first) => first.note(failure.detail),
    })
}

/// Follows no symbolic link, because the owner could point one anywhere.
fn give_entries(dir: &File, owner: &Metadata) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }

        let file = match openat(dir, name, flags, Mode::empty()) {
            // A link, a socket, or a file that a running replica has just deleted.
            Err(Errno::LOOP | Errno::NXIO | Errno::NOENT) => continue,
            opened => File::from(opened?),
        };
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            give_entries(&file, owner)?;
        }
        if metadata.uid() == 0 {
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}
