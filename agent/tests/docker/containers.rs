//! What a container gets, and which containers the driver touches.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use palisade_agent::{
    driver::{Cause, Driver, SharedDriver, SignalName},
    health::{NetProber, Probe, Prober},
    watchdog::{Processes, Watchdogs},
};
use palisade_node_config::container::DiskLimits;
use palisade_proto::agent::{Port, Resources, TcpCheck, health_check::Kind};
use palisade_test_engine::{BUSYBOX, Engine};
use tokio::net::TcpStream;

use super::{Node, container, end, finish, kill, launch, output, run_of};
use crate::support::until;

async fn ports_and_probes(engine: &Engine) {
    let node = Node::new(engine, "ports");
    let driver = Arc::new(node.open().await);
    let text =
        "echo $PORT $HOST_PORT_HTTP; until [ -e /go ]; do sleep 0.1; done; exec httpd -f -p $PORT";
    let mut start = run_of("ports", BUSYBOX, text);
    start.spec.ports = vec![Port { name: "http".into(), port: 21_000 }];
    container(&mut start).ports.insert("http".into(), 80);
    launch(&driver, &start).await.unwrap();
    let drivers = BTreeMap::from([("docker".to_owned(), driver.clone() as SharedDriver)]);
    let prober = NetProber::new("127.0.0.1", Arc::new(drivers));
    let probe = |port| {
        prober.probe(Probe {
            id: "ports".into(),
            driver: "docker".into(),
            kind: Kind::Tcp(TcpCheck { port }),
        })
    };
    assert!(probe(21_000).await.is_err(), "the port is published, but nothing listens yet");
    assert_eq!(driver.exec("ports", vec!["touch".into(), "/go".into()]).await, Ok(0));
    until("a probe that passes", async || probe(21_000).await.ok()).await;
    assert_eq!(probe(80).await, Ok(()));
    TcpStream::connect("127.0.0.1:21000").await.unwrap();
    until("the ports", async || (output(&driver, "ports") == "80 21000\n").then_some(())).await;

    let hangs = driver.exec("ports", ["sh", "-c", "sleep 987 & wait"].map(String::from).to_vec());
    let sleeps = async || driver.exec("ports", vec!["pidof".into(), "sleep".into()]).await == Ok(0);
    let appears = until("the command", async || sleeps().await.then_some(()));
    drop(futures::future::select(hangs, Box::pin(appears)).await);
    until("the end of an abandoned command", async || (!sleeps().await).then_some(())).await;
    kill(&driver, "ports").await;

    // This main process reaps no orphans, and `pidof` finds zombies too.
    launch(&driver, &run_of("tails", BUSYBOX, "exec tail -f /dev/null")).await.unwrap();
    let hangs = driver
        .exec("tails", ["sh", "-c", "sleep 987 | sleep 986; true"].map(String::from).to_vec());
    let sleeps = async || driver.exec("tails", vec!["pidof".into(), "sleep".into()]).await == Ok(0);
    drop(
        futures::future::select(
            hangs,
            Box::pin(until("the command", async || sleeps().await.then_some(()))),
        )
        .await,
    );
    until("no process to be left", async || (!sleeps().await).then_some(())).await;
    kill(&driver, "tails").await;
}

#[tokio::test]
async fn docker_publishes_ports_and_probes_reach_the_container() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    ports_and_probes(&engine).await;
}

#[tokio::test]
async fn podman_publishes_ports_and_probes_reach_the_container() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    ports_and_probes(&engine).await;
}

#[tokio::test]
async fn limits_are_set_and_the_kill_of_a_child_is_reported() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "limits");
    let driver = &node.open().await;
    let text = "tail /dev/zero; echo survived; sleep 600";
    let mut start = run_of("limits", BUSYBOX, text);
    start.spec.resources = Some(Resources {
        memory_limit_bytes: 32 << 20,
        cpu_limit_milli: 1500,
        cpu_request_milli: 500,
        pids_max: 40,
        ..Resources::default()
    });
    start.spec.labels.insert(DiskLimits::LABEL.into(), r#"{"sizeBytes": 1073741824}"#.into());
    launch(driver, &start).await.unwrap();
    let size =
        engine.run(&["inspect", "-f", "{{.HostConfig.StorageOpt}}", "palisade-limits-limits"]);
    let not_enforced = driver.details("limits").await.unwrap().not_enforced.concat();
    assert!(size.contains("1073741824") || not_enforced.contains("size: "), "{size}");
    let format =
        "{{with .HostConfig}}{{.MemorySwap}} {{.CpuQuota}} {{.CpuShares}} {{.PidsLimit}}{{end}}";
    let set = engine.run(&["inspect", "-f", format, "palisade-limits-limits"]);
    assert_eq!(set, "33554432 150000 512 40");
    let kills = async || driver.details("limits").await.unwrap().oom_kills;
    until("the kill of a child", async || (kills().await > 0).then_some(())).await;
    until("the rest", async || output(driver, "limits").contains("survived").then_some(())).await;
    kill(driver, "limits").await;
}

