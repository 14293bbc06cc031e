//! Passes on a directory that stands for the host, with scripts in place of `modprobe` and `systemctl`.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
    time::Duration,
};

use palisade_node_config::host::{Assigned, DRIFT, FAILED, KINDS};
use serde_json::{Value, json};

use super::{
    keeper::{CONFIRM_WITHIN, Host},
    machine::Machine,
};

const PROGRAM: &str = r#"#!/bin/sh
cd "$(dirname "$0")/.."
for name; do :; done
[ "$1" = show ] || echo "$*" >>calls
[ "$1" != show ] || cat restarts properties
[ "$(basename "$0")" != modprobe ] || [ ! -e confined ] || [ -n "$BY_SYSTEMD" ] || exit 1
case "$(basename "$0") $1" in
systemd-run*) while [ "$1" != modprobe ]; do shift; done; shift; BY_SYSTEMD=1 bin/modprobe "$@" ;;
"modprobe -r") rmdir "sys/module/$name" ;;
modprobe*) mkdir -p "sys/module/$name" ;;
*show) [ -e "enabled-$name" ] && echo UnitFileState=enabled; [ -e "active-$name" ] && echo ActiveState=active; : ;;
*enable) : >"enabled-$name" ;;
*disable) rm "enabled-$name" ;;
*start) [ "$name" != broken.service ] && [ ! -e broken ] && : >"active-$name" ;;
*stop) rm -f "active-$name" ;;
esac
"#;

const UNDECIDED: &str = "(undecided)";

struct World {
    dir: tempfile::TempDir,
    host: Host,
    revision: u64,
}

impl World {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for sub in ["bin", "etc", "proc/sys/vm", "proc/sys/net/ipv4", "run/systemd/system"] {
            fs::create_dir_all(dir.path().join(sub)).unwrap();
        }
        // A shell writes them, since a file that this process has open for writing cannot be executed.
        let script = "printf %s \"$0\" >bin/modprobe && chmod +x bin/modprobe && cp bin/modprobe bin/systemctl && cp bin/modprobe bin/systemd-run";
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", script, PROGRAM]).current_dir(&dir).status().unwrap().success());
        fs::write(dir.path().join("proc/sys/vm/swappiness"), "60\n").unwrap();
        let host = Self::agent(dir.path().to_owned(), &KINDS, "first");
        Self { dir, host, revision: 0 }
    }

    fn agent(root: PathBuf, allowed: &[&'static str], boot: &str) -> Host {
        let (programs, own) = (root.join("bin"), root.join("agent"));
        let (engine, firewall) = (root.join("engine"), root.join("active-firewall.service"));
        let machine = Machine {
            root,
            programs,
            pid: 7,
            has_engine: Box::new(move || engine.exists()),
            can_connect: Box::new(move || Box::pin(std::future::ready(!firewall.exists()))),
        };
        Host::new(machine, own, allowed.to_vec(), boot.to_owned())
    }

    fn restart(&mut self, allowed: &[&'static str], boot: &str) {
        self.host = Self::agent(self.dir.path().to_owned(), allowed, boot);
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.dir.path().join(path)).unwrap_or_default()
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.dir.path().join(path), text).unwrap();
    }

    fn calls(&self) -> String {
        let calls = self.read("calls").replace("-- ", "").replace('\n', ", ");
        self.write("calls", "");
        calls
    }

    /// The message of a condition after a turn with the current revision.
    async fn tend(
        &mut self,
        settings: &Value,
        is_confirmed: bool,
        now: Duration,
        code: &str,
    ) -> String {
        let wanted =
            json!({"revision": self.revision, "settings": settings, "isConfirmed": is_confirmed});
        let wanted: Assigned = serde_json::from_value(wanted).unwrap();
        let Some(all) = self.host.tend(&wanted, now).await else { return UNDECIDED.to_owned() };
        all.into_iter().find(|one| one.code == code).map(|one| one.message).unwrap_or_default()
    }

    async fn apply(&mut self, settings: &Value) -> String {
        self.revision += 1;
        self.tend(settings, true, Duration::ZERO, FAILED).await
    }
}

