//! Commands, port forwarding and usage in containers.

use futures::{
    StreamExt,
    future::{join, select},
};
use palisade_agent::driver::{
    Driver,
    access::{Channel, Command, Execution, FileAction, Size},
    docker::DockerDriver,
};
use palisade_proto::agent::Port;
use palisade_test_engine::{BUSYBOX, Engine};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Node, container, kill, launch, run_of};
use crate::support::until;

const ID: &str = "in_access";

#[tokio::test]
async fn docker_runs_commands_forwards_ports_and_counts() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    all(&engine).await;
}

#[tokio::test]
async fn podman_runs_commands_forwards_ports_and_counts() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    all(&engine).await;
}

async fn all(engine: &Engine) {
    let node = Node::new(engine, "nd_access").with("allowHostNetwork", true);
    let driver = node.open().await;
    let serve =
        |port| format!("echo mine > /tmp/index.html; exec httpd -f -p 127.0.0.1:{port} -h /tmp");
    let mut start = run_of(ID, BUSYBOX, &serve(28_771));
    start.spec.user = "1234".into();
    start.spec.env.insert("COLOR".into(), "red".into());
    start.spec.ports = vec![Port { name: "http".into(), port: 28_771 }];
    launch(&driver, &start).await.unwrap();
    pipes(&driver).await;
    interrupted_copy(&driver).await;
    terminal(engine, &driver).await;
    only_its_own_port_is_reached(&driver, ID, 28_771).await;
    let counters = driver.counters(ID).await.unwrap();
    assert!(counters.memory_bytes > 0 && counters.network.is_some(), "{counters:?}");
    let meter = format!("{:?}", driver.meter(ID).await);
    assert!(meter.contains("/net/dev"), "each reading would ask the engine: {meter}");
    if counters.disk.is_some() {
        assert!(meter.contains("disk: Some(Cgroup("), "the engine knows its disk traffic: {meter}");
    }
    kill(&driver, ID).await;
    assert_eq!(driver.spawn(ID, command("true", None)).await.err().unwrap().code, "INVALID_STATE");
    assert_eq!(driver.counters(ID).await, None);

    // It listens on `::`, although the engine may have turned IPv6 off in the container.
    let everywhere = serve(28_773).replace("127.0.0.1:", "");
    let mut dual = run_of("in_dual", BUSYBOX, &everywhere);
    dual.spec.ports = vec![Port { name: "http".into(), port: 28_773 }];
    launch(&driver, &dual).await.unwrap();
    only_its_own_port_is_reached(&driver, "in_dual", 28_773).await;
    kill(&driver, "in_dual").await;

    let mut shared = run_of("in_host", BUSYBOX, &serve(28_772));
    container(&mut shared).host_network = true;
    launch(&driver, &shared).await.unwrap();
    only_its_own_port_is_reached(&driver, "in_host", 28_772).await;
    kill(&driver, "in_host").await;
}

fn command(script: &str, terminal: Option<Size>) -> Command {
    Command { command: ["sh", "-c", script].map(str::to_owned).into(), terminal, term: None }
}

/// Reads until the output ends with `end`.
#[expect(clippy::disallowed_methods, reason = "this test runs against a real engine, in real time")]
async fn shows(execution: &mut Execution, end: &[u8]) -> String {
    let mut seen = vec![];
    while !seen.ends_with(end) {
        assert!(seen.len() < 1000, "{}", seen.escape_ascii());
        let next =
            tokio::time::timeout(std::time::Duration::from_secs(60), execution.output.next());
        let Ok(Some(Ok(data))) = next.await else { panic!("{}", seen.escape_ascii()) };
        seen.extend(data.payload());
    }
    String::from_utf8_lossy(&seen).trim().to_owned()
}

