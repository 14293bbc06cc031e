//! SSH certificates against a private OpenSSH server on loopback.

use std::{
    fs,
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use palisade_test_support::{Need, skip, which};

use crate::{
    support::{Home, Out, Replicas, agents::Agent, finish, number, procs, text, until},
    tokens::{create, join},
};

/// The path of a program; `None` if the test must be skipped.
pub fn tool(name: &str) -> Option<String> {
    let found = which(name).map(|path| path.display().to_string());
    if found.is_none() {
        skip(Need::Program(name));
    }
    found
}

/// A server that ends with the test, and shows its log if that fails.
pub struct Server(Child, PathBuf);

impl Server {
    pub fn start(home: &Home, name: &str, command: &mut Command) -> Self {
        let path = home.path().join(format!("{name}.log"));
        let log = fs::File::create(&path).unwrap();
        Self(command.stdin(Stdio::null()).stderr(log).spawn().unwrap(), path)
    }

    /// Runs the program `sshd` with a configuration that listens on this port.
    pub fn sshd(home: &Home, sshd: &str, config: &str, port: u16) -> Self {
        let mut command = Command::new(sshd);
        if rustix::process::geteuid().is_root() {
            // As root it needs /run/sshd, which it gets in a mount namespace of its own.
            let script = "mount -t tmpfs -o mode=755 none /run && mkdir /run/sshd && exec \"$@\"";
            command = Command::new("unshare");
            command.args(["--mount", "sh", "-c", script, "sh", sshd]);
        }
        command.args(["-D", "-e", "-f"]).arg(home.write("sshd_config", config));
        let sshd = Self::start(home, "sshd", &mut command);
        until("sshd", || TcpStream::connect(("127.0.0.1", port)).ok());
        sshd
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.1).unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("== {}\n{}", self.1.display(), self.log());
        }
        procs::terminate(self.0.id().into());
        let _ = self.0.wait();
    }
}

struct World {
    sshd: Server,
    agent: Option<Agent>,
    cluster: Replicas,
    user: String,
}

#[test]
fn sshd_accepts_a_certificate_only_for_its_node_while_it_is_valid() {
    let (Some(sshd), Some(_)) = (tool("sshd"), tool("ssh")) else { return };
    let world = World::start(&sshd);
    let home = &world.cluster.home;
    world.node_ssh("node", "true").ends(3).says(&["palisade ssh-ca create"]);
    world.change_ca("create");

    let out = world.node_ssh("node", "echo inside; exit 7");
    assert_eq!(out.ends(7).stdout, "inside\n");
    assert_eq!(fs::read_dir(home.path().join("tmp")).unwrap().count(), 0, "the key is removed");
    world.node_ssh("other", "true").ends(255);
    world.refused("does not contain an authorized principal");

    let serial = world.sign("1h");
    world.ssh().ok();
    assert!(world.sshd.log().contains(&format!("(serial {serial})")));
    let audit = home.palisade(&["-o", "json", "audit", "ls"]).ok().stdout;
    assert!(audit.contains(&format!("node/node serial {serial}")), "SSH-1: {audit}");
    world.change_ca("rotate");
    world.ssh().ends(255);
    world.node_ssh("node", "true").ok();

    world.sign("1s");
    until("the certificate's expiry", || (world.ssh().code == 255).then_some(()));
    world.refused("expired");

    let principal = fs::read_to_string(home.path().join("node/ssh/principals")).unwrap();
    keygen(home, &["-s", "foreign", "-I", "stranger", "-n", principal.trim(), "id.pub"]);
    world.ssh().ends(255);

    home.palisade(&["api-token", "create", "op", "--role", "operator", "--out", "op"]).ok();
    let as_operator = ["--api-token-file", "op", "node", "ssh", "node", "--", "true"];
    home.palisade(&as_operator).says(&["compute:ssh:sign"]);
    home.palisade(&["secret", "rm", "ssh-ca.key-2"]).says(&["ssh-ca/cluster"]);
    assert_eq!(world.change_ca("rm"), "");
}

/// `SSH-4`
#[test]
fn a_removed_node_stops_trusting_the_ca_even_if_its_agent_was_stopped() {
    let (Some(sshd), Some(_)) = (tool("sshd"), tool("ssh")) else { return };
    for is_stopped in [false, true] {
        let mut world = World::start(&sshd);
        world.change_ca("create");
        world.sign("1h");
        world.ssh().ok();

        if is_stopped {
            world.agent.take().unwrap().hang_up();
        }
        let home = &world.cluster.home;
        home.palisade(&["node", "rm", "node", "--force"]).ok();
        if is_stopped {
            world.agent = Some(Agent::run(&world.cluster, "node", &["--allow-ssh"]));
        }

        let read = |name: &str| fs::read_to_string(home.path().join(name)).unwrap();
        until("an empty file of keys", || read("node/ssh/ca.pub").is_empty().then_some(()));
        world.ssh().ends(255);

        // The owner's own key, without a certificate.
        home.write("authorized_keys", read("id.pub"));
        fs::remove_file(home.path().join("id-cert.pub")).unwrap();
        world.ssh().ok();
    }
}

