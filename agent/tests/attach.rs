//! A task's standard streams, as the client of `palisade run` gets them from each driver.

use futures::{StreamExt, future::join};
use palisade_agent::driver::{
    Cause, Driver, End, Problem, Process, Start,
    access::Channel,
    attach::{Attachment, Input},
    log,
};
use palisade_node_config::instance::{LABEL, SUFFIX};
use palisade_test_engine::{BUSYBOX, Engine};

use crate::{
    docker::{Node, in_container},
    support::{Rig, kill, script, until},
};

#[tokio::test]
async fn a_process_is_attached() {
    let rig = Rig::new();
    all(&rig.driver).await;

    let attachment = attach(&rig.driver, &task(&rig.driver, "in_shim", "output", "yes")).await;
    kill(rig.file("in_shim", "state.json")["shim"]["pid"].as_u64().unwrap() as u32);
    assert!(read(attachment).await.unwrap_err().message.contains("shim ended"), "RUN-1");
}

#[tokio::test]
async fn a_docker_container_is_attached() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    in_engine(&engine).await;
}

#[tokio::test]
async fn a_podman_container_is_attached() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    in_engine(&engine).await;
}

async fn in_engine(engine: &Engine) {
    let node = Node::new(engine, "nd_attach");
    let driver = node.open().await;
    all(&driver).await;
    output_that_is_read_after_the_exit_is_complete(&driver).await;
}

async fn all(driver: &dyn Driver) {
    every_byte_passes_in_both_directions(driver).await;
    a_task_outlives_its_client(driver).await;
    a_task_never_takes_a_part_of_its_input_for_the_whole(driver).await;
    a_client_that_does_not_read_cannot_hold_up_a_stop(driver).await;
}

fn task(driver: &dyn Driver, id: &str, streams: &str, text: &str) -> Start {
    let mut spec = script(id, text);
    if driver.name() == "docker" {
        in_container(&mut spec, BUSYBOX);
    }
    spec.driver.push_str(SUFFIX);
    spec.labels.insert(LABEL.into(), format!(r#"{{"attach": "{streams}"}}"#));
    Start { spec, run: 1, restarts: 0, node: "node-1".into(), secrets: [].into() }
}

async fn attach(driver: &dyn Driver, start: &Start) -> Attachment {
    let started = until("the start", async || match driver.start(start.clone()).await {
        Err(problem) if driver.is_pending(&problem) => None,
        started => Some(started),
    });
    let (attachment, ()) =
        join(driver.attach(&start.spec.id), async { started.await.unwrap() }).await;
    attachment.unwrap()
}

/// Standard output and standard error.
async fn read(mut attachment: Attachment) -> Result<[Vec<u8>; 2], Problem> {
    let mut all = [Vec::new(), Vec::new()];
    while let Some(data) = attachment.output.next().await.transpose()? {
        all[usize::from(data.is(Channel::Error))].extend(data.payload());
    }
    Ok(all)
}

async fn end(driver: &dyn Driver, id: &str) -> End {
    until("the end of the run", async || match driver.inspect(id).await.unwrap()?.process {
        Process::Ended(end) => Some(end),
        _ => None,
    })
    .await
}

fn log_of(driver: &dyn Driver, id: &str) -> String {
    let (mut reader, mut text) = (driver.logs(id, 0).unwrap(), String::new());
    while let log::Next::Chunk(chunk) = reader.next_chunk().unwrap() {
        text.push_str(&String::from_utf8_lossy(&chunk.data));
    }
    text
}

async fn every_byte_passes_in_both_directions(driver: &dyn Driver) {
    let start = task(driver, "in_cat", "all", "cat; echo done >&2; exit 3");
    let mut attachment = attach(driver, &start).await;
    // It has the engines' detach keys, Ctrl-P Ctrl-Q, in it.
    let data: Vec<u8> = (0..=255).cycle().take(3_000_000).collect();
    let mut input: Input = attachment.input.take().unwrap();
    let feed = async {
        input.write(&data).await.unwrap();
        input.end().await.unwrap();
    };
    let [stdout, stderr] = join(feed, read(attachment)).await.1.unwrap();
    assert!(stdout == data, "RUN-1: {} of {} bytes", stdout.len(), data.len());
    assert_eq!((stderr.as_slice(), end(driver, "in_cat").await.code), (&b"done\n"[..], 3));
    assert_eq!(driver.attach("in_cat").await.err().unwrap().code, "INVALID_STATE");
}

/// The task exits while every buffer is full. Docker discards their content unless the agent reads it at once.
async fn output_that_is_read_after_the_exit_is_complete(driver: &dyn Driver) {
    let text = "line=$(printf %04095d 0); while echo $line; do echo >>/tmp/count; done &
        sleep 2; kill -STOP $!; wc -l </tmp/count >&2";
    let attachment = attach(driver, &task(driver, "in_late", "output", text)).await;
    assert!(end(driver, "in_late").await.success());
    let [stdout, stderr] = read(attachment).await.unwrap();
    let written = 4096 * String::from_utf8(stderr).unwrap().trim().parse::<usize>().unwrap();
    assert!(written < 8 << 20, "the task did not wait for its client");
    assert!(stdout.len() >= written, "RUN-1: {} of {written} bytes", stdout.len());
}

async fn a_task_outlives_its_client(driver: &dyn Driver) {
    let text = "yes $(printf %01000d 0) | head -n 3000; echo finished";
    drop(attach(driver, &task(driver, "in_alone", "output", text)).await);
    assert!(end(driver, "in_alone").await.success());
    assert!(log_of(driver, "in_alone").ends_with("0\nfinished\n"));
}

async fn a_task_never_takes_a_part_of_its_input_for_the_whole(driver: &dyn Driver) {
    let mut attachment = attach(driver, &task(driver, "in_part", "all", "cat; echo commit")).await;
    attachment.input.as_mut().unwrap().write(b"begin\n").await.unwrap();
    assert_eq!(attachment.output.next().await.unwrap().unwrap().payload(), b"begin\n");
    drop(attachment);
    assert_eq!(end(driver, "in_part").await.signal, 9, "RUN-2");
    assert!(!log_of(driver, "in_part").contains("commit"), "RUN-2");
}

async fn a_client_that_does_not_read_cannot_hold_up_a_stop(driver: &dyn Driver) {
    let _unread =
        attach(driver, &task(driver, "in_stalled", "output", "yes $(printf %01000d 0)")).await;
    until("output", async || (log_of(driver, "in_stalled").len() > 100_000).then_some(())).await;
    let signal = palisade_agent::driver::SignalName::Kill;
    driver.stop("in_stalled", signal, std::time::Duration::ZERO).await.unwrap();
    assert_eq!(end(driver, "in_stalled").await.cause, Cause::Exited);
}
