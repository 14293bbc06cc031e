//! `palisade cluster install` with real replicas and agents. `ssh` and `systemctl` are stand-ins: each machine is a
//! mount namespace with its own `/var/lib`. `tests/install/systemd` runs the same on virtual machines.

use std::{fs, os::unix::fs::PermissionsExt, process::Command, thread};

use palisade_test_engine::which;
use rustix::thread::UnshareFlags;

use crate::support::{
    BINARY, Home, Out, Slot, finish, lacks_tool, list, procs, skipped, text, until,
};

const SSH: &str = r#"
[ "$1" != -G ] || { echo "hostname ${2#*@}"; exit; }
shift $(($# - 2))
export MACHINE=$HOME/${1#*@}
[ -d "$MACHINE" ] || { echo "Connection refused" >&2; exit 255; }
exec unshare --mount --uts sh -ec '
    mount --bind "$MACHINE/lib" /var/lib; mount -t tmpfs run /run; mkdir -p /run/systemd/system
    hostname "host-${MACHINE##*.}"; eval "$0"' "$2"
"#;

const SYSTEMCTL: &str = r#"
[ "$1" = enable ] || exit 0
cd "$MACHINE"
[ ! -e "broken-$3" ] || { echo "Job for $3 failed" >&2; exit 1; }
[ ! -e "$3.log" ] || exit 0
if [ "$3" = palisade ]; then command=serve; else command='agent run --dns off'; fi
timeout 180 palisade $command </dev/null >"$3.log" 2>&1 &
"#;

const HOSTS: &str = "root@10.79.0.1 root@10.79.0.2 root@10.79.0.3";

struct Site(Home);

impl Site {
    /// Moves this thread into a network of its own. Fails without root.
    fn new() -> Option<Self> {
        let ip = which("ip")?;
        #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
        rustix::thread::unshare(UnshareFlags::NEWNET).ok()?;
        let (home, ip) =
            (Home::new(), |line: &str| finish(Command::new(&ip).args(line.split(' '))).ok());
        ip("link set lo up");
        for host in 1..=4 {
            ip(&format!("address add 10.79.0.{host} dev lo"));
            fs::create_dir_all(home.path().join(format!("10.79.0.{host}/lib"))).unwrap();
        }
        for (name, script) in [("ssh", SSH), ("systemctl", SYSTEMCTL), ("chown", "")] {
            let file = home.write(name, format!("#!/bin/sh\n{script}"));
            fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
        }
        std::os::unix::fs::symlink(BINARY, home.path().join("palisade")).unwrap();
        Some(Self(home))
    }

    fn run(&self, line: &str) -> Out {
        let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.0.path().display());
        finish(self.0.command(&Vec::from_iter(line.split(' '))).env("PATH", path))
    }

    fn install(&self, more: &str) -> Out {
        self.run(format!("cluster install {HOSTS} {more}").trim())
    }

    fn has(&self, path: &str) -> bool {
        self.0.path().join(path).exists()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        until("the end of the machines' processes", || {
            let left = procs::naming(self.0.path());
            left.iter().copied().for_each(procs::kill);
            left.is_empty().then_some(())
        });
    }
}

#[test]
fn the_debian_package_names_the_files_of_the_tarball_that_override_it() {
    let home = Home::new();
    for name in ["systemd-sysusers", "systemctl"] {
        let file = home.write(name, "#!/bin/sh\n");
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let files = [
        "usr/local/bin/palisade",
        "usr/local/lib/systemd/system/palisade.service",
        "usr/local/lib/systemd/system/palisade-agent.service",
    ];
    for file in files {
        fs::create_dir_all(home.path().join(file).parent().unwrap()).unwrap();
        home.write(file, "");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/packaging/debian/postinst");
    let mut postinst = Command::new("/bin/sh");
    postinst.args([script, "configure"]).env("PATH", home.path()).env("DPKG_ROOT", home.path());
    finish(&mut postinst).ok().says(&files);
}

fn bad_input_changes_nothing(site: &Site) {
    site.run("cluster install 10.79.0.1 10.79.0.2").ends(2).says(&["specify 1, 3 or 5"]);
    site.install("--package ssh").ends(2).says(&["is not a package"]);
    site.install("--node 10.79.0.9").ends(6).says(&["10.79.0.9", "Connection refused"]);
    fs::create_dir(site.0.path().join("10.79.0.2/lib/palisade")).unwrap();
    let other = site.0.write("10.79.0.2/lib/palisade/precious", "x");
    site.install("").ends(4).says(&["root@10.79.0.2: /var/lib/palisade holds other data"]);
    fs::remove_file(other).unwrap();
    site.install("--dry-run").ok();
    assert!(!site.has("palisade-default") && !site.has("10.79.0.1/lib/palisade"));
}

#[test]
fn a_cluster_is_installed_and_an_interrupted_installation_continues() {
    let story = || {
        let (_slot, site) = (Slot::for_replicas(3), Site::new()?);
        bad_input_changes_nothing(&site);

        let broken = site.0.write("10.79.0.2/broken-palisade", "");
        site.install("").ends(1).says(&["Job for palisade failed", "run the same command again"]);
        fs::remove_file(broken).unwrap();
        let result = site.install("-o json").json();
        let key = |path: &str| fs::read(site.0.path().join(path)).unwrap();
        assert_eq!(key(text(&result, "/backupKey")), key("10.79.0.3/lib/palisade/pki/backup.key"));
        assert_eq!(text(&site.run("network show -o json").json(), "/range"), "10.208.0.0/12");

        site.install("--node 10.79.0.4").ok();
        let nodes = site.run("node ls -o json").json();
        let ready = list(&nodes, "").iter().filter(|node| text(node, "/status/phase") == "ready");
        let names: Vec<&str> = ready.map(|node| text(node, "/name")).collect();
        assert_eq!(names, ["host-1", "host-2", "host-3", "host-4"]);
        site.install("--as other").ends(4).says(&["holds other data"]);
        site.run("cluster install 10.79.0.1").ends(4).says(&["whose replicas are"]);

        // INSTALL-1
        let path = |name: &str| site.0.path().join(name);
        fs::rename(path("10.79.0.3/lib/palisade"), path("10.79.0.3/lost")).unwrap();
        site.install("").ends(4).says(&["cluster join --replace 3"]);
        Some(())
    };
    if thread::scope(|scope| scope.spawn(story).join().unwrap()).is_none() {
        lacks_tool("root and iproute2");
        skipped("it needs root and iproute2");
    }
}
