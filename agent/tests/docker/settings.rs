//! Container settings, ports, and what is read from an image.

use std::{
    fs,
    net::{TcpStream, UdpSocket},
    os::unix::fs::MetadataExt,
    sync::Arc,
};

use palisade_agent::{TokioRuntime, driver::Driver};
use palisade_proto::agent::{InstancePhase, Mount, Port};
use palisade_test_engine::{BUSYBOX, Engine, Image};
use serde_json::json;

use super::{Node, container, finish, kill, launch, run_of};
use crate::{
    companions::set,
    support::{Agent, Rig, node, until},
};

async fn settings_reach_the_container(engine: &Engine) {
    let node = Node::new(engine, "settings");
    let driver = node.open().await;
    let text = "ulimit -Sn; ulimit -Hn; df -k /dev/shm /scratch | awk 'NR > 1 {print $2}'; touch /x 2>&- || echo read-only; \
                awk '/CapBnd|NoNewPrivs/ {print $2}' /proc/self/status; cat /proc/sys/net/core/somaxconn; hostname; \
                awk '/mail/ {print $1}' /etc/hosts; grep -c '192.0.2.53\\|example.org\\|ndots:2' /etc/resolv.conf; \
                id -G | grep -o 4321; [ -t 1 ] && echo terminal";
    let mut start = run_of("tuned", BUSYBOX, text);
    let mut settings = json!({
        "container": {
            "ulimits": {"nofile": [100, 200], "nproc": [900, 900]}, "shmBytes": 2 << 20, "tmpfs": {"/scratch": "size=1m"}, "readOnly": true,
            "capDrop": ["ALL"], "securityOpt": ["no-new-privileges"], "sysctls": {"net.core.somaxconn": "77"},
            "groupAdd": ["4321"], "tty": true,
        },
        "host": {
            "hostname": "shop", "extraHosts": {"mail": "192.0.2.7"},
            "dns": ["192.0.2.53"], "dnsSearch": ["example.org"], "dnsOptions": ["ndots:2"],
        },
    });
    set(&mut start.spec, &settings);
    let seen = finish(&driver, &start).await;
    let wanted = "100 200 2048 1024 read-only 0000000000000000 1 77 shop 192.0.2.7 3 4321 terminal";
    assert_eq!(Vec::from_iter(seen.split_whitespace()).join(" "), wanted);

    settings["container"]["securityOpt"] = json!(["seccomp=unconfined"]);
    let mut start = run_of("unconfined", BUSYBOX, "true");
    set(&mut start.spec, &settings);
    let refusal = launch(&driver, &start).await.unwrap_err();
    assert!(refusal.message.ends_with("docker.allowSecurityOptions"), "DOCKER-3: {refusal}");
}

async fn ports_have_protocols_and_addresses(engine: &Engine) {
    let image = "127.0.0.1:5000/exposes:1";
    engine.import(image, &Image::busybox().change("EXPOSE 90").change("EXPOSE 80"));
    let node = Node::new(engine, "bindings");
    let driver = node.open().await;
    let text = "exec sleep 600";
    let mut start = run_of("bound", image, text);
    let ports = [("tcp", 20_881), ("udp", 20_881), ("local", 20_882)];
    start.spec.ports = ports.map(|(name, port)| Port { name: name.into(), port }).into();
    container(&mut start).ports = [("udp".into(), 69), ("local".into(), 80)].into();
    let ports = json!({"tcp": {"fromImage": true}, "udp": {"udp": true}, "local": {"address": "127.0.0.2"}});
    set(&mut start.spec, &json!({ "ports": ports }));
    launch(&driver, &start).await.unwrap();
    // Podman leaves this address out, which a current client prints as `invalid IP`.
    let published = engine.run(&["port", "palisade-bound-bound"]);
    let published = published.replace("0.0.0.0", "").replace("invalid IP", "");
    for line in ["80/tcp -> :20881", "69/udp -> :20881", "80/tcp -> 127.0.0.2:20882"] {
        assert!(published.contains(line), "{published}");
    }
    assert!(TcpStream::connect("127.0.0.1:20882").is_err());
    kill(&driver, "bound").await;

    let taken = until("the free port", async || UdpSocket::bind("0.0.0.0:20881").ok()).await;
    start.run = 2;
    assert_eq!(launch(&driver, &start).await.unwrap_err().code, "PORT_IN_USE");
    drop(taken);
}