fn keygen(home: &Home, args: &[&str]) {
    finish(Command::new("ssh-keygen").args(args).current_dir(home.path())).ok();
}

impl World {
    /// Two nodes, of which one runs its agent and an sshd.
    fn start(sshd: &str) -> Self {
        let cluster = Replicas::start(1);
        let (home, port) = (&cluster.home, cluster.spare_ports().0);
        for name in ["node", "other"] {
            let token = create(&cluster, &format!("{name}.token"), &[]);
            join(&cluster, name, &token.file, &token.pin).ok();
        }
        let agent = Agent::run(&cluster, "node", &["--allow-ssh"]);
        Agent::comes_back(&cluster);
        for name in ["host", "id", "foreign"] {
            keygen(home, &["-q", "-t", "ed25519", "-N", "", "-f", name]);
        }
        let dir = home.path().display();
        // StrictModes refuses every file below /tmp.
        let config = format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey {dir}/host\nPidFile none\nStrictModes no\n\
             AuthorizedKeysFile {dir}/authorized_keys\nAuthenticationMethods publickey\nLogLevel VERBOSE\nPermitUserRC no\n\
             SetEnv HOME={dir}\nTrustedUserCAKeys {dir}/node/ssh/ca.pub\n\
             AuthorizedPrincipalsFile {dir}/node/ssh/principals\n"
        );
        let sshd = Server::sshd(home, sshd, &config, port);

        // The real client, without the configuration of the user who runs the tests.
        let host = fs::read_to_string(home.path().join("host.pub")).unwrap();
        home.write("known_hosts", format!("[127.0.0.1]:{port} {host}"));
        let options = format!("-F none -o BatchMode=yes -o UserKnownHostsFile={dir}/known_hosts");
        let script = format!("#!/bin/sh\nexec {} {options} \"$@\"\n", tool("ssh").unwrap());
        fs::set_permissions(home.write("ssh", script), fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(home.path().join("tmp")).unwrap();
        let user = finish(Command::new("id").arg("-un")).ok().stdout.trim().to_owned();
        Self { sshd, agent: Some(agent), cluster, user }
    }

    /// Runs a command of `ssh-ca`, and returns the node's keys once they have changed.
    fn change_ca(&self, verb: &str) -> String {
        let home = &self.cluster.home;
        let keys = || fs::read_to_string(home.path().join("node/ssh/ca.pub")).ok();
        let before = until("the file of keys", keys);
        home.palisade(&["ssh-ca", verb]).ok();
        until("other keys on the node", || keys().filter(|now| *now != before))
    }

    fn node_ssh(&self, node: &str, script: &str) -> Out {
        let (home, port) = (&self.cluster.home, self.cluster.spare_ports().0.to_string());
        let mut command = home.command(&["node", "ssh", node, "-l", &self.user, "-p", &port]);
        command.env("PATH", home.path()).env("TMPDIR", home.path().join("tmp"));
        finish(command.args(["--", script]))
    }

    /// Has the key `id` signed, and returns the serial number.
    fn sign(&self, ttl: &str) -> u64 {
        let home = &self.cluster.home;
        let key = fs::read_to_string(home.path().join("id.pub")).unwrap();
        let args = ["-o", "json", "ssh-ca", "sign", "node", "--public-key", &key, "--ttl", ttl];
        let signed = home.palisade(&args).json();
        home.write("id-cert.pub", text(&signed, "/certificate"));
        number(&signed, "/serial")
    }

    /// Logs in with the key `id` and its certificate.
    fn ssh(&self) -> Out {
        let (home, port) = (&self.cluster.home, self.cluster.spare_ports().0.to_string());
        let mut ssh = Command::new("sh");
        ssh.args(["ssh", "-o", "IdentitiesOnly=yes", "-i", "id", "-l", &self.user, "-p", &port]);
        finish(ssh.args(["127.0.0.1", "true"]).current_dir(home.path()))
    }

    #[track_caller]
    fn refused(&self, why: &str) {
        until(why, || self.sshd.log().contains(why).then_some(()));
    }
}