#[tokio::test]
async fn everything_is_put_back_when_it_is_removed() {
    let mut world = World::new();
    let (conf, link) = (world.dir.path().join("etc/ntp.conf"), world.dir.path().join("etc/link"));
    for name in ["etc/ntp.conf", "enabled-ntp.service", "active-ntp.service"] {
        world.write(name, "theirs");
    }
    fs::set_permissions(&conf, fs::Permissions::from_mode(0o640)).unwrap();
    symlink("ntp.conf", &link).unwrap();
    let ours = json!({"content": "ours"});
    let settings = json!({
        "modules": ["nbd"], "sysctls": {"vm.swappiness": "1"},
        "files": {"/etc/ntp.conf": ours, "/etc/link": ours, "/etc/new/file": ours},
        "units": {"ntp.service": {"restartOn": ["/etc/ntp.conf"]}, "new.service": {"content": "[Unit]"}},
    });
    assert_eq!(world.apply(&settings).await, "");
    let started =
        "nbd, daemon-reload, enable new.service, restart new.service, restart ntp.service, ";
    assert_eq!(world.calls(), started);
    assert_eq!([world.read("proc/sys/vm/swappiness"), world.read("etc/link")], ["1\n", "ours"]);

    world.restart(&KINDS, "first");
    assert_eq!((world.apply(&settings).await, world.calls()), Default::default());
    assert_eq!(world.apply(&json!({})).await, "");
    let stopped =
        "stop new.service, disable new.service, daemon-reload, restart ntp.service, -r nbd, ";
    assert_eq!(world.calls(), stopped);
    assert_eq!([world.read("proc/sys/vm/swappiness"), world.read("etc/link")], ["60\n", "theirs"]);
    assert_eq!(conf.metadata().unwrap().permissions().mode() & 0o777, 0o640, "HOST-2");
    assert!(link.is_symlink() && !world.dir.path().join("etc/new/file").exists());
    assert_eq!(world.read("etc/systemd/system/new.service"), "");
}

#[tokio::test]
async fn a_reboot_applies_it_again_and_other_changes_are_drift() {
    let (mut world, settings) =
        (World::new(), json!({"sysctls": {"vm.swappiness": "1"}, "units": {"a.service": {}}}));
    world.apply(&settings).await;
    world.write("proc/sys/vm/swappiness", "30\n");
    fs::remove_file(world.dir.path().join("active-a.service")).unwrap();
    let drift = world.tend(&settings, true, Duration::ZERO, DRIFT).await;
    assert_eq!(drift, "vm.swappiness is 30, not 1; a.service is not running");
    world.restart(&KINDS, "second");
    assert_eq!(world.tend(&settings, true, Duration::ZERO, DRIFT).await, "");
    assert_eq!(world.read("proc/sys/vm/swappiness"), "1\n");
    world.apply(&json!({})).await;
    assert_eq!(world.read("proc/sys/vm/swappiness"), "30\n", "the value of this boot");
}

#[tokio::test]
async fn what_is_not_allowed_or_fails_is_reported_and_the_rest_is_applied() {
    let mut world = World::new();
    world.restart(&["sysctls", "units"], "first");
    let settings = json!({
        "sysctls": {"vm.nothing": "1", "vm.swappiness": "1"}, "files": {"/etc/a": {"content": "x"}},
        "units": {"broken.service": {}},
    });
    let failed = world.apply(&settings).await;
    for part in ["--allow-host-config files", "vm.nothing: this kernel has no", "broken.service: "]
    {
        assert!(failed.contains(part), "{failed}");
    }
    assert_eq!([world.read("proc/sys/vm/swappiness"), world.read("etc/a")], ["1\n", ""], "HOST-1");
}

#[tokio::test]
async fn a_change_that_is_not_confirmed_is_undone_and_stays_so() {
    let mut world = World::new();
    let of = |value: &str| json!({"sysctls": {"vm.swappiness": value}});
    world.apply(&of("1")).await;
    world.revision += 1;
    assert_eq!(world.tend(&of("2"), false, Duration::ZERO, FAILED).await, "");
    assert_eq!(world.read("proc/sys/vm/swappiness"), "2\n");
    assert!(world.tend(&of("2"), false, CONFIRM_WITHIN, FAILED).await.contains("undone"));
    world.restart(&KINDS, "first");
    assert!(world.tend(&of("2"), true, Duration::ZERO, FAILED).await.contains("undone"));
    assert_eq!(world.read("proc/sys/vm/swappiness"), "1\n", "HOST-4");
}

#[tokio::test]
async fn nothing_is_changed_while_the_earlier_state_cannot_be_recorded() {
    let mut world = World::new();
    world.write("agent", "not a directory");
    assert!(world.apply(&json!({"sysctls": {"vm.swappiness": "1"}})).await.contains("cannot use"));
    assert_eq!(world.read("proc/sys/vm/swappiness"), "60\n", "HOST-2");
}

