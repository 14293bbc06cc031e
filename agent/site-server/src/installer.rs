//! The installer's protocol, and the choice of a disk.
//!
//! Once a second the installer posts a report, with one fact on each line:
//!
//! ```text
//! boot BOOT_ID
//! uuid UUID
//! can erase
//! mac ADDRESS
//! disk NAME BYTES SERIAL
//! done STEP EXIT_CODE MESSAGE
//! ```
//!
//! The response is one instruction: `wait`, `reboot`, `erase STEP DISK BYTES`, `write STEP DISK FORMAT BYTES SHA256` or
//! `deliver STEP DISK`. The site repeats it until the step is done, and the installer runs each step once.

use palisade_site::Disk;

/// More disks or addresses would not fit in a command's result.
const ITEMS_MAX: usize = 96;

#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub boot_id: String,
    pub uuid: String,
    /// An installer that was built from an earlier release ignores that instruction.
    pub can_erase: bool,
    pub macs: Vec<String>,
    pub disks: Vec<Disk>,
    /// The last step that ended, and its outcome.
    pub done: Option<(String, Result<(), String>)>,
}

/// Whether text can be a word of an instruction.
pub(crate) fn is_word(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=64).contains(&text.len()) && text.bytes().all(is_plain)
}

impl Report {
    /// Ignores lines that it does not know.
    pub fn parse(text: &str) -> Option<Self> {
        let mut report = Self::default();
        for line in text.lines() {
            let mut words = line.splitn(4, ' ');
            let [name, first, second, rest] = [(); 4].map(|()| words.next().unwrap_or_default());
            let text = |max| rest.trim().chars().filter(|c| !c.is_control()).take(max).collect();
            match name {
                "boot" => first.clone_into(&mut report.boot_id),
                "uuid" => report.uuid = palisade_site::parse_uuid(first).ok()?,
                "can" if first == "erase" => report.can_erase = true,
                "mac" => report.macs.extend(palisade_site::parse_mac(first)),
                "disk" if is_word(first) => report.disks.push(Disk {
                    name: first.to_owned(),
                    bytes: second.parse().ok()?,
                    serial: text(64),
                }),
                "done" if second == "0" => report.done = Some((first.to_owned(), Ok(()))),
                "done" => report.done = Some((first.to_owned(), Err(text(500)))),
                _ => {}
            }
        }
        report.macs.truncate(ITEMS_MAX);
        report.disks.truncate(ITEMS_MAX);
        (is_word(&report.boot_id) && !report.uuid.is_empty()).then_some(report)
    }
}

/// The one disk that `wanted` selects, if it holds `bytes`. It never guesses between two.
pub(crate) fn choose_disk<'a>(
    disks: &'a [Disk],
    wanted: &str,
    bytes: u64,
) -> Result<&'a Disk, String> {
    let sizes = || disks.iter().map(|disk| disk.bytes);
    let selects = |disk: &&Disk| match (wanted, wanted.strip_prefix("serial=")) {
        ("", _) => true,
        ("smallest", _) => sizes().min() == Some(disk.bytes),
        ("largest", _) => sizes().max() == Some(disk.bytes),
        (_, Some(serial)) => disk.serial == serial,
        (name, None) => disk.name == name.strip_prefix("/dev/").unwrap_or(name),
    };
    let problem = match disks.iter().filter(selects).collect::<Vec<_>>()[..] {
        [disk] if disk.bytes >= bytes => return Ok(disk),
        [disk] => format!("{} is too small for the image's {bytes} bytes", disk.name),
        [] if disks.is_empty() => {
            return Err("the installer found no disk; check that it has the driver".to_owned());
        }
        [] => format!("no disk matches {wanted:?}"),
        _ => "several disks match; set the profile's disk to one name or serial".to_owned(),
    };
    let show =
        |disk: &Disk| format!("{} ({} bytes, serial={})", disk.name, disk.bytes, disk.serial);
    let all: Vec<String> = disks.iter().map(show).collect();
    Err(format!("{problem}. The machine has: {}", all.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_chosen_only_if_it_is_unambiguous_and_large_enough() {
        let uuid = "0".repeat(32);
        let text = format!("boot b\nuuid {uuid}\ndisk sda 10  A 1\ndisk sdb 20\ndisk sdc 20 C\n");
        let disks = Report::parse(&text).unwrap().disks;
        for wanted in ["sda", "/dev/sda", "serial=A 1", "smallest"] {
            assert_eq!(choose_disk(&disks, wanted, 10).unwrap().name, "sda");
        }
        assert_eq!(choose_disk(&disks[..1], "", 10).unwrap().name, "sda");
        for (wanted, why) in
            [("", "several"), ("largest", "several"), ("sdd", "no disk"), ("sda", "too small")]
        {
            let error = choose_disk(&disks, wanted, 11).unwrap_err();
            assert!(error.contains(why) && error.contains("sdc (20 bytes, serial=C)"), "{error}");
        }
    }
}
