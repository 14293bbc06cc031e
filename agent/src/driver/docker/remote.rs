//! Mounts NFS and CIFS shares and the volumes of plugins, through volumes of the engine.
//!
//! The agent never removes such a volume (`DOCKER-4`): a plugin would delete its data.

use std::collections::BTreeMap;

use bollard::models::{ContainerCreateBody, VolumeCreateRequest};
use palisade_node_config::{
    container::{LOCAL_DRIVER, RemoteVolume},
    instance::Settings,
    wire::reference_key,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{api, connection::Connection};
use crate::driver::{Problem, SecretValue, Start};

/// The label of a container that lists its remote volumes, with commas between them.
pub(super) const LABEL_REMOTE: &str = "palisade.remote-volumes";
/// The label of a volume with the hash of its options. That covers secrets, so it is only in the engine (`SEC-12`).
const LABEL_OPTIONS: &str = "palisade.options";

impl Connection {
    pub(super) async fn add_remote_volumes(
        &self,
        start: &Start,
        settings: &Settings,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Problem> {
        let mut names = Vec::new();
        for (path, mount) in &settings.mounts {
            let Some(written) = &mount.remote else { continue };
            let volume = with_secrets(written, &start.secrets)?;
            let name = match volume.plugin() {
                Some(plugin) => self.volume_of_plugin(plugin, &volume).await?,
                None => self.volume_of_share(&options_hash(written), &volume).await?,
            };

            let access = if mount.read_only { "ro" } else { "rw" };
            let copy = if mount.from_image && !mount.read_only { "" } else { ",nocopy" };
            let host = body.host_config.get_or_insert_default();
            host.binds.get_or_insert_default().push(format!("{name}:{path}:{access}{copy}"));
            names.push(name);
        }

        if !names.is_empty() {
            body.labels.get_or_insert_default().insert(LABEL_REMOTE.to_owned(), names.join(","));
        }
        Ok(())
    }

    /// An engine cannot change a volume's options, so each set of them has its own volume. Messages quote its name, which
    /// therefore tells passwords apart only by a number.
    async fn volume_of_share(
        &self,
        public_hash: &str,
        volume: &RemoteVolume,
    ) -> Result<String, Problem> {
        let mut number = 1_u64;
        loop {
            let name = format!("palisade-remote-{public_hash:.16}-{number}");
            let found = self.find_or_create_volume(&name, volume).await?;
            if found["Labels"][LABEL_OPTIONS] == options_hash(volume) {
                return Ok(name);
            }
            if found["Labels"][LABEL_OPTIONS].is_null() {
                return Err(name_taken(&name));
            }
            number += 1;
        }
    }

    /// A plugin finds the data by the volume's name. A volume that was created elsewhere has no label.
    async fn volume_of_plugin(
        &self,
        plugin: &str,
        volume: &RemoteVolume,
    ) -> Result<String, Problem> {
        let found = self.find_or_create_volume(&volume.name, volume).await?;
        let driver = found["Driver"].as_str().unwrap_or_default();
        let hash = found["Labels"][LABEL_OPTIONS].as_str();

        let has_driver = driver.trim_end_matches(":latest") == plugin.trim_end_matches(":latest");
        if has_driver && hash.is_none_or(|hash| hash == options_hash(volume)) {
            return Ok(volume.name.clone());
        }
        Err(name_taken(&volume.name))
    }

    /// Returns the engine's description of the volume.
    async fn find_or_create_volume(
        &self,
        name: &str,
        volume: &RemoteVolume,
    ) -> Result<Value, Problem> {
        let path = format!("/volumes/{name}");
        if let Some(found) = api::get::<Value>(&self.socket, &path).await? {
            return Ok(found);
        }

        let request = VolumeCreateRequest {
            name: Some(name.to_owned()),
            driver: Some(volume.plugin().unwrap_or(LOCAL_DRIVER).to_owned()),
            driver_opts: Some(volume.options.clone().into_iter().collect()),
            labels: Some([(LABEL_OPTIONS.to_owned(), options_hash(volume))].into()),
            ..VolumeCreateRequest::default()
        };
        let created = self.docker.create_volume(request).await;

        // Another start may have created it in the meantime.
        match (api::get::<Value>(&self.socket, &path).await?, created) {
            (Some(found), _) => Ok(found),
            (None, Err(error)) => Err(api::problem("cannot create the remote volume", &error)),
            (None, Ok(_)) => {
                Err(Problem::new("ENGINE_ERROR", format!("the new volume {name} is gone")))
            }
        }
    }
}

fn name_taken(name: &str) -> Problem {
    let why = format!(
        "the node's engine already has a volume {name}, with another driver or other options"
    );
    Problem::new("VOLUME_NAME_TAKEN", why)
}

fn options_hash(volume: &RemoteVolume) -> String {
    hex::encode(Sha256::digest(json!(volume.options).to_string()))
}

/// The volume with the values of its secrets among its options. It is checked in that form.
fn with_secrets(
    written: &RemoteVolume,
    secrets: &BTreeMap<String, SecretValue>,
) -> Result<RemoteVolume, Problem> {
    let mut volume = written.clone();
    for (name, option) in &written.secret_options {
        let secret = secrets.get(&reference_key(&option.secret));
        let Some(value) = secret.and_then(|secret| str::from_utf8(secret.reveal()).ok()) else {
            let why = format!("the secret for the volume's option {name} is missing or not UTF-8");
            return Err(Problem::new("SECRET_NOT_USABLE", why));
        };

        if written.plugin().is_some() {
            volume.options.insert(name.clone(), value.to_owned());
        } else {
            let list = volume.options.entry("o".to_owned()).or_default();
            let separator = if list.is_empty() { "" } else { "," };
            *list = format!("{list}{separator}{name}={value}");
        }
    }

    volume.check().map_err(|why| Problem::new("INVALID_SPEC", format!("a remote volume {why}")))?;
    Ok(volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_joins_the_mount_options_and_is_checked_with_them() {
        let text = r#"{
            "options": {"type": "cifs", "device": "//nas/media", "o": "username=me"},
            "secretOptions": {"password": {"secret": "nas"}}
        }"#;
        let written: RemoteVolume = serde_json::from_str(text).unwrap();
        let with_password = |password: &str| {
            let secrets = [(reference_key("nas"), SecretValue::new(password.into()))];
            with_secrets(&written, &secrets.into())
        };

        assert_eq!(with_password("hunter2").unwrap().options["o"], "username=me,password=hunter2");
        let refusal = with_password("hunter2,bind").unwrap_err();
        assert_eq!(refusal.code, "INVALID_SPEC", "DOCKER-3");
        assert!(!refusal.message.contains("hunter2"));
    }
}
