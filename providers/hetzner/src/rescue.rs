//! Installs an operating system and the agent on a Robot server, from Hetzner's rescue system.

use palisade_provider::{
    Call, Class, Install, Machine, Result,
    bootstrap::{Shell, address, is_plain, quote},
    http::{items, text},
    ssh,
};
use serde_json::Value;

use crate::robot::Robot;

/// The resets that are tried, in order. After the last one the machine fails.
const RESETS: [&str; 3] = ["sw", "hw", "hw"];
const BOOT_SECONDS: u64 = 600;
const INSTALLIMAGE: &str = "/root/.oldroot/nfs/install/installimage";
const IMAGES: &str = "/root/.oldroot/nfs/images";
/// Starts the first and the last line that the post-install script prints.
const REPORT: &str = "palisade post-install:";
/// Notes: the number of resets, the time of the last, the rescue system's host keys, and that it was left.
const COUNT: &str = "rescueResets";
const BOOTING: &str = "rescueBooting";
const FINGERPRINTS: &str = "rescueFingerprints";
const INSTALLED: &str = "installed";

fn fingerprints(body: &Value) -> String {
    let keys = items(body, "/rescue/host_key").unwrap_or_default();
    keys.iter().map(|key| text(key, "/key/fingerprint")).collect::<Vec<_>>().join(" ")
}

