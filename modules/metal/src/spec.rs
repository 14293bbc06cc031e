//! What an administrator declares about a machine.

use palisade_contract::{
    Check, Problems, SecretRef,
    id::{NAME_RULE, is_name},
};
use palisade_inventory::ProductUuid;
use palisade_provider::http::is_allowed_url;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A physical machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "MetalMachineSpec")]
pub struct MachineSpec {
    /// The name, which is unique in the cluster. It becomes the node's name.
    pub name: String,
    /// The tenant that may power and install the machine, and that owns its node. Default: the cluster.
    #[serde(default)]
    pub owner: String,
    /// The pool that its node joins.
    #[serde(default = "default_pool")]
    pub pool: String,
    /// The name of the site node that serves its network. Needed to install it.
    #[serde(default)]
    pub site: String,
    /// The SMBIOS UUID that the BMC must report, in either byte order. Default: the first that it reports.
    #[serde(default)]
    pub uuid: String,
    /// Its management controller.
    pub bmc: Bmc,
}

fn default_pool() -> String {
    "default".to_owned()
}

/// A baseboard management controller that speaks Redfish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "MetalBmc")]
pub struct Bmc {
    /// `https://HOST`, or `https://HOST/redfish/v1/Systems/ID` if it manages several systems.
    pub url: String,
    /// The Redfish user.
    pub username: String,
    /// A secret of the cluster that holds the user's password.
    pub password: SecretRef,
    /// The SHA-256 fingerprint of its TLS certificate, in hex with or without colons.
    #[serde(default)]
    pub fingerprint: String,
    /// The PEM certificate of the CA that signed its TLS certificate, in place of a fingerprint.
    #[serde(default)]
    pub ca_pem: String,
}

impl Bmc {
    /// The URL's scheme and authority, and its path without a trailing slash.
    pub(crate) fn split_url(&self) -> (&str, &str) {
        let host_at = self.url.find("://").map_or(0, |at| at + 3);
        let path_at = self.url[host_at..].find('/').map_or(self.url.len(), |at| host_at + at);
        (&self.url[..path_at], self.url[path_at..].trim_end_matches('/'))
    }

    /// The fingerprint in lower-case hex. Accepts the whole line that `openssl x509 -fingerprint` prints.
    pub(crate) fn pin(&self) -> String {
        let digits = self.fingerprint.rsplit('=').next().unwrap_or_default();
        digits.trim().replace(':', "").to_ascii_lowercase()
    }
}

impl Check for MachineSpec {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut require = |holds: bool, field: &str, message: &str| {
            if !holds {
                problems.add(format!("{at}/{field}"), message);
            }
        };
        let (bmc, name_rule) = (&self.bmc, format!("must be {NAME_RULE}"));
        require(is_name(&self.name), "name", &name_rule);
        require(is_name(&self.pool), "pool", &name_rule);
        require(self.owner.is_empty() || is_name(&self.owner), "owner", &name_rule);
        require(self.site.is_empty() || is_name(&self.site), "site", &name_rule);
        require(is_name(&bmc.password.secret), "bmc/password/secret", &name_rule);
        require(
            self.uuid.is_empty()
                || ProductUuid::parse(&self.uuid).is_some_and(|id| id.identifies()),
            "uuid",
            "must be a UUID that identifies one machine, as `dmidecode -s system-uuid` prints it",
        );
        require(
            is_allowed_url(&bmc.url) && bmc.url.len() <= 512,
            "bmc/url",
            "must be an https URL without credentials or a query; http is only for loopback addresses",
        );
        let path = bmc.split_url().1;
        require(
            matches!(path, "" | "/redfish/v1") || path.starts_with("/redfish/v1/Systems/"),
            "bmc/url",
            "must have no path, or the path /redfish/v1/Systems/ID",
        );
        require(
            (1..=128).contains(&bmc.username.len())
                && !bmc.username.contains(|c: char| c == ':' || c.is_control()),
            "bmc/username",
            "must be 1 to 128 characters without a colon",
        );
        let pin = bmc.pin();
        require(
            bmc.fingerprint.is_empty()
                || pin.len() == 64 && pin.bytes().all(|byte| byte.is_ascii_hexdigit()),
            "bmc/fingerprint",
            "must be 64 hexadecimal digits, as `openssl x509 -fingerprint -sha256` prints them",
        );
        require(
            bmc.ca_pem.is_empty()
                || bmc.ca_pem.len() <= 16_384
                    && bmc.ca_pem.contains("-----BEGIN CERTIFICATE-----")
                    && !bmc.ca_pem.contains("PRIVATE KEY"),
            "bmc/caPem",
            "must be at most 16 KiB of PEM certificates, without a private key",
        );
        require(
            bmc.ca_pem.is_empty() || bmc.fingerprint.is_empty(),
            "bmc/caPem",
            "cannot be combined with a fingerprint",
        );
    }
}
