//! Network namespaces that lead nowhere else, and a bridge that joins them.

use std::{
    fs::File,
    os::{
        fd::{AsFd, AsRawFd},
        unix::fs::MetadataExt,
    },
    process::{Command, Stdio},
};

use rustix::{
    io::Errno,
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space},
};

use crate::{Need, has_programs, skip, until};

/// A network namespace. It exists while this value does, or while a thread or a socket is in it.
#[derive(Debug)]
pub struct Network(File);

impl Network {
    /// A new namespace with only its loopback device. Reports a skip, and returns `None`, without root or `ip`.
    pub fn new() -> Option<Self> {
        if !has_programs(&["ip"]) {
            return None;
        }
        let create = || {
            #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
            rustix::thread::unshare(UnshareFlags::NEWNET).map(|()| Self::current())
        };
        match on_new_thread(create) {
            Ok(network) => {
                network.run("ip link set lo up");
                Some(network)
            }
            Err(Errno::PERM) => {
                skip(Need::Root);
                None
            }
            Err(error) => panic!("cannot create a network namespace: {error}"),
        }
    }

    /// As [`Network::new`], and moves the calling thread into it.
    pub fn enter_new() -> Option<Self> {
        Self::new().inspect(Self::enter)
    }

    /// The namespace of the calling thread.
    pub fn current() -> Self {
        Self(File::open("/proc/thread-self/ns/net").unwrap())
    }

    /// The namespace of a process, such as a container's.
    pub fn of_process(pid: u32) -> Self {
        Self(File::open(format!("/proc/{pid}/ns/net")).unwrap())
    }

    /// Moves the calling thread here, with the threads and processes that it starts afterwards.
    pub fn enter(&self) {
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    /// Does some work here, on another thread. Sockets that it creates stay in this namespace.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_new_thread(|| {
            self.enter();
            work()
        })
    }

    /// Runs a shell script here, in which every command must succeed, and returns its output.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")]).stdin(Stdio::null());
        let output = self.within(|| shell.output().unwrap());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a script here until it prints this text.
    #[track_caller]
    pub fn until_prints(&self, script: &str, text: &str) {
        until(&format!("`{text}` from `{script}`"), || {
            self.run(script).contains(text).then_some(())
        });
    }

    /// Connects a new `device` here to a new `eth0` in the other namespace. Neither has an address yet.
    pub fn link(&self, device: &str, other: &Self) {
        let other_path = format!("/proc/{}/fd/{}", std::process::id(), other.0.as_raw_fd());
        self.run(&format!("ip link add {device} up type veth peer name eth0 netns {other_path}"));
        other.run("ip link set eth0 up");
    }
}

impl PartialEq for Network {
    fn eq(&self, other: &Self) -> bool {
        self.0.metadata().unwrap().ino() == other.0.metadata().unwrap().ino()
    }
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

/// A /24 subnet. The bridge is the `eth0` of one host, and each attached host gets an `eth0` on it.
///
/// Host N has the address `SUBNET.N`, and a hardware address that ends in N.
#[derive(Debug)]
pub struct Bridge {
    network: Network,
    subnet: &'static str,
}

impl Bridge {
    /// Creates the bridge in `network`, which becomes the host with this number. `subnet` is like `10.78.0`.
    pub fn new(network: Network, subnet: &'static str, host: u8) -> Self {
        network.run("ip link add eth0 up type bridge");
        let bridge = Self { network, subnet };
        bridge.set_addresses(&bridge.network, host);
        bridge
    }

    /// Adds the host with this number, and waits until the bridge forwards its frames.
    pub fn attach(&self, network: &Network, host: u8) {
        let port = format!("port{host}");
        self.network.link(&port, network);
        self.network.run(&format!("ip link set {port} master eth0"));
        self.set_addresses(network, host);

        network.until_prints("ip link show eth0", "state UP");
        self.network.until_prints(&format!("ip -d link show {port}"), "state forwarding");
        self.network.until_prints("ip link show eth0", "state UP");
    }

    /// The namespace that has the bridge.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// A bridge without a hardware address of its own takes the lowest of its ports. A new port could then change it,
    /// and leave the hosts with stale ARP entries.
    fn set_addresses(&self, network: &Network, host: u8) {
        network.run(&format!(
            "ip link set eth0 address 02:00:00:00:00:{host:02x}; ip address add {}.{host}/24 dev eth0",
            self.subnet
        ));
    }
}
