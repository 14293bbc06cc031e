//! `[api]` in `replica.toml`: the names and the certificate of the API port, which nodes it readmits, and
//! which backups it serves.

use std::{path::PathBuf, time::Duration};

use palisade_inventory::AbsenceLimit;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

/// The `[api]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ApiConfig {
    /// More DNS names and IP addresses for the certificate that the cluster CA issues to this replica.
    pub names: Vec<String>,
    /// The operator's own certificate chain, PEM. A relative path starts at the replica's directory.
    pub cert_file: Option<PathBuf>,
    /// Its private key, PEM.
    pub key_file: Option<PathBuf>,
    /// How long a node may be away and still replace an expired certificate by itself, such as `30d`. Default: no limit.
    pub node_absence_max: Option<String>,
    /// Refuse `GET /cluster/backup?format=1`, which asks for an unencrypted backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub require_encrypted_backups: bool,
}

impl ApiConfig {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn absence_limit(&self) -> Result<AbsenceLimit, String> {
        let ms =
            self.node_absence_max.as_deref().map_or(Ok(u64::MAX), palisade_values::duration::parse);
        let ms = ms.map_err(|why| format!("nodeAbsenceMax: {why}"))?;
        Ok(AbsenceLimit::new(Duration::from_millis(ms)))
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        self.absence_limit()?;
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err("needs both certFile and keyFile, which can name the same file".to_owned());
        }
        let is_invalid =
            |name: &&String| ServerName::try_from(name.as_str()).is_err() || name.ends_with('.');
        match self.names.iter().find(is_invalid) {
            Some(name) => Err(format!(
                "names: {name:?} is not a DNS name or an IP address; write it like palisade.example.com, \
                 without a scheme, port, wildcard or final dot"
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_hosts_and_files_come_in_pairs() {
        let check = |text: &str| toml::from_str::<ApiConfig>(text).unwrap().check();
        assert_eq!(check("names = ['Api.example.com', '10.0.0.9', '::1']"), Ok(()));
        for name in ["", "a b", "https://a.test", "a.test:443", "*.a.test", "a.test.", "ü.test"] {
            let error = check(&format!("names = ['{name}']")).unwrap_err();
            assert!(error.contains(&format!("{name:?}")), "{error}");
        }
        assert!(check("certFile = 'a.pem'").unwrap_err().contains("keyFile"));
        assert_eq!(check("nodeAbsenceMax = '400d'"), Ok(()));
        assert!(check("nodeAbsenceMax = 'a month'").unwrap_err().contains("nodeAbsenceMax"));
    }
}
