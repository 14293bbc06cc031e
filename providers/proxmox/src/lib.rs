//! The adapter for Proxmox VE. A machine is a clone of a template, with its key in the description.
//!
//! Its VMID is hashed from the key, so two creates for one key collide and only one clone succeeds.

mod api;
mod client;
mod create;
mod placement;
mod snippets;

use std::sync::Arc;

use palisade_provider::{
    Class, Client, Config, Definition, Field, FieldKind, Kind, Offer, Provider, ProviderContext,
    Result, async_trait,
    capability::{ADOPT, BOOTSTRAP, LIST, POWER, POWER_STATE, REINSTALL},
};
use serde_json::{Value, json};

/// Stores cloud-init data where the Proxmox nodes can read it. The API cannot upload it.
#[async_trait]
pub trait Snippets: Send + Sync {
    /// Writes a file and returns its volume ID, such as `shared:snippets/NAME`.
    async fn write(&self, name: &str, content: &str) -> Result<String>;
}

/// The adapter `proxmox`.
#[derive(Default)]
pub struct Proxmox {
    /// For accounts without `snippetStorage`. Without either, a request with user data is refused.
    pub snippets: Option<Arc<dyn Snippets>>,
}

impl Provider for Proxmox {
    fn definition(&self) -> Definition {
        use FieldKind::{Flag, List, Number, Secret, Text, Url};
        let sizes = json!([
            {"id": "small", "vcpu": 2, "memoryGiB": 4, "diskGiB": 32},
            {"id": "medium", "vcpu": 4, "memoryGiB": 8, "diskGiB": 64},
            {"id": "large", "vcpu": 8, "memoryGiB": 16, "diskGiB": 128},
        ]);
        Definition {
            id: "proxmox",
            version: "1.0.0",
            provides: &[Kind::Vps],
            config: vec![
                Field::new("endpoint", Url, "the cluster's URL, such as https://pve.example:8006"),
                Field::new("tokenId", Text, "the API token's ID, as USER@REALM!NAME"),
                Field::new("token", Secret, "the API token's secret"),
                Field::new("caCert", Text, "the cluster's CA certificate, in PEM").or(""),
                Field::new("node", Text, "the node for new VMs; default: any that has room").or(""),
                Field::new("fullClone", Flag, "whether disks are copied, not linked").or(true),
                Field::new("storage", Text, "the storage of full clones").or(""),
                Field::new("disk", Text, "the disk that is grown").or("scsi0"),
                Field::new("ipConfig", Text, "the first network interface's settings")
                    .or("ip=dhcp"),
                Field::new("snippetStorage", Text, "the storage for user data").or(""),
                Field::new("snippetDirectory", Text, "its snippets directory on the replicas")
                    .or(""),
                Field::new("vmidMin", Number, "the lowest VMID to use").or(100_000),
                Field::new("vmidMax", Number, "the highest VMID to use").or(199_999),
                Field::new("sizes", List, "the offers").or(sizes),
                Field::new("currency", Text, "the currency of the sizes' prices").or("EUR"),
            ],
            capabilities: &[LIST, ADOPT, POWER, POWER_STATE, REINSTALL, BOOTSTRAP],
            requests_per_hour: 72_000,
        }
    }

    fn connect(&self, config: Config, cx: ProviderContext) -> Result<Arc<dyn Client>> {
        let number = |name| config.get(name).as_u64().unwrap_or(0);
        let vmids = number("vmidMin")..=number("vmidMax");
        if vmids.is_empty() || *vmids.start() < 100 || *vmids.end() > 999_999_999 {
            let rule = "vmidMin to vmidMax must be a range within 100 to 999999999";
            return Err(Class::InvalidConfig.error(rule));
        }
        let sizes = config.get("sizes").as_array().into_iter().flatten();
        let sizes: Option<Vec<Offer>> = sizes.map(|size| offer(size, &config)).collect();
        let sizes = sizes.ok_or_else(|| {
            Class::InvalidConfig.error(
                "each of sizes must have an id and the whole numbers vcpu, memoryGiB and diskGiB, and may \
                 have a pricePerHour",
            )
        })?;
        let (mount, snippets) = (snippets::SharedMount::of(&config)?, self.snippets.clone());
        Ok(Arc::new(api::Pve { config, cx, vmids, sizes, mount, snippets }))
    }
}

fn offer(size: &Value, config: &Config) -> Option<Offer> {
    let number = |name: &str| size[name].as_u64().filter(|n| (1..=1_000_000).contains(n));
    let price_per_hour = size["pricePerHour"].as_f64().filter(|price| *price >= 0.0);
    if size.as_object()?.len() != 4 + usize::from(price_per_hour.is_some()) {
        return None;
    }
    Some(Offer {
        id: size["id"].as_str().filter(|id| !id.is_empty())?.to_owned(),
        region: config.text("node").to_owned(),
        vcpu: number("vcpu")?,
        memory_bytes: number("memoryGiB")? << 30,
        disk_bytes: number("diskGiB")? << 30,
        price_per_hour,
        currency: config.text("currency").to_owned(),
        ..Offer::default()
    })
}
