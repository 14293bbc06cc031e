//! A spec in the terms of the placer and the agent.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    InstanceId, Problems,
    instance_options::{Mount, with_options, with_settings, with_stop_after},
    node::{HealthCheck, InstanceSpec, Probe, RestartPolicy, Wanted, with_secrets},
    ports::{Demand, PortRequest},
};
use palisade_instances::volumes;
use palisade_node_config::{Capability, instance::BINDING_LIMITS_LABEL, uploads::UploadId};
use palisade_scheduler::placement::{
    counted::{self, Counts},
    cpumem,
};

use super::{Exemption, MountEntry, PortEntry, PortRef, WorkloadSpec};

impl WorkloadSpec {
    /// The CPU and memory that an instance reserves.
    pub(crate) fn size(&self) -> [u64; 2] {
        // The resources were checked when they were applied.
        let need = cpumem::resources(&self.resources, "", &mut Problems::default()).need();
        [need.cpu_milli, need.memory_bytes]
    }

    /// The counted resources that an instance holds.
    pub(crate) fn counted(&self) -> Counts {
        counted::requested(&self.resources)
    }

    /// What an instance needs of a node, without its group, its rules and whom to wake.
    pub(crate) fn demand(&self, id: InstanceId) -> Demand {
        let mut driver = self.wanted_driver();
        for capability in self.capabilities() {
            driver.push('+');
            driver.push_str(capability.name());
        }

        Demand {
            id,
            group: String::new(),
            tenant: self.tenant.clone(),
            pool: self.pool.clone(),
            resources: self.resources.clone(),
            ports: self.port_requests(),
            labels: self.placement.labels.clone(),
            includes: self.placement.includes.clone(),
            excludes: self.placement.excludes.clone(),
            driver,
            strategy: self.placement.strategy.clone(),
            wake: Default::default(),
        }
    }

    /// What its agent must support besides its driver.
    pub(crate) fn capabilities(&self) -> BTreeSet<Capability> {
        let mut needs = self.shared_options().needs();
        needs.extend(
            self.companion_specs().flat_map(|companion| companion.shared_options().needs()),
        );
        needs.extend(self.needs_root().then_some(Capability::RootProcesses));
        needs
    }

    /// A new instance as its agent gets it, without what depends on its node or on secrets.
    pub(crate) fn instance(&self, id: InstanceId, name: &str) -> InstanceSpec {
        InstanceSpec {
            id,
            name: name.to_owned(),
            workload: self.name.clone(),
            spec_version: 1,
            wanted: Wanted::Up,
            driver: self.wanted_driver(),
            command: self.argv(),
            env: self.task.texts(),
            secret_env: BTreeMap::new(),
            working_dir: self.task.working_dir.clone(),
            user: self.user_on_node(),
            resources: Default::default(),
            ports: BTreeMap::new(),
            health: None,
            restart: self.restart_policy(),
            stop_signal: self.stop_signal.clone(),
            stop_grace_ms: self.stop_grace.ms(),
            labels: self.task_labels(),
            files: self.task.plain_files(),
            fence: Default::default(),
        }
    }

    /// Marks the limits that a spec asks for as binding. Those that 0.7.0 accepted may run where nothing enforces them.
    fn task_labels(&self) -> BTreeMap<String, String> {
        let own = cpumem::resources(&self.resources, "", &mut Problems::default());
        // A resource plugin can limit the size of a container.
        let has_limits = own.cpu_limit_milli > 0
            || own.memory_limit_bytes > 0
            || self.resources.iter().any(|(name, request)| counted::is_for_plugin(name, request));

        let mut labels = BTreeMap::new();
        if has_limits && !self.is_exempt(Exemption::NoLimits) {
            labels.insert(BINDING_LIMITS_LABEL.to_owned(), String::new());
        }
        labels
    }

