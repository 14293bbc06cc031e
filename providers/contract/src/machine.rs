//! Offers and machines, as adapters report them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What an offer rents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "MachineKind")]
pub enum Kind {
    /// A virtual machine.
    #[default]
    Vps,
    /// A dedicated server.
    Metal,
}

/// A type of machine that a provider rents.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ProviderOffer")]
pub struct Offer {
    /// The stable ID that a flavor refers to.
    pub id: String,
    /// Virtual or dedicated.
    pub kind: Kind,
    /// The location.
    pub region: String,
    /// CPU threads, or 0 if the provider does not report them.
    pub vcpu: u64,
    /// Memory in bytes, or 0 if the provider does not report it.
    pub memory_bytes: u64,
    /// Disk size in bytes, or 0 if the provider does not report it.
    pub disk_bytes: u64,
    /// The model of each GPU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<String>,
    /// The price of one hour, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price_per_hour: Option<f64>,
    /// The currency of the price, such as `EUR`.
    pub currency: String,
    /// Whether a create would succeed now. This is not a reservation.
    pub available: bool,
}

/// A filter on offers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfferQuery {
    /// Only this kind.
    pub kind: Option<Kind>,
    /// Only this region. Default: the account's own.
    pub region: Option<String>,
    /// Only with this GPU model.
    pub gpu_model: Option<String>,
    /// At least so many GPUs.
    pub min_gpus: usize,
    /// At least so many CPU threads.
    pub min_vcpu: u64,
    /// At least so much memory.
    pub min_memory_bytes: u64,
}

impl OfferQuery {
    /// Whether an offer passes the filter.
    #[must_use]
    pub fn matches(&self, offer: &Offer) -> bool {
        self.kind.is_none_or(|kind| kind == offer.kind)
            && self.region.as_ref().is_none_or(|region| *region == offer.region)
            && self.gpu_model.as_ref().is_none_or(|model| offer.gpus.contains(model))
            && offer.gpus.len() >= self.min_gpus
            && offer.vcpu >= self.min_vcpu
            && offer.memory_bytes >= self.min_memory_bytes
    }
}

/// The state of a machine. Map a status that you do not know to `Unknown`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Being created, started or moved.
    Pending,
    /// Powered on.
    Running,
    /// Powered off.
    Stopped,
    /// Running the provider's rescue system.
    Rescue,
    /// Being deleted.
    Deleting,
    /// Deleted, but still listed.
    Deleted,
    /// Broken.
    Error,
    /// Anything else.
    #[default]
    Unknown,
}

/// A machine at a provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Machine {
    /// The provider's ID.
    pub id: String,
    /// The key that it is marked with.
    pub key: String,
    /// Its name at the provider.
    pub name: String,
    /// Its state.
    pub state: State,
    /// The ID of its offer, or empty if that is not known.
    pub offer: String,
    /// Its location.
    pub region: String,
    /// Its IP addresses, the one for SSH first.
    pub addresses: Vec<String>,
}

/// A power action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Power {
    /// Power on.
    On,
    /// Ask the operating system to shut down.
    GracefulOff,
    /// Cut the power.
    Off,
    /// Press the reset button.
    Reset,
    /// Send a non-maskable interrupt.
    Nmi,
}

/// What to create. It has no `Debug`, because user data can come from a secret.
#[derive(Clone, Default)]
pub struct CreateRequest {
    /// The host name: an RFC 1123 label.
    pub name: String,
    /// The ID of an offer.
    pub offer: String,
    /// The provider's name of the operating system image.
    pub image: String,
    /// Public keys that may log in as root.
    pub ssh_keys: Vec<String>,
    /// The user's own cloud-init data. Deliver it unchanged, or refuse the request.
    pub user_data: Option<String>,
}

impl CreateRequest {
    /// The user's own data, or a cloud-config with the SSH keys and the file that
    /// [`identify_by_key`](crate::bootstrap::identify_by_key) reads.
    #[must_use]
    pub fn cloud_init(&self, key: &crate::Key) -> String {
        let file = serde_json::json!({"path": crate::bootstrap::KEY_FILE, "content": key.as_str()});
        let config = serde_json::json!({
            "disable_root": false, "ssh_pwauth": false, "ssh_authorized_keys": self.ssh_keys,
            "write_files": [file],
        });
        // JSON is YAML, and quotes whatever a key's comment contains.
        self.user_data.clone().unwrap_or_else(|| format!("#cloud-config\n{config}\n"))
    }
}
