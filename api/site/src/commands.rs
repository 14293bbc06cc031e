//! The commands that a workflow sends to a site. Every payload names the workflow and the machine's UUID, as
//! [`Boot::machines`](crate::Boot::machines) lists them.

use std::{collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Image;

/// The lane of all these commands. It gives each value of the payload's `machine` a lane of its own.
pub const LANE: &str = "per-machine";

/// How to declare a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// The name of the kind.
    pub name: &'static str,
    /// Whether running it twice is harmless.
    pub retry_safe: bool,
    /// How long it may take.
    pub timeout: Duration,
}

const fn kind(name: &'static str, retry_safe: bool, minutes: u64) -> Kind {
    Kind { name, retry_safe, timeout: Duration::from_secs(minutes * 60) }
}

/// Waits until the site's section lists the workflow, checks the installer's files, and caches the image.
pub const PREPARE: Kind = kind("site.prepare", true, 60);
/// Waits for the machine's installer and returns what it found.
pub const IDENTIFY: Kind = kind("site.identify", true, 20);
/// Overwrites every disk with zeros. A large hard disk takes a day.
pub const ERASE: Kind = kind("site.erase", false, 72 * 60);
/// Writes the image to a disk, reads it back and compares it.
pub const WRITE: Kind = kind("site.write", false, 60);
/// Writes the join token and the cloud-init data into the installed system.
pub const DELIVER: Kind = kind("site.deliver", true, 5);
/// Reboots the machine. From then on it boots its own disk. Succeeds also if the installer is already gone.
pub const REBOOT: Kind = kind("site.reboot", true, 5);
/// All of them.
pub const KINDS: [Kind; 6] = [PREPARE, IDENTIFY, ERASE, WRITE, DELIVER, REBOOT];

/// The codes with which these commands fail. An agent that is not a site returns `UNSUPPORTED`.
pub mod code {
    /// The section does not list the workflow, or no longer does.
    pub const NO_WORKFLOW: &str = "NO_WORKFLOW";
    /// The site lacks the installer's kernel or initrd, or its installer is too old for the command.
    pub const NO_INSTALLER: &str = "NO_INSTALLER";
    /// The image could not be downloaded or stored. Another attempt may succeed.
    pub const IMAGE_UNAVAILABLE: &str = "IMAGE_UNAVAILABLE";
    /// The image's signature, digest or format is wrong. Nothing was written.
    pub const IMAGE_INVALID: &str = "IMAGE_INVALID";
    /// The installer did not report in time, or stopped reporting. Another power cycle may help.
    pub const INSTALLER_TIMEOUT: &str = "INSTALLER_TIMEOUT";
    /// The machine loaded the installer more than [`BOOTS_MAX`](crate::BOOTS_MAX) times.
    pub const BOOT_LOOP: &str = "BOOT_LOOP";
    /// The machine has restarted since it was identified.
    pub const MACHINE_RESTARTED: &str = "MACHINE_RESTARTED";
    /// The disk is missing, ambiguous or too small. Nothing was written.
    pub const NO_DISK: &str = "NO_DISK";
    /// A disk could not be written, or was read back differently.
    pub const WRITE_FAILED: &str = "WRITE_FAILED";
    /// The installed system's root file system could not be found or written.
    pub const DELIVER_FAILED: &str = "DELIVER_FAILED";
    /// The payload is malformed.
    pub const INVALID_PAYLOAD: &str = "INVALID_PAYLOAD";
}

/// The payload of `site.prepare`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SitePrepare")]
pub struct Prepare {
    /// The workflow's ID.
    pub workflow: String,
    /// The machine's UUID, in lower case.
    pub machine: String,
    /// The image to cache.
    pub image: Image,
}

/// The result of `site.prepare`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Prepared {
    /// The image's uncompressed size.
    pub disk_bytes: u64,
}

/// The payload of `site.identify`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SiteIdentify")]
pub struct Identify {
    /// The workflow's ID.
    pub workflow: String,
    /// The machine's UUID, in lower case.
    pub machine: String,
    /// How long to wait for the installer. Keep it below the command's timeout.
    pub wait_seconds: u64,
}

/// The result of `site.identify`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Identified {
    /// Identifies this run of the installer. Later commands repeat it.
    pub boot_id: String,
    /// The UUID as Linux reports it. Bind the join token to this.
    pub product_uuid: String,
    /// The MAC addresses of all network interfaces.
    pub macs: Vec<String>,
    /// The disks that are not removable.
    pub disks: Vec<Disk>,
    /// The SHA-256 of the join token's secret, in hex. It is the same throughout a workflow.
    pub secret_sha256: String,
}

/// A disk of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Disk {
    /// The kernel's name for it, such as `sda` or `nvme0n1`.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// Its serial number, or empty.
    pub serial: String,
}

/// The payload of `site.erase`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SiteErase")]
pub struct Erase {
    /// The workflow's ID.
    pub workflow: String,
    /// The machine's UUID, in lower case.
    pub machine: String,
    /// The boot ID that `site.identify` returned.
    pub boot_id: String,
}

/// The payload of `site.write`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SiteWrite")]
pub struct Write {
    /// The workflow's ID.
    pub workflow: String,
    /// The machine's UUID, in lower case.
    pub machine: String,
    /// The boot ID that `site.identify` returned.
    pub boot_id: String,
    /// The image to write.
    pub image: Image,
    /// The disk: a name such as `/dev/sda`, `serial=SERIAL`, `smallest` or `largest`. Empty means the only disk.
    pub disk: String,
}

/// The result of `site.write`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Written {
    /// The name of the disk, such as `sda`.
    pub disk: String,
    /// How many bytes were written and verified.
    pub bytes: u64,
}

/// The payload of `site.deliver`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SiteDeliver")]
pub struct Deliver {
    /// The workflow's ID.
    pub workflow: String,
    /// The machine's UUID, in lower case.
    pub machine: String,
    /// The boot ID that `site.identify` returned.
    pub boot_id: String,
    /// The disk that `site.write` returned.
    pub disk: String,
    /// The join token's ID. The site adds the secret.
    pub token_id: String,
    /// The replicas' gateways, as `host:port`.
    pub servers: Vec<String>,
    /// The pins of the cluster's CA.
    pub pins: Vec<String>,
    /// The node's name and host name.
    pub node_name: String,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// cloud-init user data, or empty. It is stored and visible, and a whole payload is limited to 64 KiB.
    pub user_data: String,
}

/// The payload of `site.reboot`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SiteReboot")]
pub struct Reboot {
    /// The workflow's ID.
    pub workflow: String,
    /// The machine's UUID, in lower case.
    pub machine: String,
}

/// Checks the syntax of [`Write::disk`].
///
/// # Errors
/// What is wrong with the text.
pub fn check_disk(disk: &str) -> Result<(), String> {
    let name = disk.strip_prefix("/dev/").unwrap_or(disk);
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let is_serial = disk.strip_prefix("serial=").is_some_and(|serial| !serial.is_empty());
    if disk.is_empty() || is_name || is_serial {
        return Ok(());
    }
    Err(format!("{disk:?} is not a disk: use /dev/NAME, serial=SERIAL, smallest or largest"))
}
