//! Adds what the resource plugins assigned to an instance, such as cores and devices, to its spec on the wire.

use palisade_proto::agent as wire;
use serde_json::Value;

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Reads `source:target[:mode[:size]]`.
fn mount(volume: &str) -> Option<wire::Mount> {
    let mut parts = volume.split(':');
    Some(wire::Mount {
        host_path: parts.next()?.to_owned(),
        path: parts.next()?.to_owned(),
        read_only: parts.next().is_some_and(|mode| mode.starts_with("ro")),
        ..wire::Mount::default()
    })
}

pub(super) fn apply(assigned: &Value, spec: &mut wire::InstanceSpec) {
    let text = |key: &str| assigned[key].as_str().unwrap_or_default().to_owned();
    (spec.cpus, spec.memory_nodes) = (text("cpus"), text("memoryNodes"));
    spec.pinned = assigned["pinned"] == true;
    for (plugin, params) in assigned["plugins"].as_object().into_iter().flatten() {
        let name = plugin.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        spec.env.insert(format!("PALISADE_RESOURCE_{name}"), params.to_string());
        let variables = params["env"].as_object().into_iter().flatten();
        for (key, value) in variables.filter(|(key, _)| !key.is_empty() && !key.contains('=')) {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            spec.env.insert(key.clone(), value);
        }
        spec.assigned_devices.extend(texts(&params["devices"]).map(str::to_owned));
        if spec.container.is_some() {
            spec.mounts.extend(texts(&params["volumes"]).filter_map(mount));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn engine_parameters_become_variables_devices_and_mounts() {
        let params = json!({
            "env": {"GPU": 1, "a=b": "x"}, "devices": ["/dev/gpu1", 7], "volumes": ["/sda:/data:ro:100", "junk"],
        });
        let assigned = json!({"cpus": "0,1", "pinned": true, "plugins": {"my-gpu": params}});
        let mut spec =
            wire::InstanceSpec { container: Some(Default::default()), ..Default::default() };
        apply(&assigned, &mut spec);
        assert_eq!((spec.cpus.as_str(), spec.pinned), ("0,1", true));
        assert_eq!((spec.env.len(), spec.env["GPU"].as_str()), (2, "1"));
        assert_eq!(spec.env["PALISADE_RESOURCE_MY_GPU"], params.to_string());
        assert_eq!(spec.assigned_devices, ["/dev/gpu1"]);
        assert_eq!(spec.mounts, [mount("/sda:/data:ro").unwrap()]);
    }
}
