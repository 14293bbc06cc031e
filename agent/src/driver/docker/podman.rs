//! Makes Podman do what Docker does, where its Docker-compatible API does not.

use std::net::{IpAddr, Ipv4Addr};

use bollard::models::{ContainerCreateBody, ContainerUpdateBody};
use hyper::Method;
use palisade_node_config::instance::Settings;
use serde_json::{Value, json};

use super::{
    api::{self, Image},
    connection::Connection,
    reference::Reference,
};
use crate::driver::Problem;

const LIBPOD: &str = "/v4.0.0/libpod";
const HOST_GATEWAY: &str = ":host-gateway";
/// From this major version on, every Podman resolves `host-gateway`.
const HOST_GATEWAY_SINCE: u32 = 5;

impl Connection {
    /// Only Podman's own API shows an image's `HEALTHCHECK`.
    pub(super) async fn add_health_check(
        &self,
        image: &mut Image,
        settings: &Settings,
    ) -> Result<(), Problem> {
        let config = image.config.get_or_insert_default();
        if self.is_podman && settings.container.image_health_check && config.healthcheck.is_null() {
            let path = format!("{LIBPOD}/images/{}/json", image.id.trim_start_matches("sha256:"));
            let found: Value = api::get(&self.socket, &path).await?.unwrap_or_default();
            config.healthcheck = found["Healthcheck"].clone();
        }
        Ok(())
    }

    /// The image of `podman build -t NAME`, which is called `localhost/NAME` if the name has no registry.
    pub(super) async fn built_image(&self, name: &str) -> Result<Option<Image>, Problem> {
        match Reference::on_localhost(name).filter(|_| self.is_podman) {
            Some(local) => self.image(&local.full()).await,
            None => Ok(None),
        }
    }

    /// Lets every user bind low ports in a network of the container's own, and resolves `host-gateway`.
    pub(super) async fn add_network_defaults(
        &self,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Problem> {
        let host = body.host_config.get_or_insert_default();
        let network = host.network_mode.as_deref().unwrap_or_default();
        if !self.is_podman || network.starts_with("container:") {
            return Ok(());
        }
        if network != "host" {
            let name = "net.ipv4.ip_unprivileged_port_start".to_owned();
            host.sysctls.get_or_insert_default().entry(name).or_insert_with(|| "0".to_owned());
        }
        for entry in host.extra_hosts.as_deref_mut().unwrap_or_default() {
            if let Some(name) = entry.strip_suffix(HOST_GATEWAY)
                && self.major_version < HOST_GATEWAY_SINCE
                && let Some(address) = self.node_address(network).await?
            {
                *entry = format!("{name}:{address}");
            }
        }
        Ok(())
    }

    /// Where the containers of a network reach the node. The gateway of a rootless network is not the node.
    async fn node_address(&self, network: &str) -> Result<Option<IpAddr>, Problem> {
        let name = match network {
            "host" | "none" => return Ok(Some(Ipv4Addr::LOCALHOST.into())),
            _ if self.is_rootless => return Ok(None),
            "bridge" => "podman",
            name => name,
        };
        let path = format!("{LIBPOD}/networks/{name}/json");
        let found: Value = api::get(&self.socket, &path).await?.unwrap_or_default();
        Ok(found["subnets"][0]["gateway"].as_str().and_then(|text| text.parse().ok()))
    }

    /// For a Podman without Docker's update call. The limits last for this run, and an inspection shows the old ones.
    pub(super) async fn resize_run(
        &self,
        container: &str,
        new: &ContainerUpdateBody,
    ) -> Result<(), Problem> {
        let request = json!({
            "memory": {"limit": new.memory, "swap": new.memory_swap},
            "cpu": {
                "shares": new.cpu_shares, "quota": new.cpu_quota, "period": new.cpu_period,
                "cpus": new.cpuset_cpus, "mems": new.cpuset_mems,
            },
        });
        let path = format!("{LIBPOD}/containers/{container}/update");
        let failure = ("ENGINE_ERROR", "cannot update the container");
        self.change(Method::POST, &path, request.to_string(), failure).await
    }
}