    /// The mounts of the instance of this name. `ids` has the ids of its volumes by their names in the spec.
    pub(crate) fn mounts(&self, instance: &str, ids: &BTreeMap<String, String>) -> Vec<Mount> {
        let mount = |wanted: &MountEntry| {
            let mut mount = Mount {
                path: wanted.path.clone(),
                read_only: wanted.read_only,
                ..Default::default()
            };
            let seed = wanted.seed.as_ref().map(|digest| UploadId::wire_seed(digest, &self.tenant));
            mount.host_path = seed.or(wanted.host_path.clone()).unwrap_or_default();
            if let Some(volume) = &self.volume_of(wanted) {
                mount.volume = ids.get(volume).cloned().unwrap_or_default();
                mount.volume_name = volumes::name(instance, volume);
                mount.must_exist = true;
            }
            mount
        };
        let of_image = |(name, id): (&String, &String)| {
            let mount = Mount {
                path: self.image_mount_path(name)?,
                volume: id.clone(),
                volume_name: volumes::name(instance, name),
                must_exist: true,
                ..Default::default()
            };
            Some(mount)
        };
        self.task.local_mounts().map(mount).chain(ids.iter().filter_map(of_image)).collect()
    }

    /// The mount of the volume that holds a build.
    pub(crate) fn build_mount(&self, id: &str, must_exist: bool) -> Mount {
        Mount {
            volume: id.to_owned(),
            path: self.build_path().to_owned(),
            volume_name: "build".to_owned(),
            must_exist,
            ..Default::default()
        }
    }

    /// Its ports as capacity is asked for them.
    #[must_use]
    pub(crate) fn port_requests(&self) -> Vec<PortRequest> {
        let request = |port: &PortEntry| PortRequest { name: port.name.clone(), fixed: port.port };
        let published = self.ports.iter().filter(|port| self.is_published(port));
        published.filter(|port| !self.is_requested_twice(port)).map(request).collect()
    }

    /// Where its fixed TCP ports are opened on a node.
    pub(crate) fn listens(&self) -> Vec<std::net::SocketAddr> {
        let all = std::net::IpAddr::from([0; 4]);
        let tcp = self.ports.iter().filter(|port| port.protocol.is_tcp());
        tcp.filter_map(|port| Some((port.address.unwrap_or(all), port.port?).into())).collect()
    }

    /// The driver that its instances need.
    #[must_use]
    pub(crate) fn wanted_driver(&self) -> String {
        match self.task.secrets().next() {
            _ if self.needs_settings() => with_settings(&self.driver),
            _ if self.stop_after_ms().is_some() => with_stop_after(&self.driver),
            _ if self.has_options() => with_options(&self.driver),
            Some(_) => with_secrets(&self.driver),
            None => self.driver.clone(),
        }
    }

    /// The program and all of its arguments.
    #[must_use]
    pub fn argv(&self) -> Vec<String> {
        self.task.command.iter().chain(&self.task.args).cloned().collect()
    }

    /// Its restart policy as agents receive it.
    #[must_use]
    pub fn restart_policy(&self) -> RestartPolicy {
        RestartPolicy {
            mode: self.restart.mode,
            backoff_initial_ms: self.restart.backoff_initial.ms(),
            backoff_max_ms: self.restart.backoff_max.ms(),
            crash_loop_threshold: self.restart.crash_loop_threshold,
            crash_loop_window_ms: self.restart.crash_loop_window.ms(),
        }
    }

    /// Its health check as agents receive it, with the ports that an instance has.
    #[must_use]
    pub(crate) fn health_check(&self, ports: &BTreeMap<String, u16>) -> Option<HealthCheck> {
        let health = self.health.as_ref()?;
        let number = |port: &PortRef| match port {
            PortRef::Number(number) => *number,
            PortRef::Name(name) => ports.get(name).copied().unwrap_or(0),
        };
        let probe = match (&health.http, &health.tcp, &health.exec) {
            (Some(http), _, _) => Probe::Http { port: number(&http.port), path: http.path.clone() },
            (_, Some(tcp), _) => Probe::Tcp { port: number(&tcp.port) },
            (_, _, Some(exec)) => Probe::Exec { command: exec.command.clone() },
            // The agent fills in the command.
            _ if self.times_image_check() => Probe::Exec { command: Vec::new() },
            _ => return None,
        };

        Some(HealthCheck {
            probe,
            interval_ms: health.interval.ms(),
            timeout_ms: health.timeout.ms(),
            start_period_ms: health.start_period.ms(),
            healthy_threshold: health.healthy_threshold,
            unhealthy_threshold: health.unhealthy_threshold,
        })
    }
}