#[tokio::test]
async fn a_change_that_blocks_only_new_connections_fails_and_is_undone() {
    let settings = json!({"units": {"firewall.service": {}}});
    for is_broken_at_first in [false, true] {
        let mut world = World::new();
        if is_broken_at_first {
            world.write("broken", "");
            world.tend(&settings, true, Duration::ZERO, FAILED).await;
            world.tend(&settings, true, CONFIRM_WITHIN, FAILED).await;
            fs::remove_file(world.dir.path().join("broken")).unwrap();
        }
        let failed = world.tend(&settings, true, CONFIRM_WITHIN * 2, FAILED).await;
        assert!(failed.contains("new connection"), "{failed}");
        assert!(
            world.tend(&settings, true, CONFIRM_WITHIN * 3, FAILED).await.contains("was undone")
        );
        assert!(world.calls().contains("stop firewall.service"), "HOST-4");
    }
}

#[tokio::test]
async fn a_unit_is_proven_only_when_it_has_had_time_to_act() {
    let settings = json!({"units": {"a.service": {}}});
    for (connects_for, is_undone) in [(1, true), (15, false)] {
        let mut world = World::new();
        world.apply(&settings).await;
        world.tend(&settings, true, Duration::from_secs(connects_for), FAILED).await;
        world.write("active-firewall.service", "");
        let failed = world.tend(&settings, true, CONFIRM_WITHIN, FAILED).await;
        assert_eq!(failed.contains("undone"), is_undone, "{failed}");
    }
}

#[tokio::test]
async fn a_unit_that_systemd_restarts_is_drift_for_a_while() {
    let (mut world, settings) = (World::new(), json!({"units": {"a.service": {}}}));
    world.write("restarts", "NRestarts=2\n");
    world.apply(&settings).await;
    for (minute, count, is_drift) in [(1, 2, false), (2, 3, true), (3, 3, true), (20, 3, false)] {
        world.write("restarts", &format!("NRestarts={count}\n"));
        let drift = world.tend(&settings, true, Duration::from_mins(minute), DRIFT).await;
        assert_eq!(drift.contains("restarted"), is_drift, "minute {minute}");
    }
}

#[tokio::test]
async fn systemd_loads_the_modules_of_an_agent_that_may_not() {
    let mut world = World::new();
    world.write("confined", "");
    assert_eq!(world.apply(&json!({"modules": ["nbd"]})).await, "");
    assert!(world.dir.path().join("sys/module/nbd").exists());
    world.apply(&json!({})).await;
    assert!(!world.dir.path().join("sys/module/nbd").exists());
}

#[tokio::test]
async fn a_removal_leaves_what_an_engine_needs() {
    let mut world = World::new();
    world.write("proc/sys/net/ipv4/ip_forward", "0\n");
    let settings = json!({"modules": ["br_netfilter"], "sysctls": {"net.ipv4.ip_forward": "1"}});
    for has_engine in [false, true] {
        world.apply(&settings).await;
        assert_eq!(world.apply(&json!({})).await, "");
        assert_eq!(world.read("proc/sys/net/ipv4/ip_forward") == "1\n", has_engine);
        assert_eq!(world.dir.path().join("sys/module/br_netfilter").exists(), has_engine);
        world.write("engine", "");
    }
}

#[tokio::test]
async fn a_sysctl_gets_no_more_numbers_than_it_has() {
    for (before, value, after) in
        [("60", "6 5", "60"), ("1\t2", "3 4", "3 4\n"), ("core", "|a b", "|a b\n")]
    {
        let mut world = World::new();
        world.write("proc/sys/vm/a", before);
        let failed = world.apply(&json!({"sysctls": {"vm.a": value}})).await;
        assert_eq!((&*world.read("proc/sys/vm/a"), failed.is_empty()), (after, before != after));
    }
}

#[tokio::test]
async fn a_sysctl_that_another_overwrites_is_set_again_and_put_back() {
    let mut world = World::new();
    symlink("swappiness", world.dir.path().join("proc/sys/vm/z")).unwrap();
    world.apply(&json!({"sysctls": {"vm.swappiness": "1", "vm.z": "2"}})).await;
    assert_eq!(world.read("proc/sys/vm/swappiness"), "1\n");
    world.apply(&json!({})).await;
    assert_eq!(world.read("proc/sys/vm/swappiness"), "60\n", "HOST-2");
}

