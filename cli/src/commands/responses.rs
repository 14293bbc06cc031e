//! The parts of the API's responses that several commands decide by.
//!
//! A replica may be older or newer than the CLI. So unknown fields are ignored, and a state is kept as text.

use palisade_contract::{scope, standby::StandbyStatus};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    output::{Failure, Outcome},
    session::Whose,
};

/// Reads a response into its type.
pub(super) fn decode<T: DeserializeOwned>(response: &Value) -> Outcome<T> {
    palisade_state::json::from_value(response)
        .map_err(|error| Failure::caused("cannot read the replica's response", &error))
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Volume {
    pub id: String,
    pub name: String,
    pub tenant: String,
    pub node_name: String,
    pub state: String,
    /// An instance has run with it.
    pub used: bool,
    pub bytes: Option<u64>,
    /// A replica before 0.5.0 does not send it.
    pub standby: Option<StandbyStatus>,
}

impl Volume {
    /// The volumes in an app's record, which is null if the app does not exist.
    pub fn of_app(app: &Value) -> Outcome<Vec<Self>> {
        Ok(decode::<Option<Vec<Self>>>(&app["volumes"])?.unwrap_or_default())
    }

    /// The volume that has this name. One that is being deleted has given its name up.
    pub fn find<'a>(all: &'a [Self], name: &str) -> Option<&'a Self> {
        all.iter().find(|volume| volume.name == name && !volume.is_deleting())
    }

    pub fn is_deleting(&self) -> bool {
        self.state == "deleting"
    }

    pub fn whose(&self) -> Whose {
        Whose { tenant: Some(scope::label(&self.tenant).to_owned()) }
    }
}

/// Where the cluster last saw the backups of a volume.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KnownBackups {
    pub store: String,
    /// A replica before 0.5.0 does not send it.
    pub default_store: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_volumes_of_older_and_newer_replicas_are_read() {
        let app = json!({"volumes": [
            {"id": "a", "name": "shop_data", "state": "deleting", "node": null, "bytes": null},
            {"id": "b", "name": "shop_data", "state": "aNewState", "aNewField": [1]},
        ]});
        let volumes = Volume::of_app(&app).unwrap();
        assert_eq!(Volume::find(&volumes, "shop_data").unwrap().id, "b");
        assert!(Volume::of_app(&Value::Null).unwrap().is_empty());

        let known: KnownBackups = decode(&json!({"store": "s3", "backups": []})).unwrap();
        assert_eq!(known.default_store, None);
    }
}
