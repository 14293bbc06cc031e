//! One boot of a machine: its PID, mount and network namespaces.
//!
//! When its first process ends, the kernel kills the others. That frees the mounts, loop devices, addresses and
//! firewall rules, so the next boot finds only what is on the disk.

use std::{
    ffi::OsString,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use super::Machines;
use crate::{
    enclosure,
    ingress::scenario::until,
    proc,
    rig::{Member, shut_down, tool, words},
};

pub(super) struct System {
    home: PathBuf,
    /// Its port on the switch.
    link: String,
    unshare: Member,
    /// Its first process, which ends with `unshare`.
    init: u32,
}

impl System {
    pub(crate) async fn boot(index: usize, home: &Path, log: PathBuf) -> Result<Self> {
        let mut args = words(&[&"--mount", &"--net", &"--pid", &"--kill-child", &"--mount-proc"]);
        args.extend(words(&[&"--fork", &"sh", &"-c", &include_str!("boot.sh"), &"boot.sh", &home]));
        let program = enclosure::tool("unshare").context("unshare is not installed")?;
        let unshare = Member::new(format!("machine {}", index + 1), &program, args, log);
        unshare.start()?;

        let booted = home.join("booted");
        until(async || {
            ensure!(booted.exists() || unshare.is_over(), "{} does not boot", unshare.name);
            Ok(())
        })
        .await?;
        ensure!(!unshare.is_over(), unshare.complaint("did not boot"));
        fs::remove_file(booted)?;

        let parent = unshare.pid();
        let child = proc::all().into_iter().find(|(_, stat)| Some(stat.parent) == parent);
        let (init, _) = child.context("the machine has no process")?;
        let system = Self { home: home.to_owned(), link: format!("m{index}"), unshare, init };
        system.plug_in(index).await?;
        Ok(system)
    }

    async fn plug_in(&self, index: usize) -> Result<()> {
        let Self { link, init, .. } = self;
        let outside = format!(
            "link add {link} type veth peer name eth0 netns {init}\nlink set {link} master hub up\n"
        );
        tool::fed("ip", &[&"-batch", &"-"], &outside).await?;

        let inside = format!(
            "link set lo up\nlink set eth0 address 02:00:00:00:00:{:02x}\n\
             addr add {}/24 dev eth0\nlink set eth0 up\n",
            index + 1,
            Machines::address(index)
        );
        let net = format!("--net=/proc/{init}/ns/net");
        tool::fed("nsenter", &[&net, &"ip", &"-batch", &"-"], &inside).await.map(drop)
    }

    /// The command that runs another one on this machine.
    pub(crate) fn enter(&self) -> String {
        format!("nsenter --target {} --mount --net --pid --", self.init)
    }

    /// The words of [`Self::enter`].
    pub fn within(&self) -> Vec<OsString> {
        self.enter().split(' ').map(OsString::from).collect()
    }

    /// Where the rig sees its disk.
    pub fn disk(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{}/disk", self.init, self.home.display()))
    }

    pub(crate) async fn unplug(&self) -> Result<()> {
        tool::run("ip", &[&"link", &"set", &self.link, &"nomaster"]).await.map(drop)
    }

    pub(crate) async fn replug(&self) -> Result<()> {
        tool::run("ip", &[&"link", &"set", &self.link, &"master", &"hub"]).await.map(drop)
    }

    /// After this nothing reaches the disk, nor do the writes of file systems in its files.
    pub(crate) async fn drop_unsynced_data(&self) -> Result<()> {
        let disk = self.disk();
        // Otherwise it would shut down the file system of the machine that runs the rig.
        let is_mounted = fs::metadata(&disk)?.dev() != fs::metadata(&self.home)?.dev();
        ensure!(is_mounted, "{} has no file system of its own", self.unshare.name);
        shut_down(&disk).await
    }

    /// Kills all processes, and waits until the disk is free.
    pub(crate) async fn halt(&self) -> Result<()> {
        // The kernel would remove it too, but only when the last closed connection has timed out.
        tool::run("ip", &[&"link", &"delete", &self.link]).await?;
        self.unshare.kill()?;

        let image = self.home.join("disk.img");
        until(async || {
            ensure!(proc::process(self.init).is_none(), "{} still runs", self.unshare.name);
            if image.exists() {
                let devices = tool::run("losetup", &[&"--associated", &image]).await?;
                ensure!(devices.is_empty(), "a disk is still in use: {devices}");
            }
            Ok(())
        })
        .await
    }
}
