//! Converts between `replica.toml` and the settings that replicas share, and records this replica's in the cluster.

use std::{fs, io, path::Path, time::Duration};

use palisade_contract::{
    Context,
    replica_settings::{ReplicaSettings, SETTINGS},
};
use serde_json::{Value, json};

use super::{dir::ReplicaConfig, epoch::NewFile, init::InitError};

const ADDRESSES: [&str; 4] = ["peerListen", "apiListen", "advertise", "members"];
/// The content of `webhooks.caFile`, which is shared in place of its path.
const WEBHOOK_CAS: &str = "webhooks.caFile";
const WEBHOOK_CAS_FILE: &str = "webhooks-ca.pem";
const RETRY: Duration = Duration::from_secs(5);

/// What the replica in `dir` shares.
pub(crate) fn of(config: &ReplicaConfig, dir: &Path) -> io::Result<ReplicaSettings> {
    let mut config = config.clone();
    let ca_file = config.webhooks.ca_file.take();
    let defaults = serde_json::to_value(ReplicaConfig::default())?;

    let ReplicaSettings(mut settings) = serde_json::from_value(serde_json::to_value(config)?)?;
    settings.retain(|key, value| !ADDRESSES.contains(&key.as_str()) && defaults[key] != *value);
    if let Some(file) = ca_file {
        let text = fs::read(dir.join(file))?;
        let certificates = certificates_in(&String::from_utf8_lossy(&text));
        settings.insert(WEBHOOK_CAS.to_owned(), json!(certificates));
    }
    Ok(ReplicaSettings(settings))
}

/// A PEM file can also have a private key, which must not leave its machine.
fn certificates_in(pem: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = pem.split_inclusive(END).filter(|block| block.ends_with(END));
    let certificates =
        blocks.filter_map(|block| block.get(block.rfind("-----BEGIN CERTIFICATE-----")?..));
    certificates.flat_map(|certificate| [certificate, "\n"]).collect()
}

/// The configuration of a new replica with the addresses of `own`, and the files that it needs.
pub(crate) fn adopt(
    own: &ReplicaConfig,
    settings: &ReplicaSettings,
) -> Result<(ReplicaConfig, Vec<NewFile>), InitError> {
    let failed = |error: serde_json::Error| InitError::Encode {
        name: "replica.toml",
        reason: error.to_string(),
    };
    let mut merged = serde_json::to_value(own).map_err(failed)?;
    for (key, value) in settings.0.iter().filter(|(key, _)| *key != WEBHOOK_CAS) {
        merged[key] = value.clone();
    }
    let mut config: ReplicaConfig = serde_json::from_value(merged).map_err(failed)?;

    // A replica does not start without these files, and only the operator has them. `doctor` names the difference.
    config.api.cert_file = None;
    config.api.key_file = None;
    config.resource_plugins.dir.clone_from(&own.resource_plugins.dir);

    let mut files = Vec::new();
    if let Some(certificates) = settings.0.get(WEBHOOK_CAS).and_then(Value::as_str) {
        config.webhooks.ca_file = Some(WEBHOOK_CAS_FILE.into());
        files.push((WEBHOOK_CAS_FILE, certificates.as_bytes().to_vec(), 0o644));
    }
    Ok((config, files))
}

/// Records this replica's settings. It retries until that succeeds.
pub(crate) async fn record(cx: &Context, settings: &ReplicaSettings) {
    let key = cx.store.replica().to_string();
    let wanted = Some(settings).filter(|settings| !settings.0.is_empty());
    loop {
        let view = cx.store.view();
        let recorded = SETTINGS.get(&view, &key);
        if recorded.is_ok_and(|row| row.map(|row| row.value).as_ref() == wanted) {
            return;
        }

        let written = cx.commit(|tx| match wanted {
            Some(settings) => Ok(tx.put(&SETTINGS, &key, settings)?),
            None => Ok(tx.delete(&SETTINGS, &key)?),
        });
        match written.await {
            Ok(_) => return,
            Err(error) => tracing::info!(%error, "cannot record this replica's settings yet"),
        }
        cx.rt.sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    fn config(port: u16, settings: &str) -> ReplicaConfig {
        let addresses = format!(
            "peerListen = '127.0.0.1:{port}'\napiListen = '127.0.0.2:{port}'\nmembers = []"
        );
        toml::from_str(&format!("{addresses}\n{settings}")).unwrap()
    }

    #[test]
    fn a_new_replica_gets_all_but_the_addresses_and_the_private_files() {
        let dir = tempfile::tempdir().unwrap();
        let key = "-----BEGIN PRIVATE KEY-----\nBBBB\n-----END PRIVATE KEY-----\n";
        fs::write(dir.path().join("ca.pem"), format!("{key}{CERTIFICATE}{key}")).unwrap();
        let first = config(
            1,
            "nodeLostMs = 60000\napi = {names = ['a.test'], certFile = 'own.pem', keyFile = 'own.pem'}\n\
             webhooks = {allow = ['10.1.0.0/16'], caFile = 'ca.pem'}\nhistory.auditDays = 9",
        );

        let (second, files) = adopt(&config(2, ""), &of(&first, dir.path()).unwrap()).unwrap();
        let expected = "nodeLostMs = 60000\napi.names = ['a.test']\n\
                        webhooks = {allow = ['10.1.0.0/16'], caFile = 'webhooks-ca.pem'}\nhistory.auditDays = 9";
        assert_eq!(second, config(2, expected));
        assert_eq!(files, [(WEBHOOK_CAS_FILE, CERTIFICATE.as_bytes().to_vec(), 0o644)]);
    }

    #[test]
    fn a_replica_with_the_defaults_shares_nothing() {
        assert_eq!(of(&config(1, ""), Path::new(".")).unwrap(), ReplicaSettings::default());
    }
}