#[tokio::test]
async fn a_manual_edit_is_saved_before_its_file_is_replaced_or_removed() {
    let mut world = World::new();
    let of = |text: &str| json!({"files": {"/etc/a": {"content": text}}});
    world.apply(&of("one")).await;
    world.write("etc/a", "first edit");
    world.apply(&of("two")).await;
    world.restart(&KINDS, "first");
    world.apply(&of("three")).await;
    assert_eq!([world.read("etc/a"), world.read("agent/edited/etc/a")], ["three", "first edit"]);
    world.write("etc/a", "second edit");
    assert_eq!(world.apply(&json!({})).await, "");
    assert_eq!([world.read("etc/a"), world.read("agent/edited/etc/a")], ["", "second edit"]);
}

const DROP_IN: &str = "etc/systemd/system/palisade-agent.service.d/flags.conf";

impl World {
    /// A host whose agent runs in its unit, which has a drop-in.
    fn in_unit() -> Self {
        let world = Self::new();
        fs::create_dir_all(world.dir.path().join(DROP_IN).parent().unwrap()).unwrap();
        world.write(DROP_IN, "theirs");
        world.write("properties", "MainPID=7\nKillMode=process\n");
        world
    }

    /// Runs what the guard's timer runs.
    fn fire_timer(&self) {
        let root = self.dir.path();
        let mut shell = std::process::Command::new("sh");
        shell.arg("restore").current_dir(root.join("agent/guard")).env("ROOT", root);
        shell.env("PATH", format!("{}:/usr/bin:/bin", root.join("bin").display()));
        assert!(shell.status().unwrap().success());
    }

    fn has_guard(&self) -> bool {
        self.dir.path().join("enabled-palisade-restore-agent.timer").exists()
    }

    async fn failure(&mut self, settings: &Value) -> String {
        self.tend(settings, true, Duration::ZERO, FAILED).await
    }
}

fn with_drop_ins() -> Value {
    let ours = json!({"content": "ours"});
    json!({"files": {format!("/{DROP_IN}"): ours, "/etc/systemd/system/service.d/new.conf": ours}})
}

#[tokio::test]
async fn a_change_of_the_agents_unit_counts_once_the_restarted_agent_connects() {
    let (mut world, settings) = (World::in_unit(), with_drop_ins());
    assert_eq!(world.apply(&settings).await, UNDECIDED, "HOST-7");
    assert!(
        world
            .calls()
            .ends_with("timer, daemon-reload, restart --no-block palisade-agent.service, ")
    );
    assert_eq!(world.failure(&settings).await, UNDECIDED, "the old process proves nothing");

    world.write("active-firewall.service", "");
    world.restart(&KINDS, "first");
    assert_eq!(world.failure(&settings).await, UNDECIDED);
    fs::remove_file(world.dir.path().join("active-firewall.service")).unwrap();
    world.restart(&["sysctls"], "first");
    assert_eq!(world.failure(&settings).await, UNDECIDED, "it would remove the file again");

    world.restart(&KINDS, "first");
    assert_eq!(world.failure(&settings).await, "");
    assert!(!world.has_guard() && !world.calls().contains("palisade-agent"));
    assert_eq!(world.read(DROP_IN), "ours");
}

#[tokio::test]
async fn the_timer_restores_the_agents_unit_and_the_change_is_not_tried_again() {
    let (mut world, settings) = (World::in_unit(), with_drop_ins());
    world.apply(&settings).await;
    world.calls();
    world.fire_timer();
    assert_eq!(world.read(DROP_IN), "theirs", "HOST-7");
    assert!(!world.dir.path().join("etc/systemd/system/service.d/new.conf").exists());
    assert!(world.calls().ends_with("restart --no-block palisade-agent.service, "));

    for _ in 0..2 {
        world.restart(&KINDS, "second");
        assert!(world.failure(&settings).await.contains("its files were restored"));
        assert_eq!((world.read(DROP_IN).as_str(), world.has_guard()), ("theirs", false));
    }
    assert_eq!(world.apply(&json!({})).await, "");
    assert_eq!(world.read(DROP_IN), "theirs");
}

#[tokio::test]
async fn the_agent_is_not_restarted_with_a_kill_mode_that_ends_the_instances() {
    let mut world = World::in_unit();
    world.write("properties", "MainPID=7\nKillMode=control-group\n");
    assert!(world.apply(&with_drop_ins()).await.contains("KillMode=control-group"));
    assert!(!world.has_guard() && !world.calls().contains("palisade-agent"));
    assert_eq!(world.read(DROP_IN), "theirs");
}