async fn pipes(driver: &DockerDriver) {
    let script = "cat; echo $(id -u) $COLOR >&2; exit 42";
    let Execution { mut input, output, exit, .. } =
        driver.spawn(ID, command(script, None)).await.unwrap();
    let data: Vec<u8> = (0..=255).cycle().take(500_000).collect();
    let feed = async {
        input.write_all(&data).await.unwrap();
        input.shutdown().await.unwrap();
    };
    let ((), output) = join(feed, output.map(Result::unwrap).collect::<Vec<_>>()).await;
    let of = |channel| -> Vec<u8> {
        output.iter().filter(|one| one.is(channel)).flat_map(|one| one.payload().to_vec()).collect()
    };
    assert_eq!((exit.await, of(Channel::Error)), (Ok(42), b"1234 red\n".to_vec()));
    assert!(of(Channel::Output) == data);
}

async fn interrupted_copy(driver: &DockerDriver) {
    let archive = |content: &[u8]| {
        let (mut archive, mut header) = (tar::Builder::new(vec![]), tar::Header::new_gnu());
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, "copied", content).unwrap();
        archive.into_inner().unwrap()
    };
    let start = async || driver.files(ID, FileAction::Write, "/etc").await.unwrap();
    let Execution { mut input, exit, .. } = start().await;
    input.write_all(&archive(b"old")).await.unwrap();
    drop(input);
    assert_eq!(exit.await, Ok(0));
    let (Execution { mut input, exit, .. }, new) = (start().await, archive(&vec![b'n'; 9 << 20]));
    drop(select(Box::pin(input.write_all(&new[..8 << 20])), exit).await);
    let reading = driver.spawn(ID, command("head -c 3 /etc/copied", None));
    shows(&mut reading.await.unwrap(), b"old").await;
}

/// Signals the monitors of Podman's commands that have a terminal. Docker has none.
fn signal_monitors(engine: &Engine, signal: Signal) {
    let socket = engine.socket();
    let dir = socket.parent().unwrap().to_str().unwrap();
    for entry in std::fs::read_dir("/proc").unwrap().map(Result::unwrap) {
        let line = std::fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        if [dir, "\0--exec-attach\0", "\0-t\0"].iter().all(|part| line.contains(part)) {
            let pid = entry.file_name().to_str().unwrap().parse().unwrap();
            kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
        }
    }
}

async fn terminal(engine: &Engine, driver: &DockerDriver) {
    let until_size =
        |size| format!("until [ \"$(stty size 2>&1)\" = '{size}' ]; do sleep 0.02; done");
    let script = format!(
        "{}; printf '\\001'; {}; echo $$ resized; exec sleep 600",
        until_size("24 70"),
        until_size("30 90")
    );
    let size = Size { columns: 70, rows: 24 };
    let mut execution = driver.spawn(ID, command(&script, Some(size))).await.unwrap();
    shows(&mut execution, b"\x01").await;
    // The monitor reads both sizes at once, as it does on a busy node.
    signal_monitors(engine, Signal::STOP);
    let first = (execution.resize)(Size { columns: 80, rows: 27 }).await;
    let second = (execution.resize)(Size { columns: 90, rows: 30 }).await;
    signal_monitors(engine, Signal::CONT);
    first.and(second).unwrap();
    let line = shows(&mut execution, b" resized\r\n").await;
    drop(execution);
    let alive =
        command(&format!("test -d /proc/{}", line.split(' ').next().unwrap()), None).command;
    until("the end of the dropped command", async || {
        (driver.exec(ID, alive.clone()).await == Ok(1)).then_some(())
    })
    .await;
}

async fn only_its_own_port_is_reached(driver: &DockerDriver, id: &str, port: u16) {
    let dial = until("the listener", async || driver.forward(id, port).await.ok()).await;
    let mut stream = dial.await.unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("mine\n"), "{response}");
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let refused = driver.forward(id, other.local_addr().unwrap().port()).await.err().unwrap();
    assert_eq!(refused.code, "NOT_FOUND", "TUN-2");
}
