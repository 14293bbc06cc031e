//! Machines for `cluster install`: each is a set of namespaces, on a bridge that has no route out. `ssh`, systemd and
//! the package manager are stand-ins.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use palisade_test_support::{Bridge, Network, has_programs};

use crate::support::{BINARY, Home, Out, Slot, finish, procs, until};

/// The first process of machine `$1`. It has no engine, and its first interface leads nowhere. The kernel kills all of
/// the machine's processes when this one exits, so it lives until the test closes its input, however long that takes.
const INIT: &str = r#"
mount --bind lib /var/lib; mount --bind ../hosts /etc/hosts; mount -t tmpfs run /run; mount -t tmpfs local /usr/local
mkdir -p /run/systemd/system /usr/local/bin; ln -s "$0" /usr/local/bin/palisade
for file in /usr/bin/dockerd /usr/sbin/dockerd /usr/bin/podman; do [ ! -e $file ] || mount --bind /dev/null $file; done
hostname "host-$1"; ip link set lo up; ip link add public up type bridge; ip address add "10.77.0.$1" dev public
trap exit TERM; touch booted; exec 3<&0; cat <&3 & wait $!
"#;

/// The last digit of a destination is the machine's number.
const SSH: &str = r#"
[ "$1" != -G ] || { echo "hostname ${2#*@}"; exit; }
shift $(($# - 2))
export MACHINE=$HOME/10.79.0.${1##*[.-]}
[ -d "$MACHINE" ] || { echo "Connection refused" >&2; exit 255; }
pid=$(cat "$MACHINE/pid")
exec nsenter --target "$pid" --net --mount --uts --pid="/proc/$pid/ns/pid_for_children" sh -c "$2"
"#;

const SYSTEMCTL: &str = r#"
for unit; do :; done
cd "$MACHINE"
runs() { [ -e "$unit.pid" ] && kill -0 "$(cat "$unit.pid")" 2>/dev/null; }
case $1 in
cat | daemon-reload) exit ;;
is-active) runs; exit ;;
is-system-running) echo running; exit ;;
esac
[ ! -e "broken-$unit" ] || { echo "Job for $unit failed" >&2; exit 1; }
echo "$1 $unit" >>../commands
case $unit in
palisade) command=serve ;;
palisade-agent) command='agent run --dns off' ;;
*) exit 0 ;;
esac
if runs; then
    [ "$1" = restart ] || exit 0
    kill "$(cat "$unit.pid")"
    while runs; do sleep 0.05; done
fi
palisade $command </dev/null >>"$unit.log" 2>&1 &
echo $! >"$unit.pid"
"#;

const APT_GET: &str = r#"
echo "apt-get $*" >>"$HOME/commands"
[ "$1" = install ] || exit 0
for program in dockerd btrfs; do ln -sf /bin/false "/usr/local/bin/$program"; done
"#;

const STAND_INS: [(&str, &str); 6] = [
    ("ssh", SSH),
    ("systemctl", SYSTEMCTL),
    ("apt-get", APT_GET),
    ("journalctl", r#"tail "$MACHINE/$2.log""#),
    ("systemd-sysusers", ""),
    ("chown", ""),
];

/// Machine N has the address 10.79.0.N, and its `/var/lib` is `10.79.0.N/lib` in the home.
pub struct Site {
    pub home: Home,
    bridge: Bridge,
    machines: Vec<Child>,
}

/// Runs a story with four machines. The test's thread moves into their network.
pub fn with_site(story: fn(&mut Site)) {
    let _slot = Slot::for_replicas(3);
    if let Some(mut site) = Site::new() {
        story(&mut site);
    }
}

impl Site {
    fn new() -> Option<Self> {
        if !has_programs(&["nft", "restic"]) {
            return None;
        }
        let bridge = Bridge::new(Network::enter_new()?, "10.79.0", 100);

        let mut site = Self { home: Home::new(), bridge, machines: Vec::new() };
        let path =
            format!("{}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", site.home.path().display());
        site.home.environment.push(("PATH", path));
        site.home.write("hosts", "127.0.0.1 localhost\n10.79.0.1 control.test\n");
        for (name, script) in STAND_INS {
            site.write_script(name, script);
        }

        for number in 1..=4 {
            site.boot(number);
        }
        Some(site)
    }

    fn boot(&mut self, number: u8) {
        let dir = self.path(&format!("10.79.0.{number}"));
        fs::create_dir_all(dir.join("lib")).unwrap();
        let mut unshare = self.command("unshare");
        unshare.args(["--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]);
        unshare.args(["sh", "-ec", INIT, BINARY]).arg(number.to_string()).current_dir(&dir);
        self.machines.push(unshare.stdin(Stdio::piped()).spawn().unwrap());
        let pid = self.machines.last().unwrap().id();
        until("the machine's boot", || dir.join("booted").exists().then_some(()));

        fs::write(dir.join("pid"), pid.to_string()).unwrap();
        self.bridge.attach(&Network::of_process(pid), number);
    }

    /// Ends all of a machine's processes, and deletes its disk.
    pub fn destroy(&mut self, number: u8) {
        // `unshare` exits after the machine's first process, and the kernel lets that one exit last.
        let unshare = &mut self.machines[usize::from(number) - 1];
        let first = fs::read_to_string(format!("/proc/{0}/task/{0}/children", unshare.id()));
        procs::terminate(first.unwrap().trim().parse().unwrap());
        unshare.wait().unwrap();
        fs::remove_dir_all(self.path(&format!("10.79.0.{number}"))).unwrap();
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.envs(self.home.environment.iter().cloned()).env("HOME", self.home.path());
        command.current_dir(self.home.path()).stdin(Stdio::null());
        command
    }

    /// Runs a script on the workstation.
    #[track_caller]
    pub fn shell(&self, script: &str) -> Out {
        finish(self.command("sh").args(["-ec", script])).ok()
    }

    /// Runs a script on a machine.
    #[track_caller]
    pub fn on(&self, number: u8, script: &str) -> Out {
        finish(self.command("sh").arg("./ssh").arg(format!("10.79.0.{number}")).arg(script)).ok()
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> Out {
        self.home.palisade(&Vec::from_iter(line.split_whitespace()))
    }

    pub fn write_script(&self, name: &str, script: &str) {
        let file = self.home.write(name, format!("#!/bin/sh\n{script}"));
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    pub fn has(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// What `systemctl` and `apt-get` have done on all machines since the last call.
    pub fn take_commands(&self) -> String {
        let commands = fs::read_to_string(self.path("commands")).unwrap();
        self.home.write("commands", "");
        commands
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // All of a machine's processes end with its first.
        for machine in &mut self.machines {
            machine.kill().unwrap();
            machine.wait().unwrap();
        }
    }
}