async fn output_isolation_and_memory(engine: &Engine) -> palisade_agent::driver::End {
    let node = Node::new(engine, "output");
    let driver = node.open().await;
    let long = run_of("long", BUSYBOX, "seq 5000; printf %040000d 0; echo; printf end");
    let numbers: String = (1..=5000).map(|number| format!("{number}\n")).collect();
    let text = finish(&driver, &long).await;
    let expected = format!("{numbers}{}\nend", "0".repeat(40_000));
    assert!(text.trim_end() == expected, "{} bytes, {} lines", text.len(), text.lines().count());

    // Several rotations of the engine's files.
    let burst =
        finish(&driver, &run_of("burst", BUSYBOX, "seq 5000 | sed \"s/$/ $(printf %07000d 0)/\""))
            .await;
    let numbers = Vec::from_iter(
        burst.lines().filter_map(|line| line.split(' ').next()?.parse::<u32>().ok()),
    );
    let is_whole = numbers.iter().copied().eq(1..=5000);
    assert!(is_whole || burst.contains("[output is missing here"), "{} lines", numbers.len());

    let text = "echo $(id -u; id -g; grep -E 'CapBnd|NoNewPrivs' /proc/self/status)";
    let mut tenant = run_of("tenant", BUSYBOX, text);
    tenant.spec.user = "isolated:2100000000".into();
    let expected = "2100000000 2100000000 CapBnd: 0000000000000000 NoNewPrivs: 1\n";
    assert_eq!(finish(&driver, &tenant).await, expected);

    let mut hog = run_of("hog", BUSYBOX, "sleep 0.5; exec tail /dev/zero");
    hog.spec.resources = Some(Resources { memory_limit_bytes: 32 << 20, ..Resources::default() });
    launch(&driver, &hog).await.unwrap();
    end(&driver, "hog").await
}

#[tokio::test]
async fn docker_keeps_all_output_isolates_tenants_and_reports_out_of_memory() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let end = output_isolation_and_memory(&engine).await;
    assert_eq!((end.signal, end.out_of_memory), (9, true), "{end:?}");
}

#[tokio::test]
async fn podman_keeps_all_output_isolates_tenants_and_limits_memory() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    let end = output_isolation_and_memory(&engine).await;
    // Podman 4.3 does not always say why the container was killed.
    assert!(end.out_of_memory || end.code == 137, "{end:?}");
}

#[tokio::test]
async fn init_forwards_the_images_stop_signal() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "init");
    let driver = node.open().await;
    let image = "127.0.0.1:5000/stops:1";
    let model = engine.run(&["create", "--stop-signal", "SIGUSR1", BUSYBOX, "true"]);
    engine.run(&["commit", &model, image]);
    engine.run(&["rm", &model]);
    let mut start = run_of("init", image, "echo up; exec sleep 600");
    container(&mut start).init = true;
    launch(&driver, &start).await.unwrap();
    until("the program", async || (output(&driver, "init") == "up\n").then_some(())).await;
    let signal = driver.inspect("init").await.unwrap().unwrap().stop_signal;
    assert_eq!(signal, SignalName::Usr1);
    driver.stop("init", signal, Duration::from_secs(600)).await.unwrap();
    assert_eq!(end(&driver, "init").await.code, 128 + 10);
}

