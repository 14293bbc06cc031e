//! Attaches containers to the cluster network. Each of the node's subnets is a bridge network of the engine.

use std::path::Path;

use bollard::models::{
    ContainerCreateBody, EndpointIpamConfig, EndpointSettings, NetworkingConfig,
};
use hyper::{Method, StatusCode};
use palisade_proto::agent::InstanceSpec;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{NAME, api, connection::Connection, settings::Settings};
use crate::{
    config::{Config, Layout},
    driver::{DriverContext, Problem, network::Attachment, prepare::io_problem},
    system::links::route_loopback,
};

/// The first Docker that has the gateway mode `nat-unprotected`. Version 27 refuses it.
const UNPROTECTED_SINCE: u32 = 28;
const UNAVAILABLE: &str = "NETWORK_UNAVAILABLE";

/// Removes a network from the engine of an agent that is not running, if it has an engine.
pub(crate) async fn remove_network(data_dir: &Path, name: &str) -> Result<(), Problem> {
    let config =
        Config::load(data_dir).map_err(|error| Problem::new("STATE_DAMAGED", error.to_string()))?;
    let context = DriverContext {
        dir: Layout::new(data_dir).driver(NAME),
        settings: config.drivers.get(NAME).cloned().unwrap_or_default(),
        ..DriverContext::default()
    };
    for socket in Settings::of(&context)?.sockets {
        if let Ok(engine) = Connection::open(&socket).await {
            return engine.remove_network(name).await;
        }
    }
    Ok(())
}

impl Connection {
    /// Why its containers cannot be on the cluster network.
    pub(super) fn network_problem(&self) -> Option<String> {
        let why = "the container engine is rootless or runs in a virtual machine, so its containers cannot join the \
                   cluster network; use an engine that runs as root on this node";
        self.is_rootless.then(|| why.to_owned())
    }

    /// Creates the engine's network for a task, if it is on the cluster network and that is missing.
    pub(super) async fn prepare_network(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        let Some(attachment) = Attachment::of(spec)? else { return Ok(()) };
        if let Some(why) = self.network_problem() {
            return Err(Problem::new(UNAVAILABLE, why));
        }
        self.ensure_network(&attachment.bridge(), attachment).await
    }

    /// Gives a container the address that the control plane chose. Call [`Self::prepare_network`] first.
    pub(super) fn attach(
        &self,
        spec: &InstanceSpec,
        body: &mut ContainerCreateBody,
    ) -> Result<(), Problem> {
        let Some(attachment) = Attachment::of(spec)? else { return Ok(()) };
        let name = attachment.bridge();
        attachment.prepare_bridge()?;
        if self.is_podman {
            route_loopback(&name)
                .map_err(|error| io_problem(&format!("cannot set up the bridge {name}"), &error))?;
        }
        let ipv4_address = Some(attachment.address.to_string());
        let endpoint = EndpointSettings {
            ipam_config: Some(EndpointIpamConfig { ipv4_address, ..EndpointIpamConfig::default() }),
            mac_address: Some(attachment.mac_address()),
            ..EndpointSettings::default()
        };
        body.host_config.get_or_insert_default().network_mode = Some(name.clone());
        body.networking_config =
            Some(NetworkingConfig { endpoints_config: Some([(name, endpoint)].into()) });
        Ok(())
    }

    /// It checks at each start, because `docker network prune` removes a network that has no container.
    async fn ensure_network(&self, name: &str, attachment: Attachment) -> Result<(), Problem> {
        // Older engines create two networks of one name if they are asked at the same time.
        let _creating = self.networks.lock().await;
        if api::get::<Value>(&self.socket, &format!("/networks/{name}")).await?.is_some() {
            return Ok(());
        }
        let (subnet, gateway, mtu) =
            (attachment.subnet, attachment.subnet.gateway(), attachment.mtu.to_string());
        let (path, request) = if self.is_podman {
            // Its Docker-compatible API ignores the bridge's name.
            let request = json!({
                "name": name, "driver": "bridge", "network_interface": name, "dns_enabled": false,
                "subnets": [{"subnet": subnet, "gateway": gateway}], "options": {"mtu": mtu},
            });
            ("/v4.0.0/libpod/networks/create", request)
        } else {
            let mut request = json!({
                "Name": name, "Driver": "bridge", "CheckDuplicate": true, "EnableIPv6": false,
                "IPAM": {"Config": [{"Subnet": subnet, "Gateway": gateway}]},
                "Options": {
                    "com.docker.network.bridge.name": name,
                    "com.docker.network.bridge.enable_ip_masquerade": "false",
                    "com.docker.network.driver.mtu": mtu,
                },
            });
            if self.major_version >= UNPROTECTED_SINCE {
                request["Options"]["com.docker.network.bridge.gateway_mode_ipv4"] =
                    "nat-unprotected".into();
            }
            ("/networks/create", request)
        };
        let what = format!("cannot create the engine's network {name} for {subnet}");
        self.change(Method::POST, path, request.to_string(), (UNAVAILABLE, &what)).await
    }

    /// The engine refuses while a container is attached.
    pub(super) async fn remove_network(&self, name: &str) -> Result<(), Problem> {
        let what =
            format!("cannot remove the engine's network {name}, which the node no longer needs");
        self.change(
            Method::DELETE,
            &format!("/networks/{name}"),
            String::new(),
            (UNAVAILABLE, &what),
        )
        .await
    }

    /// Sends a request. A refusal becomes a problem with this code.
    pub(super) async fn change(
        &self,
        method: Method,
        path: &str,
        json: String,
        (code, what): (&str, &str),
    ) -> Result<(), Problem> {
        let is_removal = method == Method::DELETE;
        let response =
            timeout(api::READ_LIMIT, api::send(&self.socket, method, path, json.into())).await;
        let (status, body) = response.map_err(api::unavailable)?.map_err(api::unavailable)?;
        if status.is_success() || (is_removal && status == StatusCode::NOT_FOUND) {
            return Ok(());
        }
        let error: Value = serde_json::from_slice(&body).unwrap_or_default();
        let why = error["message"].as_str().map_or_else(|| status.to_string(), api::shortened);
        Err(Problem::new(code, format!("{what}: {why}")))
    }
}
