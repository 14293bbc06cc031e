//! A tenant's processes run as an unprivileged user of their own.

use std::{fs, os::unix::fs::PermissionsExt};

use palisade_test_support::{Need, skip};
use serde_json::json;

use crate::support::{Dev, Out, number, text, until};

/// Applies a workload that becomes healthy only if its exec check has the same user and flags as its process.
fn apply(dev: &Dev, name: &str, tenant: &str, user: &str, more: &[&str]) -> Out {
    let who = "id -u; id -G; grep NoNewPrivs /proc/self/status";
    let spec = json!({
        "name": name, "tenant": tenant, "update": {"minHealthy": "0s"},
        "task": {
            "command": ["sh", "-c", format!("({who}) > who; exec sleep 600")],
            "user": user, "files": {"conf/private": "x"},
        },
        "health": {"exec": {"command": ["sh", "-c", format!("test \"$({who})\" = \"$(cat who)\"")]}},
    });
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&[&["workload", "apply", "-f", file.to_str().unwrap()], more].concat())
}

fn pid(dev: &Dev, workload: &str) -> u64 {
    let name = format!("{workload}-1");
    dev.instances().into_iter().find(|instance| instance.name == name).unwrap().pid
}

/// The lines that the process wrote: its user id, its groups and `no_new_privs`.
fn who(dev: &Dev, workload: &str) -> String {
    let text = fs::read_to_string(format!("/proc/{}/cwd/who", pid(dev, workload)));
    text.unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn a_tenant_runs_as_its_own_user_unless_a_cluster_admin_allows_otherwise() {
    let dev = Dev::small();
    fs::set_permissions(dev.home.path(), fs::Permissions::from_mode(0o711)).unwrap();
    let [acme, other] = ["acme", "other"]
        .map(|name| number(&dev.json(&["tenant", "create", name]), "/isolation/uid"));
    assert_ne!(acme, other);
    let refused = apply(&dev, "web", "acme", "root", &[]);
    assert_ne!(refused.says(&["task", "user", "tenant set-isolation acme off"]).code, 0);
    let token = dev.home.path().join("acme.token");
    let token = token.to_str().unwrap();
    let create = ["api-token", "create", "a", "--role", "tenant-admin", "--tenant", "acme"];
    dev.palisade(&[&create[..], &["--out", token]].concat()).ok();
    dev.palisade(&["tenant", "set-isolation", "acme", "off", "--api-token-file", token]).ends(5);
    dev.palisade(&["tenant", "set-default-isolation", "off", "--api-token-file", token]).ends(5);
    dev.palisade(&["tenant", "set-default-isolation", "on"]).ok();

    if !rustix::process::geteuid().is_root() {
        apply(&dev, "web", "acme", "", &["--no-wait"]).ok();
        until("the reason why it does not start", || {
            let all = dev.json(&["instance", "ls"]).to_string();
            all.contains("tenant set-isolation").then_some(())
        });
        return skip(Need::Root);
    }
    for (name, tenant, uid) in [("web", "acme", acme), ("db", "other", other)] {
        apply(&dev, name, tenant, "", &[]).ok();
        assert_eq!(who(&dev, name), format!("{uid} {uid} NoNewPrivs: 1"));
    }
    apply(&dev, "plain", "", "", &[]).ok();
    assert!(who(&dev, "plain").starts_with("65530 65530 "));
    only_its_own_files_are_readable(&dev, acme);

    // A running process keeps its user until it restarts.
    let before = pid(&dev, "web");
    let off = dev.palisade(&["tenant", "set-isolation", "acme", "off"]).ok();
    assert!((off.stdout + &off.stderr).contains("until they restart"));
    assert_eq!(pid(&dev, "web"), before);
    fs::remove_file(format!("/proc/{before}/cwd/who")).unwrap();
    dev.palisade(&["workload", "restart", "web"]).ok();
    until("the default user", || who(&dev, "web").starts_with("65530 ").then_some(()));

    // A stored `user: root` does not outlast the permission.
    apply(&dev, "admin", "acme", "root", &[]).ok();
    let on = dev.json(&["tenant", "set-isolation", "acme", "on"]);
    assert_eq!((text(&on, "/name"), number(&on, "/isolation/uid")), ("acme", acme));
    fs::remove_file(format!("/proc/{}/cwd/who", pid(&dev, "admin"))).unwrap();
    dev.palisade(&["workload", "restart", "admin"]).ok();
    let isolated = format!("{acme} {acme} NoNewPrivs: 1");
    until("the tenant's user", || (who(&dev, "admin") == isolated).then_some(()));
}

#[test]
fn a_process_reaches_only_its_own_files_below_a_closed_directory() {
    if !rustix::process::geteuid().is_root() {
        return skip(Need::Root);
    }
    let dev = Dev::small();
    let note = dev.home.write("note", "private");
    fs::set_permissions(dev.home.path(), fs::Permissions::from_mode(0o700)).unwrap();

    apply(&dev, "plain", "", "", &[]).ok();
    assert!(who(&dev, "plain").starts_with("65530 "));
    dev.palisade(&["instance", "exec", "plain-1", "--", "cat", "conf/private"]).ok();
    dev.palisade(&["instance", "exec", "plain-1", "--", "cat", note.to_str().unwrap()]).ends(1);

    // A program in the closed directory does not hide one of the same name later in `PATH`.
    let hidden = dev.home.write("echo", "#!/bin/sh\nexit 1\n");
    fs::set_permissions(hidden, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("PATH={}:/usr/bin:/bin", dev.home.path().display());
    assert_eq!(
        dev.palisade(&["run", "--env", &path, "--", "echo", "found"]).ok().stdout,
        "found\n"
    );
}

fn only_its_own_files_are_readable(dev: &Dev, uid: u64) {
    use std::{os::unix::process::CommandExt, process::Command};

    let uid = u32::try_from(uid).unwrap();
    let Ok(found) = Command::new("find").arg(dev.dir()).args(["-type", "f"]).output() else {
        return skip(Need::Program("find"));
    };
    let found = String::from_utf8(found.stdout).unwrap();
    let readable = |file: &&str| {
        let mut test = Command::new("sh");
        test.args(["-c", "test -r \"$0\"", file]).uid(uid).gid(uid).status().unwrap().success()
    };
    let named = |end: &str| found.lines().filter(|file| file.ends_with(end)).collect::<Vec<_>>();
    let own = fs::read_link(format!("/proc/{}/cwd", pid(dev, "web"))).unwrap().join("conf/private");
    let private: Vec<_> = named("/conf/private").into_iter().filter(readable).collect();
    assert_eq!(private, [own.to_str().unwrap()]);
    for end in ["/identity.json", "/nodespec.bin", "/run.json", "/context.toml", ".key"] {
        let files = named(end);
        assert!(!files.is_empty(), "no {end} in {found}");
        assert_eq!(files.into_iter().find(readable), None);
    }
}