async fn an_empty_volume_is_filled_once(engine: &Engine) {
    let image = "127.0.0.1:5000/site:1";
    let files = Image::busybox().file("/site/a/index", "welcome\n").owner("/site/a/index", 33);
    engine.import(image, &files.owner("/site", 34).change("VOLUME /site").change("VOLUME /tmp"));
    let (rig, host) = (Rig::new(), Node::new(engine, "filled"));
    let driver = Arc::new(host.open().await);
    let agent = Agent::with_driver(&rig, TokioRuntime::shared(), driver.clone()).await;
    let mut spec = run_of("a", image, "cat /site/a/index >>/site/copies; exec sleep 600").spec;
    spec.stop_signal = "SIGKILL".into();
    let mount =
        |id: &str, path: &str| Mount { volume: id.into(), path: path.into(), ..Mount::default() };
    spec.mounts = vec![mount("site", "/site"), mount("new", "/absent"), mount("plain", "/etc")];
    let from_image = json!({"fromImage": true});
    set(&mut spec, &json!({"mounts": {"/site": from_image, "/absent": from_image}}));
    let volume = |path: &str| rig.dir.path().join("volumes").join(path);
    let has = async |text: &str| {
        let read = || fs::read_to_string(volume("site/data/copies")).ok();
        until(text, async || read().filter(|found| found == text)).await
    };
    agent.handle.offer(node(1, 1, vec![spec.clone()])).await;
    has("welcome\n").await;
    let owner = |path| fs::metadata(volume(path)).unwrap().uid();
    assert_eq!((owner("site/data"), owner("site/data/a/index")), (34, 33));
    assert!(!volume("plain/data/passwd").exists());
    fs::write(volume("site/data/a/index"), "edited\n").unwrap();
    spec.spec_version = 2;
    agent.handle.offer(node(2, 1, vec![spec])).await;
    has("welcome\nedited\n").await;
    agent.handle.offer(node(3, 1, vec![])).await;
    agent.forgets("a").await;
    host.sweep_down_to(&driver, 0).await;
    assert_eq!(driver.conditions(), []);
    assert!(!engine.run(&["volume", "ls", "-q"]).contains("palisade-fill"));
}

#[tokio::test]
async fn settings_ports_and_volumes_follow_the_spec() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    settings_reach_the_container(&engine).await;
    ports_have_protocols_and_addresses(&engine).await;
    an_empty_volume_is_filled_once(&engine).await;
}

#[tokio::test]
async fn podman_follows_settings_ports_and_volumes_too() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    settings_reach_the_container(&engine).await;
    ports_have_protocols_and_addresses(&engine).await;
    an_empty_volume_is_filled_once(&engine).await;
}

#[tokio::test]
async fn the_images_health_check_runs_only_if_the_spec_asks() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let image = "127.0.0.1:5000/checked:1";
    let check = "HEALTHCHECK --interval=100ms --retries=1 --start-period=10m CMD test -e /tmp/well";
    engine.import(image, &Image::busybox().change(check));
    let (rig, host) = (Rig::new(), Node::new(&engine, "checked"));
    let driver = Arc::new(host.open().await);
    let agent = Agent::with_driver(&rig, TokioRuntime::shared(), driver.clone()).await;
    let mut specs = ["asks", "plain"].map(|id| run_of(id, image, "exec sleep 600").spec);
    specs.iter_mut().for_each(|spec| spec.stop_signal = "SIGKILL".into());
    set(&mut specs[0], &json!({"container": {"imageHealthCheck": true}}));
    agent.handle.offer(node(1, 1, specs.into())).await;
    agent.reaches("plain", InstancePhase::Healthy).await;
    assert_eq!(agent.shows("asks", "IMAGE_HEALTH_CHECK").await.phase(), InstancePhase::Starting);
    for (program, phase) in [("touch", InstancePhase::Healthy), ("rm", InstancePhase::Unhealthy)] {
        assert_eq!(driver.exec("asks", vec![program.into(), "/tmp/well".into()]).await, Ok(0));
        agent.reaches("asks", phase).await;
    }
    agent.handle.offer(node(2, 1, vec![])).await;
    agent.forgets("asks").await;
    agent.forgets("plain").await;
}
