//! What an app's document says about volumes with names of their own, and about services that share a host.

use std::{collections::BTreeSet, path::Path};

use serde_json::{Value, json};

use crate::{
    app::push,
    service::{Context, Service},
    to_name,
};

pub(crate) fn describe(context: &Context, services: &[Service], document: &mut Value) {
    for (key, volume) in context.root.child("volumes").entries() {
        let external = volume.child("external");
        let name = volume.child("name").text().or(external.value["name"].as_str());
        let name = name.filter(|name| !name.is_empty()).or((!external.is_off()).then_some(key));
        if let Some(name) = name.filter(|_| !crate::remote::is_remote(&volume)) {
            let entry =
                json!({"volume": to_name(key), "name": name, "external": !external.is_off()});
            push(&mut document["volumes"], entry);
        }
    }
    // A global service is on every node anyway.
    let placed = Vec::from_iter(services.iter().filter(|one| one.spec["mode"] != "perNode"));
    let shares =
        |one: &&&Service| placed.iter().any(|other| other.key != one.key && share(one, other));
    let together = BTreeSet::from_iter(placed.iter().filter(shares).map(|one| one.key));
    if !together.is_empty() {
        document["together"] = json!(together);
    }
}

/// Whether two services reach each other through their host: by a path that one writes to, or by a namespace.
fn share(one: &Service, other: &Service) -> bool {
    let has = |service: &Service, field: &str| {
        // Replicas on the host's network need a node each.
        service.spec["task"]["container"][field] == true && !service.has_replicas()
    };
    let overlap = |(path, writes): (&Path, bool)| {
        host_paths(other).any(|(theirs, they_write)| {
            (writes || they_write) && (path.starts_with(theirs) || theirs.starts_with(path))
        })
    };
    ["hostNetwork", "hostPid", "hostIpc"].iter().any(|field| has(one, field) && has(other, field))
        || host_paths(one).any(overlap)
}

/// Each with whether the service can write to it. Every node has its own engine and devices.
fn host_paths<'a>(service: &'a Service) -> impl Iterator<Item = (&'a Path, bool)> {
    let sidecars = service.spec["sidecars"].as_array().into_iter().flatten();
    let mounts =
        sidecars.chain([&service.spec["task"]]).filter_map(|task| task["mounts"].as_array());
    let all = mounts.flatten().filter_map(|mount| {
        Some((Path::new(mount["hostPath"].as_str()?), mount["readOnly"] != true))
    });
    all.filter(|(path, _)| !path.ends_with("docker.sock") && !path.starts_with("/dev"))
}
