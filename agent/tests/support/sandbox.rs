//! A third party's driver, which uses only the agent's public items. It runs each instance in a network namespace of its own.
//!
//! As a driver for virtual machines could, it has a [`ProcessDriver`] supervise its processes. It ignores images, and
//! mounts below a task's working directory.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::IpAddr,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_agent::driver::{
    Driver, Instance, Problem, Process, ProcessDriver, ShimCommand, SignalName, Start, Target,
    Usage, log,
    network::Attachment,
    settings::{self, Role, instance_of},
};
use palisade_proto::agent::{Container, InstanceSpec};
use palisade_test_support::{Network, has_programs};

use super::{alive, shim};

type Reply<T> = BoxFuture<'static, Result<T, Problem>>;

/// Moves this thread into a new network namespace, which stands for the node.
pub fn enter_network() -> Option<Network> {
    has_programs(&["nsenter"]).then(Network::enter_new).flatten()
}

pub fn add_image(spec: &mut InstanceSpec) {
    "sandbox".clone_into(&mut spec.driver);
    spec.container = Some(Container { image: "guest".into(), ..Container::default() });
}

#[derive(Clone)]
pub struct Sandbox {
    dir: PathBuf,
    shim: ShimCommand,
    processes: ProcessDriver,
}

impl Sandbox {
    pub fn new(dir: &Path) -> Self {
        fs::create_dir_all(dir.join("addresses")).unwrap();
        let shim = shim();
        let processes = ProcessDriver::new(dir.join("instances"), shim.clone());
        Self { dir: dir.to_owned(), shim, processes }
    }

    /// Has the address of a task, and the process that it was given to.
    fn address_file(&self, id: &str) -> PathBuf {
        self.dir.join("addresses").join(id)
    }

    async fn pid(&self, id: &str) -> Result<Option<u32>, Problem> {
        match self.processes.inspect(id).await?.map(|task| task.process) {
            Some(Process::Running { pid, .. }) => Ok(Some(pid)),
            _ => Ok(None),
        }
    }

    /// The namespace of the task that this one joins, or a new one.
    async fn network_for(&self, spec: &InstanceSpec) -> Result<Network, Problem> {
        if let Some(holder) = settings::of(spec).network_of {
            let pid = self.pid(&holder).await?;
            let pid = pid.ok_or_else(|| Problem::new("NO_NETWORK", "its network has ended"))?;
            return Ok(Network::of_process(pid));
        }
        let network = Network::new().unwrap();
        if let Some(attachment) = Attachment::of(spec)? {
            attach(&network, attachment)?;
        }
        Ok(network)
    }

    /// A driver whose shims, and so its processes, start in this namespace.
    fn processes_in(&self, namespace: &File) -> ProcessDriver {
        let enter = format!("--net=/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        let args = vec![enter.into(), self.shim.program.clone().into()];
        let shim = ShimCommand { program: "nsenter".into(), args };
        ProcessDriver::new(self.dir.join("instances"), shim)
    }

    async fn launch(self, start: Start) -> Result<(), Problem> {
        let id = start.spec.id.clone();
        let attachment = Attachment::of(&start.spec)?;
        let network = self.network_for(&start.spec).await?;
        let namespace = network.within(|| File::open("/proc/thread-self/ns/net").unwrap());
        self.processes_in(&namespace).start(as_process(start)).await?;

        if let Some((attachment, pid)) = attachment.zip(self.pid(&id).await?) {
            fs::write(self.address_file(&id), format!("{} {pid}", attachment.address)).unwrap();
        }
        Ok(())
    }
}

fn attach(network: &Network, attachment: Attachment) -> Result<(), Problem> {
    attachment.prepare_bridge()?;
    let Attachment { address, subnet, mtu, .. } = attachment;
    let (node, port) = (Network::current(), format!("box{:08x}", address.to_bits()));
    node.link(&port, network);
    node.run(&format!("ip link set {port} mtu {mtu} master {}", attachment.bridge()));

    let (mac, prefix, gateway) = (attachment.mac_address(), subnet.prefix(), subnet.gateway());
    network.run(&format!(
        "ip link set eth0 address {mac} mtu {mtu}; ip address add {address}/{prefix} dev eth0; \
         ip route add default via {gateway}"
    ));
    Ok(())
}

fn as_process(mut start: Start) -> Start {
    let spec = &mut start.spec;
    if settings::of(spec).role == Role::Network {
        spec.command = vec!["sleep".into(), "infinity".into()];
    }
    spec.container = None;
    spec.working_dir.clear();
    for mount in &mut spec.mounts {
        mount.path = mount.path.trim_start_matches('/').to_owned();
    }
    start
}

impl Driver for Sandbox {
    fn name(&self) -> &'static str {
        "sandbox"
    }

    fn takes_secrets(&self) -> bool {
        true
    }

    fn takes_content(&self) -> bool {
        true
    }

    fn takes_settings(&self) -> bool {
        true
    }

    fn joins_network(&self) -> bool {
        true
    }

    fn can_resize(&self) -> bool {
        true
    }

    fn start(&self, start: Start) -> Reply<()> {
        Box::pin(self.clone().launch(start))
    }

    fn address_of(&self, id: &str) -> Option<IpAddr> {
        let record = fs::read_to_string(self.address_file(id)).ok()?;
        let (address, pid) = record.split_once(' ')?;
        alive(pid.parse().unwrap()).then(|| address.parse().unwrap())
    }

    fn instance_at(&self, address: IpAddr) -> Option<String> {
        let files = fs::read_dir(self.dir.join("addresses")).unwrap();
        let mut ids = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let task = ids.find(|id| self.address_of(id) == Some(address))?;
        Some(instance_of(&task).to_owned())
    }

    fn kill_target(&self, spec: &InstanceSpec) -> Option<Target> {
        self.processes.kill_target(spec)
    }

    fn resize(&self, spec: &InstanceSpec) -> Option<Reply<()>> {
        self.processes.resize(spec)
    }

    fn stop(&self, id: &str, signal: SignalName, grace: Duration) -> Reply<()> {
        self.processes.stop(id, signal, grace)
    }

    fn signal(&self, id: &str, signal: SignalName) -> Reply<bool> {
        self.processes.signal(id, signal)
    }

    fn kill(&self, id: &str) -> Reply<()> {
        self.processes.kill(id)
    }

    fn inspect(&self, id: &str) -> Reply<Option<Instance>> {
        self.processes.inspect(id)
    }

    fn list(&self) -> Reply<Vec<Instance>> {
        self.processes.list()
    }

    fn ended(&self, id: &str) -> BoxFuture<'static, ()> {
        self.processes.ended(id)
    }

    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>> {
        self.processes.usage(id)
    }

    fn logs(&self, id: &str, tail_lines: u32) -> Result<log::Reader, Problem> {
        self.processes.logs(id, tail_lines)
    }

    fn remove(&self, id: &str) -> Reply<()> {
        self.processes.remove(id)
    }

    fn exec(&self, id: &str, command: Vec<String>) -> Reply<i32> {
        self.processes.exec(id, command)
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }
}
