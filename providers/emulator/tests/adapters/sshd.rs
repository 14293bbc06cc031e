//! The bootstrap over real OpenSSH. The server runs in namespaces of its own, with stand-ins for the programs that
//! would change a machine. `tests/peers/run` runs this.
#![allow(clippy::disallowed_methods, reason = "it waits for real processes")]

use std::{fs, os::unix::fs::PermissionsExt, process::Stdio, sync::Arc, time::Duration};

use palisade_provider::{
    Class, Install, Result, Transport, async_trait,
    bootstrap::Shell,
    http::{Http, Request, Response},
    ssh::{Ssh, SystemSsh},
};
use palisade_provider_hetzner::HetznerRobot;
use sha2::{Digest, Sha256};
use tokio::process::Command;

use crate::{connect, context, install, peers, robot};

/// Serves the "binary": the text `null`.
struct Download;

#[async_trait]
impl Http for Download {
    async fn send(&self, _: Request) -> Result<Response> {
        Ok(Response::new(200, serde_json::Value::Null))
    }
}

async fn until<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    for _ in 0..300 {
        match attempt().await {
            Err(error) if error.class == Class::InProgress => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            other => return other,
        }
    }
    panic!("it is still in progress");
}

#[tokio::test]
#[ignore = "needs root and sshd"]
async fn robot_installs_through_a_real_ssh_server() {
    let (tls, mut rig) = (peers::tls(), robot::rig(1, "AX41", "token"));
    let dir = tls.dir.path();
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let port = palisade_test_support::port();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/peers/rescue");
    let mut server = Command::new("unshare");
    server.args(["--mount", "--uts", "--pid", "--kill-child", "sh", script, &port.to_string()]);
    let mut server =
        server.current_dir(dir).stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let (ssh, waiting) = (Arc::new(SystemSsh { port }), || Class::InProgress.error(""));
    let first = async || ssh.host_keys([127, 0, 0, 1].into()).await?.pop().ok_or_else(waiting);
    rig.api.api().rescue_fingerprint = until(first).await.unwrap().fingerprints.remove(0);
    let cx = context(Transport { http: rig.api.clone(), ssh: ssh.clone() }, &read("client"));
    rig.client = connect(&HetznerRobot, &rig.config, &cx);
    let (client, call) = (&rig.client, rig.call());
    let machine = client.create(&rig.request, &call).await.unwrap();

    let uuid = until(async || client.identify(&machine, &call).await).await.unwrap();
    assert_eq!(uuid, "4c4c4544-0042-3510-8052-b4c04f385931");
    let wrong = Shell::new(&cx, &machine, &read("client.pub")).unwrap().run("true", "").await;
    assert!(wrong.unwrap_err().message.contains("Host key verification failed"));

    peers::serving(Arc::new(Download), &tls, async |port| {
        let binary_url = format!("https://127.0.0.1:{port}/palisade?a='$b'");
        let mut install =
            Install { binary_url, setup: "echo 'it ran' >/etc/setup".into(), ..install() };
        client.bootstrap(&machine, &install, &call).await.unwrap();
        let error = until(async || client.installed(&machine, &call).await).await.unwrap_err();
        assert!(
            error.class == Class::InstallFailed && error.message.contains("checksum"),
            "{error}"
        );
        install.sha256 = format!("{:x}", Sha256::digest("null"));
        rig.clock.advance(Duration::from_secs(1));
        client.bootstrap(&machine, &install, &rig.call()).await.unwrap();
        until(async || client.installed(&machine, &call).await).await.unwrap();
        // A cloud machine gets the same script, on its running system.
        let shell = Shell::pinned(&cx, &machine, &call).unwrap();
        rig.clock.advance(Duration::from_secs(1));
        shell.install(&install, &rig.call()).await.unwrap();
        until(async || shell.finished().await).await.unwrap();
        assert!(read("calls").contains("systemctl restart --no-block palisade-join.service"));
    })
    .await;
    until(async || read("calls").contains("reboot").then_some(()).ok_or_else(waiting))
        .await
        .unwrap();

    let token = "etc/palisade/join-token";
    assert_eq!(read(token).trim(), install().token);
    assert_eq!(fs::metadata(dir.join(token)).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!((&*read("etc/setup"), &*read("bin/palisade")), ("it ran\n", "null"));
    assert!(read("etc/systemd/system/palisade-join.service").contains("--pin=sha256/a+b= "));
    let calls = read("calls");
    assert!(calls.contains("DRIVE2 /dev/nvme1n1\nSWRAID 1") && calls.contains("systemctl enable"));
    let left = Shell::pinned(&cx, &machine, &call).unwrap();
    let left = left.run("grep -rl palj1 /run/palisade-install /root; true", "").await.unwrap();
    assert!(left.is_empty() && !calls.contains("palj1"), "the token is also in {left}");
    assert!(rig.api.api().rescue.is_empty());
    server.kill().await.unwrap();
}
