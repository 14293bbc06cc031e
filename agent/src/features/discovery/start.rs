//! Gives an instance what the plan has for it, before it starts.

use std::{
    fmt::Write as _,
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    sync::{Arc, atomic::Ordering},
};

use palisade_node_config::instance::instance_of;
use palisade_proto::agent::{File, InstanceSpec, Mount};
use palisade_router::discovery::{container_resolv_conf, local_port, port_names, search_domains};
use palisade_values::template::port_variable;

use super::{
    Inner, lock,
    sync::{Job, Target, mode_of, mounted_name},
    view::Member,
};
use crate::{
    driver::{Problem, content::MOUNT_PATH, passable, settings::is_attached},
    engine::Launch,
    system::durable,
};

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Counts a container as starting while it exists.
struct Starting<'a>(&'a Inner);

impl<'a> Starting<'a> {
    fn new(inner: &'a Inner) -> Self {
        inner.starting.fetch_add(1, Ordering::SeqCst);
        Self(inner)
    }
}

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        self.0.starting.fetch_sub(1, Ordering::SeqCst);
        // The container has an address now.
        self.0.publish();
    }
}

impl Inner {
    /// Starts a run with its files, names and addresses in place.
    pub(super) async fn start(self: &Arc<Self>, mut launch: Launch) -> Result<(), Problem> {
        let id = instance_of(&launch.start.spec.id).to_owned();
        if is_attached(&launch.start.spec) {
            self.publish();
            add_resolver(self.served(&id, true).await?.container_dns, &mut launch.start.spec);
        }
        if !lock(&self.view).members.contains_key(&id) {
            return launch.proceed().await;
        }
        let target = Target::Instance(id.clone());
        let worker = self.worker(&target);
        let _writing = worker.writing.lock().await;
        // It compares the files with the plan again as soon as the start is over.
        worker.wake.notify_one();
        let Some(member) = lock(&self.view).members.get(&id).cloned() else {
            return launch.proceed().await;
        };
        let files = member.consumer.files.clone();
        if !files.files.is_empty() && !member.is_container && member.driver != "process" {
            let why = "only processes and containers can get files with endpoints";
            return Err(Problem::new("UNSUPPORTED", why));
        }
        let served = self.served(&id, !member.addresses.is_empty()).await?;
        let _starting = member.is_bridged.then(|| Starting::new(self));
        if member.is_bridged {
            add_resolver(served.container_dns, &mut launch.start.spec);
        } else {
            self.add_addresses(&member, served.dns, &mut launch.start.spec)?;
        }
        // Only the main task gets the files.
        if files.files.is_empty() || id != launch.start.spec.id {
            return launch.proceed().await;
        }
        let dir = self.mounted_dir(&target);
        self.write_for_start(Job { target, files: files.clone(), member: Some(member.clone()) })
            .await?;
        if member.is_container {
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))
                .map_err(|error| Problem::new("IO_ERROR", format!("{}: {error}", dir.display())))?;
        }
        let add_files = move |spec: &mut InstanceSpec| {
            for (path, file) in files.files {
                let mode = mode_of(&file);
                let link = || format!("{MOUNT_PATH}/{}", mounted_name(&path));
                let content = if member.is_container { link() } else { file.content };
                spec.file_entries.push(File { path, content, mode, ..File::default() });
            }
            if member.is_container {
                spec.mounts.push(Mount {
                    host_path: dir.display().to_string(),
                    path: MOUNT_PATH.to_owned(),
                    read_only: true,
                    generated: true,
                    ..Mount::default()
                });
            }
            Ok(())
        };
        launch.additions.push(Box::new(add_files));
        launch.proceed().await
    }
}

/// Makes the router a container's DNS server. If that cannot be, the container keeps the engine's.
fn add_resolver(server: Option<Ipv4Addr>, spec: &mut InstanceSpec) {
    if let Some(server) = server {
        let own = crate::driver::settings::of(spec).host;
        let search = if own.dns_search.is_empty() { search_domains() } else { own.dns_search };
        let mut text = container_resolv_conf(server, &search);
        text.extend(own.dns.iter().map(|server| format!("nameserver {server}\n")));
        text.extend(own.dns_options.iter().map(|option| format!("options {option}\n")));
        add_file(spec, RESOLV_CONF, text);
    }
}

impl Inner {
    /// Gives an instance on the node's network its local addresses, in variables and in its own `/etc/hosts`.
    fn add_addresses(
        &self,
        member: &Member,
        dns: Option<SocketAddr>,
        spec: &mut InstanceSpec,
    ) -> Result<(), Problem> {
        let mut variables = Vec::new();
        variables.extend(dns.map(|dns| ("PALISADE_DNS".to_owned(), dns.to_string())));
        let mut hosts = String::new();
        for (link, address) in &member.addresses {
            let _ = writeln!(hosts, "{address} {link}");
            let prefix = port_variable(link).replacen("PORT", "SERVICE", 1);
            variables.push((format!("{prefix}_HOST"), address.to_string()));
            variables.push((format!("{prefix}_PORT"), local_port("").to_string()));
            let service = lock(&self.view).linked(member, link).cloned().unwrap_or_default();
            for port in port_names(&service) {
                variables.push((
                    format!("{prefix}_{}", port_variable(port)),
                    local_port(port).to_string(),
                ));
            }
        }
        for (name, value) in variables {
            spec.env.entry(name).or_insert(value);
        }
        if hosts.is_empty() {
            return Ok(());
        }
        // This file hides the engine's. On the node's network, the node is the loopback address.
        for (name, address) in crate::driver::settings::of(spec).host.extra_hosts {
            let _ = writeln!(hosts, "{} {name}", address.replace("host-gateway", "127.0.0.1"));
        }
        hosts += &fs::read_to_string(HOSTS).unwrap_or_default();
        if member.is_container {
            add_file(spec, HOSTS, hosts);
        } else if member.driver == "process" && rustix::process::geteuid().is_root() {
            let dir = self.instance_dir(&spec.id);
            passable(dir.path())
                .and_then(|()| durable::replace(&dir.hosts(), hosts.as_bytes(), 0o644))
                .and_then(|()| fs::set_permissions(dir.hosts(), fs::Permissions::from_mode(0o644)))
                .map_err(|error| {
                    Problem::new("IO_ERROR", format!("cannot write its hosts file: {error}"))
                })?;
        }
        Ok(())
    }
}

/// Adds a file to a container, unless its spec has its own.
fn add_file(spec: &mut InstanceSpec, path: &str, content: String) {
    let has_it = spec.files.contains_key(path)
        || spec.file_entries.iter().any(|file| file.path == path)
        || spec.mounts.iter().any(|mount| mount.path == path);
    if !has_it {
        spec.file_entries.push(File {
            path: path.to_owned(),
            content,
            mode: 0o644,
            ..File::default()
        });
    }
}
