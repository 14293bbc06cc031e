//! `gpus`, reservations of devices, and CDI names in `devices`, as `task.container.deviceRequests`.

use palisade_node_config::container::{CDI, DeviceRequest, is_cdi_name};

use crate::node::Node;

const GPU: &str = "gpu";
const COUNT_MAX: u64 = 1024;
const NEEDS_NODE: &str = "needs a node whose agent has the option docker.allowDeviceRequests, which \
                          `palisade cluster install --driver-option` sets";

/// The CDI name in an entry of `devices`.
pub(crate) fn cdi_name<'a>(item: &Node<'a>) -> Option<&'a str> {
    let source = item.value.as_str().or(item.value["source"].as_str())?;
    let is_renamed = item.value["target"].as_str().is_some_and(|target| target != source);
    (is_cdi_name(source) && !is_renamed).then_some(source)
}

pub(crate) fn requests(service: &Node) -> Vec<DeviceRequest> {
    let mut found = Vec::new();
    for item in service.child("devices").one_or_more() {
        let Some(name) = cdi_name(&item) else { continue };
        let mut request = DeviceRequest { driver: Some(CDI.to_owned()), ..Default::default() };
        request.ids.push(name.to_owned());
        found.push((request, item));
    }

    for item in service.child("gpus").one_or_more() {
        // An empty value asks for nothing, but an empty mapping for all GPUs.
        if item.value.is_string() && item.is_off() {
            continue;
        }
        let mut request = if item.value == "all" { DeviceRequest::default() } else { read(&item) };
        if !request.capabilities.iter().any(|capability| capability == GPU) {
            request.capabilities.push(GPU.to_owned());
        }
        found.push((request, item));
    }

    let reservations = service.child("deploy").child("resources").child("reservations");
    for item in reservations.child("devices").items() {
        found.push((read(&item), item));
    }

    found.retain(|(request, _)| request.count != Some(0) || !request.ids.is_empty());
    for (request, item) in &found {
        match request.check() {
            Ok(()) => item.warn(NEEDS_NODE),
            Err(why) => item.refuse(why),
        }
    }
    found.into_iter().map(|(request, _)| request).collect()
}

fn read(item: &Node) -> DeviceRequest {
    item.keys("driver count device_ids capabilities options", &[], &[]);
    let texts = |key: &str| -> Vec<String> {
        item.child(key).texts().into_iter().map(str::to_owned).collect()
    };

    let mut request = DeviceRequest {
        driver: item.child("driver").text().map(str::to_owned),
        ids: texts("device_ids"),
        capabilities: texts("capabilities"),
        ..Default::default()
    };
    for (name, value, _) in item.child("options").pairs() {
        request.options.insert(name.to_owned(), value.unwrap_or_default().to_owned());
    }

    let count = item.child("count");
    if !count.text().is_some_and(|text| text.eq_ignore_ascii_case("all") || text == "-1") {
        request.count = count.number(0..=COUNT_MAX).and_then(|number| u32::try_from(number).ok());
    }
    request
}
