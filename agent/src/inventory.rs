//! The node's inventory: facts from /proc and /sys, and the operator's configuration.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::Path,
};

use palisade_node_config::{
    Capabilities, Capability,
    driver::DriverCapability,
    wire::{Level, PULL_ONLY},
};
use palisade_proto::agent::{Disk, Interface, Inventory};

use crate::{
    config::{Config, split_server},
    driver::{SharedDriver, boot_id_or_empty, docker},
    features,
    storage::pools,
    system::links::{interface_addresses, is_public_address},
};

mod allowance;
mod topology;

/// What every agent offers, whatever its machine and settings, so no new request names these.
///
/// Agents still advertise them, because stored placement requests name them, and fit only a node that offers them. A
/// replica of 0.8.0 also checks for `release.0.8`.
pub const BASELINE: &[&str] = &[
    "plan.v1",
    "assignments",
    "ingress.v1",
    "route-rules.v1",
    "volumes.v1",
    "volumes.v2",
    "uploads.v1",
    "upload-limit.v1",
    "history.v1",
    "identity.v1",
    "shipping.v2",
    "image-volumes.v1",
    "default-certificate.v1",
    "public-addresses.v1",
    "access.v2",
    "directories.v1",
    "spec-deltas.v1",
    "host.v1",
    "host.agent-unit",
    "stores.v1",
    "lifecycle.v1",
    "snapshots.v1",
    "compose-projects.v1",
    "compose-leftovers.v1",
    "backup-deletion.v1",
    "kvm-requests.v1",
    "release.0.8",
];

/// The inventory without driver capabilities.
#[must_use]
pub fn collect(config: &Config) -> Inventory {
    let cpu = Cpu::parse(&text("/proc/cpuinfo"));
    let memory_bytes = memory_bytes(&text("/proc/meminfo"));
    let allowance = allowance::Allowance::read(Path::new("/proc"));
    Inventory {
        hostname: text("/proc/sys/kernel/hostname"),
        os: os_name(&text("/etc/os-release")),
        kernel: text("/proc/sys/kernel/osrelease"),
        arch: std::env::consts::ARCH.to_owned(),
        product_uuid: product_uuid(
            &std::env::var("PALISADE_PRODUCT_UUID")
                .unwrap_or_else(|_| text("/sys/class/dmi/id/product_uuid")),
        ),
        boot_id: boot_id_or_empty(),
        cpu_model: cpu.model,
        sockets: cpu.sockets,
        cores: cpu.cores,
        threads: cpu.threads,
        memory_bytes,
        disks: disks(Path::new("/sys/block")),
        interfaces: interfaces(Path::new("/sys/class/net")),
        drivers: Vec::new(),
        port_first: u32::from(config.port_first),
        port_last: u32::from(config.port_last),
        address: address(config),
        labels: config.labels.clone().into_iter().collect(),
        isolation: Default::default(),
        offered_cpu_milli: allowance.cpu_offer(config.offered_cpu_milli, cpu.threads),
        offered_memory_bytes: allowance.memory_offer(config.offered_memory_bytes, memory_bytes),
        numa_nodes: topology::numa_nodes(Path::new("/sys/devices/system/node")),
        gpus: topology::gpus(Path::new("/sys/bus/pci/devices")),
    }
}

/// The inventory for a join, with what an attestor can look up in a list. Only root can read the serial numbers.
pub(crate) fn with_claims(config: &Config) -> Inventory {
    let serials =
        ["product", "board", "chassis"].map(|of| format!("/sys/class/dmi/id/{of}_serial"));
    let others = ["/sys/firmware/devicetree/base/serial-number", "/etc/machine-id"];
    let claims = serials.iter().map(String::as_str).chain(others).map(text);
    let claims =
        claims.map(|one| one.trim_end_matches('\0').to_owned()).filter(|one| !one.is_empty());
    let drivers = claims.map(|one| Capabilities::claim(&one)).collect();
    Inventory { drivers, ..collect(config) }
}

/// The inventory with driver capabilities.
#[must_use]
pub fn with_drivers(config: &Config, drivers: &[SharedDriver]) -> Inventory {
    let mut inventory = collect(config);
    inventory.drivers = offered(config, drivers);
    inventory.isolation.extend(drivers.iter().flat_map(|driver| driver.isolation()));
    inventory
}

