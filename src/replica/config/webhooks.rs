//! `[webhooks]` in `replica.toml`: where this replica may send events. Use the same values on all replicas.

use std::path::PathBuf;

use palisade_events::http::{HttpsOptions, parse_range};
use serde::{Deserialize, Serialize};

/// The `[webhooks]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct WebhooksConfig {
    /// Address ranges that are allowed in addition to public addresses, such as `10.1.0.0/16`.
    pub allow: Vec<String>,
    /// Whether to allow `http://` for loopback addresses, which must also be in `allow`.
    pub plain_to_loopback: bool,
    /// A PEM file of CA certificates that are trusted beside the system's.
    pub ca_file: Option<PathBuf>,
}

impl WebhooksConfig {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Converts the settings to options for the webhook sender.
    ///
    /// # Errors
    /// An address range is invalid.
    pub(crate) fn options(&self) -> Result<HttpsOptions, String> {
        Ok(HttpsOptions {
            allow: self.allow.iter().map(|range| parse_range(range)).collect::<Result<_, _>>()?,
            plain_to_loopback: self.plain_to_loopback,
            ca_file: self.ca_file.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::replica::dir::read_config;

    #[test]
    fn ranges_are_parsed_and_invalid_ones_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("replica.toml");
        let read = |webhooks: &str| {
            let text = format!(
                "peerListen = \"127.0.0.1:1\"\napiListen = \"127.0.0.1:2\"\n{webhooks}\n[[members]]\n\
                 id = 1\npeerAddr = \"a:1\"\napiAddr = \"a:2\"\n"
            );
            std::fs::write(&path, text).unwrap();
            read_config(&path).map(|config| config.webhooks).map_err(|error| error.to_string())
        };
        assert!(read("").unwrap().is_default());
        let some = read("webhooks.allow = [\"10.1.0.0/16\", \"::1/128\"]").unwrap();
        assert_eq!(some.options().unwrap().allow.len(), 2);
        assert!(!some.plain_to_loopback);
        let wrong = read("webhooks.allow = [\"10.1.0.0\"]").unwrap_err();
        assert!(wrong.contains("replica.toml") && wrong.contains("10.0.0.0/8"), "{wrong}");
        assert!(read("webhooks.deny = []").is_err());
    }
}
