//! Lets the default user reach an agent's data that is below a closed directory, as that of `palisade dev` in `/root` is.
//!
//! Opening that directory would show its other files to the process. So in the process's own mount namespace, an empty
//! directory covers it, and has only the ways to the agent's data and to the `palisade` binary.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, PermissionsExt},
    },
    path::{Path, PathBuf},
};

use super::hosts::{mount, unshare_mounts};
use crate::driver::{InstanceDir, RunConfig, is_default_user};

/// Opens the ways for this process, which is about to run `program`. A failure is only logged, because the start then
/// names the directory to open.
pub(super) fn open(dir: &InstanceDir, config: &RunConfig, program: Option<&Path>) {
    if !is_default_user(&config.user) {
        return;
    }
    // The instance is `instances/<id>` in the data directory.
    let data = dir.path().ancestors().nth(2);
    // The examples run `palisade hello`. Any other program stays as closed as its owner has made it.
    let binary = program.filter(|program| program.ends_with("palisade"));
    if let Err(error) = open_to(data.into_iter().chain(binary)) {
        let _ = writeln!(io::stderr(), "palisade: cannot open a way to the instance: {error}");
    }
}

fn open_to<'a>(targets: impl Iterator<Item = &'a Path>) -> io::Result<()> {
    let mut ways: Vec<(PathBuf, PathBuf)> = Vec::new();
    for target in targets {
        let target = target.canonicalize()?;
        let is_closed =
            |dir: &&Path| fs::metadata(dir).is_ok_and(|found| found.mode() & 0o001 == 0);
        let outermost = target.ancestors().skip(1).filter(is_closed).last().map(Path::to_owned);
        ways.extend(outermost.map(|closed| (closed, target)));
    }
    if ways.is_empty() {
        return Ok(());
    }

    unshare_mounts()?;
    // Once the targets are covered, only these descriptors lead to them.
    let held: io::Result<Vec<_>> = ways.iter().map(|(_, target)| fs::File::open(target)).collect();
    let held = held?;
    for closed in BTreeSet::from_iter(ways.iter().map(|(closed, _)| closed)) {
        mount(&["-t", "tmpfs", "-o", "mode=0711", "tmpfs", &closed.to_string_lossy()])?;
    }
    ways.iter().zip(&held).try_for_each(|((closed, target), file)| bind(file, closed, target))
}

/// Makes `file` appear at `target` again, which is below the cover of `closed`.
fn bind(file: &fs::File, closed: &Path, target: &Path) -> io::Result<()> {
    for step in target.ancestors().skip(1).take_while(|step| *step != closed) {
        fs::create_dir_all(step)?;
        fs::set_permissions(step, fs::Permissions::from_mode(0o711))?;
    }
    if file.metadata()?.is_dir() {
        fs::create_dir(target)?;
    } else {
        fs::File::create_new(target)?;
    }
    let source = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    mount(&["--no-canonicalize", "--rbind", &source, &target.to_string_lossy()])
}
