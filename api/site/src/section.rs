//! The `site` section of a node spec, and how a booting machine is recognised.

use serde::{Deserialize, Serialize};

use crate::Image;

/// How often one workflow's machine may load the installer. After that it boots its own disk, and the workflow's
/// commands fail with [`code::BOOT_LOOP`](crate::code::BOOT_LOOP).
pub const BOOTS_MAX: u32 = 5;

/// The `site` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Section {
    /// The machines that may boot the installer.
    pub boot: Boot,
    /// The images to download ahead of time. The site deletes any other image that no listed workflow uses.
    pub cache_images: Vec<Image>,
}

/// `site.boot`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Boot {
    /// When false, every machine boots its own disk.
    pub active: bool,
    /// The machines with a running workflow.
    pub machines: Vec<Machine>,
}

/// A machine with a running workflow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Machine {
    /// The workflow's ID. It must never be reused, because the join token's secret is derived from it.
    pub workflow: String,
    /// The SMBIOS UUID, in either byte order.
    pub uuid: String,
    /// If not empty, the machine must also boot from one of these MAC addresses.
    pub macs: Vec<String>,
    /// The digest of the workflow's image, which stays in the cache meanwhile.
    pub image_sha256: String,
}

impl Boot {
    /// The machines that may boot the installer now.
    #[must_use]
    pub fn listed(&self) -> &[Machine] {
        if self.active { &self.machines } else { &[] }
    }
}

impl Machine {
    /// Whether a machine that reports this UUID and boots from this MAC address is this one.
    #[must_use]
    pub fn matches(&self, uuid: &str, mac: &str) -> bool {
        let mac = parse_mac(mac).ok();
        let is_known = |known: &String| mac.is_some() && parse_mac(known).ok() == mac;
        same_uuid(&self.uuid, uuid) && (self.macs.is_empty() || self.macs.iter().any(is_known))
    }
}

fn bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits = text.trim().replace(['-', ':', '.', '{', '}'], "");
    hex::decode(digits).ok()?.try_into().ok()
}

/// A UUID in lower case with hyphens.
///
/// # Errors
/// What is wrong with the text.
pub fn parse_uuid(text: &str) -> Result<String, String> {
    let wrong = || format!("{text:?} is not a UUID: expected 32 hexadecimal digits");
    let mut uuid = hex::encode(bytes::<16>(text).ok_or_else(wrong)?);
    for position in [20, 16, 12, 8] {
        uuid.insert(position, '-');
    }
    Ok(uuid)
}

/// Whether two UUIDs are equal. Firmware disagrees on the byte order of the first three groups, so both orders match.
#[must_use]
pub fn same_uuid(left: &str, right: &str) -> bool {
    let (Some(left), Some(right)) = (bytes::<16>(left), bytes::<16>(right)) else { return false };
    let mut swapped = right;
    for group in [0..4, 4..6, 6..8] {
        swapped[group].reverse();
    }
    left == right || left == swapped
}

/// A MAC address in lower case with colons.
///
/// # Errors
/// What is wrong with the text.
pub fn parse_mac(text: &str) -> Result<String, String> {
    let wrong = || format!("{text:?} is not a MAC address such as 52:54:00:12:34:56");
    Ok(bytes::<6>(text).ok_or_else(wrong)?.map(|byte| format!("{byte:02x}")).join(":"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";

    #[test]
    fn a_machine_matches_in_both_byte_orders_and_only_from_its_macs() {
        let mut machine = Machine { uuid: UUID.into(), ..Machine::default() };
        assert!(machine.matches("33221100-5544-7766-8899-AABBCCDDEEFF", ""));
        assert!(!machine.matches("00112233-4455-6677-8899-aabbccddee00", ""));
        assert!(!Machine::default().matches("", ""));
        machine.macs = vec!["52:54:00:AB:00:01".into()];
        assert!(machine.matches(UUID, "52-54-00-ab-00-01"));
        assert!(!machine.matches(UUID, "52-54-00-ab-00-02") && !machine.matches(UUID, ""));
    }

    #[test]
    fn identifiers_are_normalised() {
        assert_eq!(parse_uuid(" {00112233445566778899AABBCCDDEEFF}\n").unwrap(), UUID);
        assert_eq!(parse_mac("5254.00AB.0001").unwrap(), "52:54:00:ab:00:01");
        assert!(parse_uuid("0011").is_err() && parse_mac("52:54").is_err());
    }

    #[test]
    fn an_inactive_section_lists_no_machine() {
        let text = r#"{"boot": {"active": false, "machines": [{"uuid": "x"}]}, "later": 1}"#;
        assert!(serde_json::from_str::<Section>(text).unwrap().boot.listed().is_empty());
    }
}
