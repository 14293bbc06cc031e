//! Asks the engine for GPUs and CDI devices.

use bollard::models::{self, ContainerCreateBody};
use palisade_node_config::container::{CDI, DeviceRequest, is_cdi_name};
use serde_json::Value;

use super::{api, connection::Connection};
use crate::driver::Problem;

/// The count that means all devices.
const ALL: i64 = -1;
const PODMAN_CDI_SINCE: (u32, u32) = (5, 4);

/// A container's own requests, and one for the CDI devices among those that resource plugins have assigned to it.
pub(super) fn requests(own: &[DeviceRequest], assigned: &[String]) -> Vec<DeviceRequest> {
    let mut request = DeviceRequest::default();
    request.ids.extend(assigned.iter().filter(|name| is_cdi_name(name)).cloned());
    request.driver = Some(CDI.to_owned());

    let mut all = own.to_vec();
    if !request.ids.is_empty() {
        all.push(request);
    }
    all
}

impl Connection {
    pub(super) async fn add_device_requests(
        &self,
        requests: &[DeviceRequest],
        body: &mut ContainerCreateBody,
    ) -> Result<(), Problem> {
        if requests.is_empty() {
            return Ok(());
        }
        if self.is_podman {
            let about = api::get::<Value>(&self.socket, "/version").await?.unwrap_or_default();
            check_podman(about["Version"].as_str().unwrap_or_default(), requests)?;
        }

        let host = body.host_config.get_or_insert_default();
        host.device_requests = Some(requests.iter().map(for_engine).collect());
        Ok(())
    }
}

/// Podman accepts any request, and starts the container without the devices that it does not support.
fn check_podman(version: &str, requests: &[DeviceRequest]) -> Result<(), Problem> {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    let release = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if release >= PODMAN_CDI_SINCE && requests.iter().all(DeviceRequest::is_cdi) {
        return Ok(());
    }
    let why = format!(
        "Podman {version} would ignore the device request: it needs version 5.4, and a CDI name such as nvidia.com/gpu=all"
    );
    Err(Problem::new("UNSUPPORTED", why))
}

fn for_engine(request: &DeviceRequest) -> models::DeviceRequest {
    let capabilities = &request.capabilities;
    models::DeviceRequest {
        driver: request.driver.clone(),
        count: request.ids.is_empty().then(|| request.count.map_or(ALL, i64::from)),
        device_ids: Some(request.ids.clone()),
        capabilities: (!capabilities.is_empty()).then(|| vec![capabilities.clone()]),
        options: Some(request.options.clone().into_iter().collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assigned_cdi_names_become_a_request() {
        let assigned = ["/dev/fuse", "nvidia.com/gpu=1"].map(str::to_owned);
        assert!(requests(&[], &assigned[..1]).is_empty());

        let all = requests(&[], &assigned);
        assert!(all[0].is_cdi());
        assert_eq!(all[0].ids, ["nvidia.com/gpu=1"]);
    }

    #[test]
    fn an_engine_gets_only_requests_that_it_honours() {
        let read = |text: &str| serde_json::from_str::<Vec<DeviceRequest>>(text).unwrap();
        let all = read(r#"[{"capabilities": ["gpu"]}]"#);
        let named = read(r#"[{"driver": "cdi", "ids": ["nvidia.com/gpu=0"]}]"#);

        assert_eq!(for_engine(&all[0]).count, Some(ALL));
        assert_eq!(for_engine(&named[0]).count, None);
        assert_eq!(check_podman("5.10.1", &named), Ok(()));
        assert!(check_podman("4.9.3", &named).is_err());
        assert!(check_podman("5.10.1", &all).is_err());
    }
}
