//! Gives a process its own `/etc/hosts`, which has the names of its local links.

use std::{
    io::{self, Write},
    process::{Command, Stdio},
};

use rustix::thread::UnshareFlags;

use crate::{driver::InstanceDir, system::SYSTEM_PATH};

/// Moves this process into a mount namespace with the instance's hosts file, if it has one. A failure is written to the
/// instance's log and is not fatal, because its variables have the same addresses.
pub(super) fn adopt(dir: &InstanceDir) {
    let hosts = dir.hosts();
    let enter = || {
        unshare_mounts()?;
        mount(&["--bind", &hosts.to_string_lossy(), "/etc/hosts"])
    };
    if hosts.exists()
        && let Err(error) = enter()
    {
        let _ =
            writeln!(io::stderr(), "palisade: the names of local links will not resolve: {error}");
    }
}

/// Moves this process into a mount namespace of its own.
pub(super) fn unshare_mounts() -> io::Result<()> {
    #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    // The node's later mounts still arrive here, and ours do not leave.
    mount(&["--make-rslave", "/"])
}

pub(super) fn mount(args: &[&str]) -> io::Result<()> {
    let mut command = Command::new("mount");
    let status = command
        .arg("-n")
        .args(args)
        .env_clear()
        .env("PATH", SYSTEM_PATH)
        .stdin(Stdio::null())
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("mount ended with {status}")))
    }
}
