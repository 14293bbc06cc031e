//! Adds a spec's container settings to the request that creates the container.

use bollard::models::{ContainerCreateBody, HostConfig, ResourcesUlimits};
use palisade_node_config::instance::{ContainerSettings, HostSettings, Settings};

/// Absent if it is empty, so that the engine's default applies.
fn given<T: IntoIterator + Default + PartialEq>(all: T) -> Option<T> {
    (all != T::default()).then_some(all)
}

fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// `joined` is the id of the container whose network this one joins.
pub(super) fn apply(
    body: &mut ContainerCreateBody,
    settings: &Settings,
    joined: Option<&str>,
    is_podman: bool,
) {
    let own = &settings.container;
    (body.tty, body.open_stdin) = (Some(own.tty), Some(own.stdin_open));
    let labels = body.labels.get_or_insert_default();
    for (key, value) in &own.labels {
        labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    // Docker gives a container the names of the one that it joins, and refuses any of its own.
    if joined.is_none() || is_podman {
        body.hostname = text(&settings.host.hostname);
        body.domainname = text(&settings.host.domain_name);
    }
    let host = body.host_config.get_or_insert_default();
    restrict(host, own);
    match joined {
        Some(container) => {
            host.network_mode = Some(format!("container:{container}"));
            host.sysctls.iter_mut().for_each(|all| all.retain(|name, _| !name.starts_with("net.")));
            (host.port_bindings, body.exposed_ports, body.networking_config) = (None, None, None);
        }
        None => resolve(host, &settings.host),
    }
}

fn restrict(host: &mut HostConfig, own: &ContainerSettings) {
    let ulimits = own.ulimits.iter().map(|(name, (soft, hard))| ResourcesUlimits {
        name: Some(name.clone()),
        soft: Some(*soft),
        hard: Some(*hard),
    });
    host.ulimits = given(ulimits.collect());
    host.shm_size = i64::try_from(own.shm_bytes).ok().filter(|bytes| *bytes > 0);
    host.tmpfs = given(own.tmpfs.clone().into_iter().collect());
    host.sysctls = given(own.sysctls.clone().into_iter().collect());
    host.readonly_rootfs = own.read_only.then_some(true);
    host.group_add = given(own.group_add.clone());
    host.pid_mode = own.host_pid.then(|| "host".to_owned());
    host.ipc_mode = own.host_ipc.then(|| "host".to_owned());
    host.runtime = text(&own.runtime);
    // An isolated tenant's container has these two lists already.
    host.cap_drop = host.cap_drop.take().or_else(|| given(own.cap_drop.clone()));
    host.security_opt = host.security_opt.take().or_else(|| given(own.security_opt.clone()));
    if own.pids_limit > 0 {
        host.pids_limit = Some(host.pids_limit.unwrap_or(i64::MAX).min(own.pids_limit.into()));
    }
}

fn resolve(host: &mut HostConfig, own: &HostSettings) {
    let entries = own.extra_hosts.iter().map(|(name, address)| format!("{name}:{address}"));
    host.extra_hosts = given(entries.collect());
    if own.no_network {
        host.network_mode = Some("none".to_owned());
        return;
    }
    host.dns = given(own.dns.iter().map(ToString::to_string).collect()).or(host.dns.take());
    host.dns_search = given(own.dns_search.clone()).or(host.dns_search.take());
    host.dns_options = given(own.dns_options.clone()).or(host.dns_options.take());
}