/// The script for the rescue system. It mirrors the first two NVMe disks, or else the first two SATA disks.
///
/// `installimage` ignores the exit status of the post-install script, so that script prints it. It runs in a chroot or
/// a container, from which only its output is sure to reach the rescue system.
fn script(install: &Install) -> Result<String> {
    if !is_plain(&install.image) || install.image.contains('/') {
        let rule = format!("the image must be the name of a file in {IMAGES}");
        return Err(Class::InvalidConfig.error(rule));
    }
    let post_install = quote(&format!(
        "exec 2>&1\necho {REPORT} started\ntrap 'echo \"{REPORT} exit status $?.\"; shred -u \"$0\"' EXIT\n{}",
        install.script()?
    ));
    Ok(format!(
        r#"set -eu
[ "$(hostname)" = rescue ] || {{ echo 'this is not the rescue system'; exit 1; }}
disks() {{ lsblk -dnpo NAME,TYPE,RM | awk -v like="^/dev/$1" '$1 ~ like && $2 == "disk" && $3 == 0 {{ print $1 }}' | sort; }}
set -- $(disks nvme)
[ $# -gt 0 ] || set -- $(disks sd)
[ $# -gt 0 ] || {{ echo 'the server has no NVMe or SATA disk'; exit 1; }}
{{
  echo "DRIVE1 $1"
  if [ $# -gt 1 ]; then printf 'DRIVE2 %s\nSWRAID 1\nSWRAIDLEVEL 1\n' "$2"; else echo 'SWRAID 0'; fi
  [ ! -d /sys/firmware/efi ] || echo 'PART /boot/efi esp 256M'
  printf '%s\n' 'BOOTLOADER grub' 'HOSTNAME {name}' 'PART /boot ext3 1024M' 'PART / ext4 all' 'IMAGE {IMAGES}/{image}'
}} >setup.conf
trap 'rm -f post-install' EXIT
printf '#!/bin/sh\ntoken=%s\n%s' "$token" {post_install} >post-install
chmod 700 post-install
umask 022
TERM=xterm {INSTALLIMAGE} -a -c "$PWD/setup.conf" -x "$PWD/post-install" >output 2>&1 || {{ cat output; exit 1; }}
grep -aqF '{REPORT} started' output || {{ cat output; echo 'installimage did not run the post-install script'; exit 1; }}
sed -n '/{REPORT} started/,/{REPORT} exit/p' output
grep -aqF '{REPORT} exit status 0.' output
"#,
        name = install.name,
        image = install.image,
    ))
}

impl Robot {
    /// A shell in the rescue system, if the server runs it and proves a host key that Robot reports.
    async fn try_shell(&self, machine: &Machine, call: &Call) -> Result<Option<Shell<'_>>> {
        let presented = self.cx.transport.ssh.host_keys(address(machine)?).await?;
        if presented.is_empty() {
            return Ok(None);
        }
        let mut reported = call.journal.get(FINGERPRINTS).unwrap_or_default();
        if reported.is_empty() {
            let path = format!("/boot/{}/rescue/last", machine.id);
            reported = fingerprints(&self.send("GET", &path, &[], call).await?);
        }
        let trusts_any = reported.is_empty() && self.config.get("trustFirstHostKey") == true;
        let is_reported = |one: &String| reported.split(' ').any(|known| known == one);
        let key =
            presented.iter().find(|key| trusts_any || key.fingerprints.iter().any(is_reported));
        let Some(key) = key else { return Ok(None) };
        let shell = Shell::new(&self.cx, machine, &key.key)?;
        // The installed system may be running still, or again. It refuses our key or has another name.
        let name = shell.run("hostname", "").await;
        Ok(name.is_ok_and(|name| name.trim() == "rescue").then_some(shell))
    }

    /// Brings the server into the rescue system.
    pub(crate) async fn rescue_shell(&self, machine: &Machine, call: &Call) -> Result<Shell<'_>> {
        let booting = || Class::InProgress.error("the rescue system is booting").after(20);
        let count: usize = call.journal.get(COUNT).and_then(|n| n.parse().ok()).unwrap_or(0);
        if count > 0
            && let Some(shell) = self.try_shell(machine, call).await?
        {
            return Ok(shell);
        }
        if call.is_recent(BOOTING, BOOT_SECONDS) {
            return Err(booting());
        }
        let Some(reset) = RESETS.get(count) else {
            return Err(Class::InvalidState.error(format!(
                "after {count} resets, server {} does not run a rescue system with a host key that Robot \
                 reports; check its console, and see the setting trustFirstHostKey",
                machine.id
            )));
        };
        self.owned(&machine.id, call).await?;
        let key = ssh::public_key(&self.cx.ssh_identity()?)?;
        let fingerprint = self.register(&crate::key_name(&key), &key, call).await?;
        let path = format!("/boot/{}/rescue", machine.id);
        self.send("DELETE", &path, &[], call).await?;
        let form = [("os", "linux"), ("authorized_key[]", fingerprint.as_str())];
        let active = self.send("POST", &path, &form, call).await?;
        call.journal.put(FINGERPRINTS, &fingerprints(&active)).await?;
        let offered = self.send("GET", &format!("/reset/{}", machine.id), &[], call).await?;
        let is_offered = items(&offered, "/reset/type")?.iter().any(|kind| kind == reset);
        call.journal.put(COUNT, &(count + 1).to_string()).await?;
        call.stamp(BOOTING).await?;
        self.press(&machine.id, if is_offered { reset } else { "hw" }, call).await?;
        Err(booting())
    }

    pub(crate) async fn start_install(
        &self,
        machine: &Machine,
        install: &Install,
        call: &Call,
    ) -> Result<()> {
        let script = script(install)?;
        self.owned(&machine.id, call).await?;
        Shell::pinned(&self.cx, machine, call)?.launch(&install.token, &script, call).await
    }

    pub(crate) async fn finish_install(&self, machine: &Machine, call: &Call) -> Result<()> {
        let shell = Shell::pinned(&self.cx, machine, call)?;
        if call.journal.get(INSTALLED).is_none() {
            shell.finished().await?;
            self.send("DELETE", &format!("/boot/{}/rescue", machine.id), &[], call).await?;
            call.journal.put(INSTALLED, "yes").await?;
        }
        // Only the rescue system has the pinned host key, so a repeat cannot reboot the new system. If the
        // repeat fails for that reason, the join ends the wait.
        shell.run("setsid sh -c 'sleep 1; reboot' </dev/null >/dev/null 2>&1 &", "").await.map(drop)
    }
}
