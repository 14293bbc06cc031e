//! The entries of a node spec's `hostConfig`. A module writes each, and one feature of the agent follows it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{disks, failover, host, ingress, network, uploads};

/// One entry of `hostConfig`.
pub trait Section {
    /// Its key.
    const KEY: &'static str;
    /// Its content.
    type Config: Serialize + DeserializeOwned;

    /// Reads it; `None` if it is absent.
    ///
    /// # Errors
    /// Its content does not fit the type.
    fn read(host_config: &BTreeMap<String, Value>) -> serde_json::Result<Option<Self::Config>> {
        host_config.get(Self::KEY).map(Self::Config::deserialize).transpose()
    }

    /// Writes it.
    ///
    /// # Errors
    /// Its content cannot be JSON.
    fn write(
        host_config: &mut BTreeMap<String, Value>,
        config: &Self::Config,
    ) -> serde_json::Result<()> {
        host_config.insert(Self::KEY.to_owned(), serde_json::to_value(config)?);
        Ok(())
    }
}

/// The services, and the files of instances and bundles. An agent gets it in `NodeSpec.plan`, not among the others.
pub struct Discovery;

impl Section for Discovery {
    const KEY: &'static str = crate::KEY;
    type Config = crate::Plan;
}

/// The settings of an ingress node.
pub struct Ingress;

impl Section for Ingress {
    const KEY: &'static str = ingress::KEY;
    type Config = ingress::Settings;
}

/// The node's part of the cluster network.
#[non_exhaustive]
pub struct Network;

impl Section for Network {
    const KEY: &'static str = network::KEY;
    type Config = network::Plan;
}

/// The uploads that the node must keep.
pub struct Uploads;

impl Section for Uploads {
    const KEY: &'static str = uploads::KEY;
    type Config = Vec<uploads::UploadId>;
}

/// Those of them that it may delete when it needs space, oldest first.
pub struct SpareUploads;

impl Section for SpareUploads {
    const KEY: &'static str = uploads::SPARE_KEY;
    type Config = Vec<uploads::UploadId>;
}

/// The labels that the agent must write, by volume id.
pub struct VolumeLabels;

impl Section for VolumeLabels {
    const KEY: &'static str = disks::LABELS_KEY;
    type Config = BTreeMap<String, disks::Label>;
}

/// The volumes that have a standby copy, or are one.
pub struct Failover;

impl Section for Failover {
    const KEY: &'static str = "failover";
    type Config = failover::Pairs;
}

/// The host configuration of the node's pool.
pub struct Host;

impl Section for Host {
    const KEY: &'static str = host::KEY;
    type Config = host::Assigned;
}