/// The names under which these drivers can start instances now, and what the agent accepts in a plan.
fn offered(config: &Config, drivers: &[SharedDriver]) -> Vec<String> {
    let mut names = Vec::new();
    for driver in drivers.iter().filter(|driver| driver.is_available()) {
        names.extend(entries_of(driver));
    }
    names.extend(BASELINE.iter().copied().map(str::to_owned));

    let mut all = BTreeSet::from([Capability::Runners, Capability::Release0_9]);
    all.extend(features::capabilities(config, drivers));
    all.extend(docker::allowed_capabilities(config));
    // An agent whose settings are invalid has not started.
    if matches!(crate::driver::allows_root(config), Ok(true)) {
        all.insert(Capability::RootProcesses);
    }
    all.extend(docker::subpaths::are_possible().then_some(Capability::Subpaths));
    match pools::lack() {
        Some(lack) => names.push(Capabilities::failover_lack(lack)),
        None => all.extend([Capability::Failover, Capability::InstantSnapshots]),
    }
    names.extend(all.into_iter().map(|one| one.name().to_owned()));

    for (plugin, capacity) in config.drivers.get(crate::config::RESOURCES).into_iter().flatten() {
        names.push(Capabilities::resource_offer(plugin, capacity));
    }
    names.extend(config.file_roots.iter().map(|root| Capabilities::file_root(root.display())));
    names
}

/// A driver's name at each level that it understands, and its capabilities.
fn entries_of(driver: &SharedDriver) -> Vec<String> {
    let name = driver.name();
    let has_watchdog = driver.takes_content() && driver.kill_target(&Default::default()).is_some();
    // A task at this level can also have `stopAfter`, or a volume with a standby.
    let takes_settings = has_watchdog && driver.takes_settings();
    let entries = [
        (name.to_owned(), true),
        (PULL_ONLY.to_owned(), name == docker::NAME),
        (Level::Secrets.name(name), driver.takes_secrets()),
        (Level::Options.name(name), driver.takes_content()),
        (Level::StopAfter.name(name), has_watchdog),
        (Level::Settings.name(name), takes_settings),
        (DriverCapability::Network.entry(name), takes_settings && driver.joins_network()),
        (DriverCapability::Resize.entry(name), driver.can_resize()),
    ];
    entries.into_iter().filter_map(|(entry, is_offered)| is_offered.then_some(entry)).collect()
}

/// As [`refresh`], with the drivers that are available now.
pub(crate) fn refresh_with_drivers(
    config: &Config,
    before: &Inventory,
    drivers: &[SharedDriver],
) -> Inventory {
    Inventory { drivers: offered(config, drivers), ..refresh(config, before) }
}

/// Collects the inventory again, reusing the earlier driver capabilities.
#[must_use]
pub fn refresh(config: &Config, before: &Inventory) -> Inventory {
    Inventory {
        drivers: before.drivers.clone(),
        isolation: before.isolation.clone(),
        ..collect(config)
    }
}