async fn stopped_by_the_engine(engine: &Engine) {
    let node = Node::new(engine, "graceful");
    let driver = node.open().await;
    let text =
        "trap 'exit 7' USR2; trap 'exit 8' TERM; echo up; while :; do sleep 1 & wait $!; done";
    let mut start = run_of("graceful", BUSYBOX, text);
    (start.spec.stop_signal, start.spec.stop_grace_ms) = ("SIGUSR2".into(), 59_500);
    launch(&driver, &start).await.unwrap();
    until("the program", async || (output(&driver, "graceful") == "up\n").then_some(())).await;
    let name = "palisade-graceful-graceful";
    assert_eq!(engine.run(&["inspect", "-f", "{{json .Config.StopTimeout}}", name]), "60");
    engine.run(&["stop", name]);
    assert_eq!(end(&driver, "graceful").await.code, 7);
}

#[tokio::test]
async fn docker_knows_the_stop_signal_and_the_grace_period() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    stopped_by_the_engine(&engine).await;
}

#[tokio::test]
async fn podman_knows_the_stop_signal_and_the_grace_period() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    stopped_by_the_engine(&engine).await;
}

#[tokio::test]
async fn users_and_privileges_follow_the_spec_and_the_nodes_settings() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "users").with("allowHostNetwork", true);
    let driver = node.open().await;
    let mut host = run_of("host", BUSYBOX, "id -un; ls /sys/class/net");
    host.spec.user = "nobody".into();
    container(&mut host).host_network = true;
    container(&mut host).privileged = true;
    assert_eq!(launch(&driver, &host).await.unwrap_err().code, "NOT_ALLOWED_ON_NODE", "DOCKER-3");
    container(&mut host).privileged = false;
    let text = finish(&driver, &host).await;
    assert!(text.starts_with("nobody\n") && text.contains("docker0"), "{text}");
}

#[tokio::test]
async fn only_this_nodes_containers_are_touched() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "owner");
    let driver = node.open().await;
    let ours = run_of("ours", BUSYBOX, "sleep 600");
    launch(&driver, &ours).await.unwrap();
    let create = |name: &str, labels: &[&str]| {
        let labels = labels.iter().flat_map(|label| ["--label", label]);
        let args = ["create", "--name", name].into_iter().chain(labels);
        engine.run(&args.chain([BUSYBOX, "true"]).collect::<Vec<_>>())
    };
    let labels = ["palisade.node=owner", "palisade.instance=old", "palisade.container=stray"];
    let foreign = [create("palisade-taken-taken", &[]), create("with-copied-labels", &labels)];
    let stray = create("stray", &labels);
    let refused = launch(&driver, &run_of("taken", BUSYBOX, "true")).await.unwrap_err();
    assert_eq!(refused.code, "CONTAINER_NAME_TAKEN");
    driver.remove("taken").await.unwrap();
    let exists = |id: &str| engine.run(&["ps", "-aq", "--no-trunc"]).contains(id);
    until("the removal of a stray container", async || {
        driver.sweep().await.unwrap();
        (!exists(&stray)).then_some(())
    })
    .await;
    assert!(foreign.iter().all(|id| exists(id)), "DOCKER-1");
    assert_eq!(driver.exec("ours", vec!["true".into()]).await, Ok(0));

    // Somebody removes our container while the agent is down.
    driver.stop("ours", Default::default(), Duration::from_secs(1)).await.unwrap();
    drop(driver);
    engine.run(&["rm", "-f", "palisade-ours-ours", &foreign[0], &foreign[1]]);
    let driver = node.open().await;
    assert_eq!(end(&driver, "ours").await.cause, Cause::Unknown);
    assert!(driver.inspect("ours").await.unwrap().unwrap().stop_asked.is_some());
}

#[tokio::test]
async fn a_watchdog_kills_a_container_at_its_latest_deadline() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let node = Node::new(&engine, "watchdog");
    let driver = node.open().await;
    let watchdogs = Processes::new(&node.context.dir.join("watchdogs"), crate::support::shim());
    let start = run_of("watched", BUSYBOX, "sleep 300");
    let arm = |left| watchdogs.arm("watched", driver.kill_target(&start.spec).unwrap(), &|| left);
    arm(Duration::from_secs(300)).unwrap();
    launch(&driver, &start).await.unwrap();
    assert_eq!(driver.exec("watched", vec!["true".into()]).await, Ok(0));
    arm(Duration::ZERO).unwrap();
    assert_eq!(end(&driver, "watched").await.code, 137);
    watchdogs.disarm("watched");
}
