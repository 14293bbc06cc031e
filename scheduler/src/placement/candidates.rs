//! Stage 1: whether a node may take an ask at all.

use palisade_node_config::{
    Capabilities, Capability,
    driver::DriverCapability,
    host,
    wire::{self, Level},
};

use super::types::{Class, Machine};

/// Whether whoever asks may not know of the node: it is of another tenant. The cluster knows of all.
#[must_use]
pub fn is_hidden(machine: &Machine, class: &Class) -> bool {
    let (asks, owns) = (&class.tenant, &machine.tenant);
    !asks.is_empty() && !owns.is_empty() && asks != owns
}

/// Why not; `None`: it may.
#[must_use]
pub fn misfit(machine: &Machine, class: &Class) -> Option<String> {
    if !class.includes.is_empty() && !class.includes.contains(&machine.name) {
        return Some("not in placement.includes".to_owned());
    }
    if class.excludes.contains(&machine.name) {
        return Some("listed in placement.excludes".to_owned());
    }
    if !machine.tenant.is_empty() && machine.tenant != class.tenant {
        return Some("belongs to another tenant".to_owned());
    }
    if !machine.ready {
        return Some(match machine.phase.as_str() {
            "" => "not ready".to_owned(),
            phase => format!("not ready ({phase})"),
        });
    }
    if !machine.schedulable {
        return Some("cordoned".to_owned());
    }
    let missing: Vec<String> = class
        .labels
        .iter()
        .filter(|(key, value)| machine.labels.get(*key) != Some(value))
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if !missing.is_empty() {
        let word = if missing.len() == 1 { "label" } else { "labels" };
        return Some(format!("lacks {word} {}", missing.join(", ")));
    }
    // After a plus sign comes what the agent must support besides the driver.
    let (driver, capabilities) = class.driver.split_once('+').unwrap_or((&class.driver, ""));
    let offered = Capabilities::of(&machine.drivers);
    if !offered.has_driver(driver) {
        return Some(lack_of_driver(offered, driver));
    }

    let base = wire::driver(driver);
    let mut capabilities = capabilities.split_terminator('+');
    let mut of_driver = capabilities.clone().filter_map(DriverCapability::needed_for);
    if let Some(missing) = of_driver.find(|needed| !offered.driver_has(base, *needed)) {
        return Some(format!("its driver {base} does not support {missing}"));
    }
    capabilities.find(|name| !offered.has_driver(name)).map(lack_of)
}

/// What to say of a node that does not offer a driver at the level in this name.
fn lack_of_driver(offered: Capabilities<'_>, driver: &str) -> String {
    let base = wire::driver(driver);
    if !offered.has_driver(base) {
        return match base {
            "docker" => "lacks driver docker: its agent reaches no Docker or Podman engine".into(),
            _ => format!("lacks driver {base}"),
        };
    }

    let features = match Level::of(driver) {
        Level::Secrets => "secrets",
        Level::Options => "mounts, file options or health options",
        Level::StopAfter => "disconnect.stopAfter or exclusive",
        Level::Settings => "the settings in this spec",
        _ => return format!("lacks driver {driver}"),
    };
    format!("its driver {base} does not support {features}")
}

/// What to say of a node that lacks the capability of this name.
fn lack_of(missing: &str) -> String {
    let is = |capability: Capability| capability.name() == missing;
    if let Some((kind, _)) = host::KINDS.into_iter().zip(host::ALLOWED).find(|one| is(one.1)) {
        return format!(
            "cannot apply the pool's host configuration: its agent needs --allow-host-config {kind}, which `palisade cluster install` takes"
        );
    }
    match () {
        () if is(Capability::Network) => {
            "cannot use the cluster network; `palisade network status` says why".to_owned()
        }
        () if is(Capability::DeviceRequests) => {
            "offers no GPU or CDI device: its agent needs docker.allowDeviceRequests, which `palisade cluster install --driver-option` sets".to_owned()
        }
        () if is(Capability::RemoteVolumes) => {
            "mounts no remote volume: its agent needs docker.allowRemoteVolumes, which `palisade cluster install --driver-option` sets".to_owned()
        }
        () if is(Capability::RootProcesses) => {
            "runs no process as root: its agent needs process.allowRoot, which `palisade cluster install --driver-option` sets".to_owned()
        }
        () if is(Capability::Failover) => {
            "cannot take part in failover: its agent needs root and btrfs".to_owned()
        }
        () if is(Capability::Release0_9) => {
            "its agent must run 0.9.0 or later; run `palisade cluster upgrade`".to_owned()
        }
        () if is(Capability::PrivatePorts) => {
            "cannot keep a port private: its agent needs root and nft".to_owned()
        }
        () => format!("its agent does not offer {missing}"),
    }
}