fn text(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn os_name(release: &str) -> String {
    let value = |key: &str| {
        release
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .map(|v| v.trim_matches('"').to_owned())
    };
    value("PRETTY_NAME=").or_else(|| value("NAME=")).unwrap_or_else(|| "Linux".to_owned())
}

/// Lower case, or empty when it is one of the constants that boards are shipped with.
fn product_uuid(raw: &str) -> String {
    let uuid = raw.to_ascii_lowercase();
    let digits: String = uuid.chars().filter(char::is_ascii_hexdigit).collect();
    let constant = digits.len() != 32
        || digits.bytes().all(|byte| byte == b'0')
        || digits.bytes().all(|byte| byte == b'f')
        || uuid.starts_with("03000200-0400-0500-0006-00070008000");
    if constant { String::new() } else { uuid }
}

fn memory_bytes(meminfo: &str) -> u64 {
    let kib = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = kib.and_then(|rest| rest.split_ascii_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Cpu {
    model: String,
    sockets: u32,
    cores: u32,
    threads: u32,
}

impl Cpu {
    fn parse(cpuinfo: &str) -> Self {
        let mut cpu = Self::default();
        let mut sockets = BTreeSet::new();
        let mut cores = BTreeSet::new();
        let (mut socket, mut core) = (String::new(), String::new());
        for line in cpuinfo.lines().chain([""]) {
            let (key, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.trim().to_owned();
            match key.trim() {
                "processor" => {
                    cpu.threads += 1;
                    core.clone_from(&value);
                }
                "model name" | "Model" if cpu.model.is_empty() => cpu.model = value,
                "physical id" => socket = value,
                "core id" => core = value,
                "" if !core.is_empty() => {
                    sockets.insert(socket.clone());
                    cores.insert((std::mem::take(&mut socket), std::mem::take(&mut core)));
                }
                _ => {}
            }
        }
        cpu.threads = cpu.threads.max(1);
        cpu.sockets = u32::try_from(sockets.len()).unwrap_or(1).max(1);
        cpu.cores = u32::try_from(cores.len()).unwrap_or(1).max(1);
        cpu
    }
}

fn disks(block: &Path) -> Vec<Disk> {
    let mut names = names(block);
    names.retain(|name| {
        !["loop", "ram", "zram", "dm-", "md", "sr", "fd"].iter().any(|kind| name.starts_with(kind))
    });
    let number = |path: std::path::PathBuf| text(path).parse::<u64>().ok();
    names
        .into_iter()
        .map(|name| Disk {
            size_bytes: number(block.join(&name).join("size")).unwrap_or(0) * 512,
            rotational: number(block.join(&name).join("queue/rotational")) == Some(1),
            name,
        })
        .collect()
}

fn interfaces(net: &Path) -> Vec<Interface> {
    let addresses = interface_addresses().unwrap_or_default();
    // Each container has a `veth` interface, which says nothing about the machine.
    let is_listed = |name: &String| name != "lo" && !name.starts_with("veth");
    let found = names(net).into_iter().filter(is_listed).map(|name| {
        let dir = net.join(&name);
        let index = text(dir.join("ifindex")).parse::<u32>().unwrap_or(0);
        let list = addresses.get(&index).into_iter().flatten();
        Interface {
            mac: text(dir.join("address")),
            addresses: list.map(IpAddr::to_string).collect(),
            name,
        }
    });
    found.collect()
}

fn names(dir: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let mut names: Vec<String> =
        entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Adds the addresses of servers that have host names, so that an inventory finds the route to them without a lookup.
pub(crate) async fn with_resolved_servers(mut config: Config) -> Config {
    let has_ip = config.servers.iter().any(|server| server.parse::<SocketAddr>().is_ok());
    if has_ip || !config.address.is_empty() {
        return config;
    }
    let mut lookups = Vec::new();
    for server in &config.servers {
        lookups.push(palisade_https::names::addresses(server));
    }
    let mut found = futures::future::join_all(lookups).await.concat();

    // On a replica's own machine, its name often resolves to 127.0.1.1. A replica with a name listens on IPv4.
    found.retain(|address| !address.ip().is_loopback());
    found.sort_by_key(SocketAddr::is_ipv6);
    config.servers.extend(found.iter().map(SocketAddr::to_string));
    config
}

/// The configured address, or else the source address of the route to the control plane.
fn address(config: &Config) -> String {
    if !config.address.is_empty() {
        return config.address.clone();
    }
    // Connecting a datagram socket sends nothing; it only asks the routing table.
    let towards = |server: &String| {
        let (host, port) = split_server(server)?;
        let host: IpAddr = host.parse().ok()?;
        let any: IpAddr = if host.is_ipv4() { [0, 0, 0, 0].into() } else { [0u16; 8].into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((host, port)).ok()?;
        let source = socket.local_addr().ok()?.ip();
        // A server's name may lead to the ingress's public address, which moves between nodes.
        if matches!(is_public_address(source), Ok(true)) { None } else { Some(source) }
    };
    let found = config.servers.iter().find_map(towards).or_else(|| {
        let all = interface_addresses().ok()?;
        all.into_values().flatten().find(|ip| ip.is_ipv4() && !ip.is_loopback())
    });
    found.map_or_else(|| "127.0.0.1".to_owned(), |ip| ip.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_cores_and_sockets_are_told_apart() {
        let one = |n: u32, socket: u32, core: u32| {
            format!("processor : {n}\nmodel name : X\nphysical id : {socket}\ncore id : {core}\n\n")
        };
        let info = [one(0, 0, 0), one(1, 0, 1), one(2, 0, 0), one(3, 1, 0)].concat();
        let cpu = Cpu::parse(&info);
        assert_eq!(cpu, Cpu { model: "X".into(), sockets: 2, cores: 3, threads: 4 });
    }

    #[test]
    fn constants_are_no_identity() {
        assert_eq!(product_uuid("00000000-0000-0000-0000-000000000000"), "");
        assert_eq!(product_uuid("FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF"), "");
        assert_eq!(product_uuid("03000200-0400-0500-0006-000700080009"), "");
        assert_eq!(
            product_uuid("4C4C4544-0051-3510-8052-B4C04F4E4E31"),
            "4c4c4544-0051-3510-8052-b4c04f4e4e31"
        );
    }

    #[test]
    fn this_machine_has_memory_threads_and_an_address() {
        let inventory = collect(&Config::new("/tmp"));
        assert!(inventory.memory_bytes > 0 && inventory.threads > 0);
        assert!(inventory.address.parse::<IpAddr>().is_ok());
        assert!(!inventory.kernel.is_empty() && !inventory.hostname.is_empty());
    }
}
