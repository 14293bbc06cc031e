//! `instance exec`, `instance port-forward` and `top` for containers.

use std::{fs, io, sync::Arc, time::Duration};

use bollard::{exec::ResizeExecOptions, models::ExecConfig};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::join,
    stream::{self, BoxStream},
};
use http_body_util::{BodyExt, Full};
use hyper::{Request, StatusCode, header, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use palisade_tunnel::Chunks;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, BufReader},
    net::{TcpStream, UnixStream},
    sync::watch,
    time::{sleep, timeout},
};

use super::{Inner, api, connection::Connection, exec::Running, record::Record};
use crate::{
    driver::{
        Endpoint, Meter, Problem,
        access::{Channel, Command, Counters, Data, Dial, Execution, Overrides, Size, not_running},
        listeners::{self, Holder},
        tree,
    },
    system::pid::ProcessId,
};

const START_LIMIT: Duration = Duration::from_secs(30);
const START_POLL: Duration = Duration::from_millis(5);
const EXIT_POLL: Duration = Duration::from_millis(20);
/// The pauses after which a terminal's newest size is sent again.
const RESIZE_AGAIN: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(5)];
const PAYLOAD_BYTES_MAX: u64 = 64 * 1024;
/// The engine holds back the first key of this sequence, and its default starts with Ctrl-P, which shells use.
pub(super) const DETACH_KEYS: &str = "ctrl-^,ctrl-],ctrl-^,ctrl-]";

impl Inner {
    /// The record of a running instance, and its container's id.
    pub(super) fn running(&self, id: &str) -> Result<(Record, String), Problem> {
        let record = self.entry(id).ok_or_else(not_running)?.get();
        let container = record.running_container().ok_or_else(not_running)?.to_owned();
        Ok((record, container))
    }

    /// The engine gives the command the container's restrictions, and by default its user, environment and directory.
    pub(super) async fn attach(
        self: Arc<Self>,
        id: String,
        Command { command, terminal, term }: Command,
        Overrides { user, environment }: Overrides,
    ) -> Result<Execution, Problem> {
        let ((_, container), engine) = (self.running(&id)?, self.engine()?);
        let (mut env, dir) = (environment.env, environment.working_dir);
        if !dir.is_empty() && !dir.starts_with('/') {
            let why = "the working directory in a container must be an absolute path";
            return Err(Problem::new("INVALID_INPUT", why));
        }
        if let Some(term) = terminal.and(term) {
            env.entry("TERM".to_owned()).or_insert(term);
        }
        let config = ExecConfig {
            user: Some(user).filter(|user| !user.is_empty()),
            working_dir: Some(dir).filter(|dir| !dir.is_empty()),
            cmd: Some(command),
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            tty: Some(terminal.is_some()),
            console_size: terminal.map(|size| vec![size.rows.into(), size.columns.into()]),
            env: Some(env.iter().map(|(name, value)| format!("{name}={value}")).collect()),
            detach_keys: Some(DETACH_KEYS.to_owned()),
            ..ExecConfig::default()
        };
        let created = engine.docker.create_exec(&container, config).await;
        let exec = created.map_err(|error| api::problem("cannot run the command", &error))?.id;
        let running = Running { inner: self, container, exec: Some(exec.clone()) };
        let started = timeout(START_LIMIT, start(&engine.socket, &exec, terminal)).await;
        let stream = started.map_err(|_| api::unavailable("it does not start the command"))??;
        if environment.detach {
            check_start(&await_start(&engine, &exec).await?)?;
        }
        if let Some(size) = terminal
            && let Err(error) = set_first_size(&engine, &exec, size).await
        {
            // The command may have exited already.
            tracing::debug!(error = %error.message, "cannot set the terminal's first size");
        }
        let (output, input) = tokio::io::split(stream);
        let resize = {
            let (engine, exec) = (engine.clone(), exec.clone());
            let (newest, sizes) = watch::channel(terminal);
            if terminal.is_some() {
                tokio::spawn(repeat_sizes(engine.clone(), exec.clone(), sizes));
            }
            move |size| {
                newest.send_replace(Some(size));
                let (engine, exec) = (engine.clone(), exec.clone());
                Box::pin(async move { resize(&engine, &exec, size).await }) as _
            }
        };
        Ok(Execution {
            input: Box::pin(input),
            output: if terminal.is_some() { raw(output) } else { multiplexed(output) },
            resize: Box::new(resize),
            exit: Box::pin(exit_code(engine, exec, running)),
        })
    }

    /// An agent that can enter the container's network connects from inside, which reaches loopback ports too. Any
    /// other uses the container's address or a published port.
    pub(super) async fn forward(self: Arc<Self>, id: String, port: u16) -> Result<Dial, Problem> {
        let (record, container) = self.running(&id)?;
        if let Some(main) = visible_process(&record, &container) {
            let published = record.ports.iter().find(|(on_node, _)| *on_node == port);
            let has_own_network = record.address.is_some() || !record.ports.is_empty();
            let holder = move || {
                if !main.alive() {
                    return Err(not_running());
                }
                let processes = (!has_own_network).then(|| {
                    let below = tree::descendants(main.pid).into_iter().map(|one| one.id.pid);
                    below.chain([main.pid]).collect()
                });
                Ok(Holder { network_of: Some(main.clone()), processes })
            };
            return listeners::forward(published.map_or(port, |(_, inner)| *inner), holder).await;
        }
        let Some(Endpoint::Direct(address) | Endpoint::Proxy(address)) = record.endpoint(port)
        else {
            let why =
                format!("port {port} is not published, and the agent cannot enter the container");
            return Err(Problem::new("NOT_FOUND", why));
        };
        Ok(Box::pin(async move {
            let stream = TcpStream::connect(address).await.map_err(|error| {
                Problem::new("UNAVAILABLE", format!("cannot connect to port {port}: {error}"))
            })?;
            // `TUN-2` The address of a container that has ended may be another's by now.
            let found = self.engine()?.inspect(&container).await?;
            let is_same =
                found.is_some_and(|it| it.state.is_running() && it.state.pid == record.pid);
            if is_same { Ok(stream) } else { Err(not_running()) }
        }))
    }

    pub(super) async fn meter(self: Arc<Self>, id: String) -> Option<Meter> {
        let (record, container) = self.running(&id).ok()?;
        crate::system::blocking(move || Meter::of_container(record.pid, &container)).await.ok()?
    }

    pub(super) async fn counters(self: Arc<Self>, id: String) -> Option<Counters> {
        let ((_, container), engine) = (self.running(&id).ok()?, self.engine().ok()?);
        let path = format!("/containers/{container}/stats?stream=false&one-shot=true");
        counters(&api::get(&engine.socket, &path).await.ok()??)
    }
}

/// The container's process 1, if this agent runs as root and sees it under that number.
fn visible_process(record: &Record, container: &str) -> Option<ProcessId> {
    process_of(record, container).filter(|_| rustix::process::geteuid().is_root())
}

/// The container's process 1, if this agent sees it under that number.
pub(super) fn process_of(record: &Record, container: &str) -> Option<ProcessId> {
    let process = ProcessId::of(record.pid).ok()?;
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", record.pid)).ok()?;
    groups.contains(container).then_some(process)
}

/// Starts an exec and returns its raw stream. bollard would take a terminal's bytes 0 to 2 for frame headers.
async fn start(socket: &str, exec: &str, size: Option<Size>) -> Result<TokioIo<Upgraded>, Problem> {
    let mut body = json!({"Detach": false, "Tty": size.is_some()});
    if let Some(Size { columns, rows }) = size {
        // Docker reads the first, and Podman the other two.
        body["ConsoleSize"] = json!([rows, columns]);
        (body["h"], body["w"]) = (rows.into(), columns.into());
    }
    upgrade(socket, &format!("/exec/{exec}/start"), body.to_string()).await
}

/// Sends a request whose response turns the connection into a raw stream.
pub(super) async fn upgrade(
    socket: &str,
    path: &str,
    body: String,
) -> Result<TokioIo<Upgraded>, Problem> {
    let request = Request::post(path)
        .header(header::HOST, "engine")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "tcp")
        .body(Full::new(Bytes::from(body)))
        .map_err(api::unavailable)?;
    let stream = TokioIo::new(UnixStream::connect(socket).await.map_err(api::unavailable)?);
    let handshake = hyper::client::conn::http1::handshake(stream).await;
    let (mut sender, connection) = handshake.map_err(api::unavailable)?;
    let upgraded = async move {
        let response = sender.send_request(request).await.map_err(api::unavailable)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(response).await.map(TokioIo::new).map_err(api::unavailable);
        }
        let body = response.into_body().collect().await.map_err(api::unavailable)?.to_bytes();
        let why = api::shortened(&String::from_utf8_lossy(&body));
        Err(Problem::new("ENGINE_ERROR", format!("cannot run the command: {why}")))
    };
    join(upgraded, connection.with_upgrades()).await.0
}

async fn resize(engine: &Connection, exec: &str, size: Size) -> Result<(), Problem> {
    let size = ResizeExecOptions { height: size.rows, width: size.columns };
    let resized = engine.docker.resize_exec(exec, size).await;
    resized.map_err(|error| api::problem("cannot resize the terminal", &error))
}

/// Podman's monitor, conmon 2.1, applies only the first of the sizes that it reads at once. Repeating a size that the
/// terminal already has does nothing. It ends when the command is dropped.
#[expect(clippy::disallowed_types, reason = "this driver is never simulated")]
async fn repeat_sizes(
    engine: Arc<Connection>,
    exec: String,
    mut sizes: watch::Receiver<Option<Size>>,
) {
    let mut pauses = RESIZE_AGAIN.iter();
    loop {
        let changed = match pauses.next() {
            Some(pause) => timeout(*pause, sizes.changed()).await.ok(),
            None => Some(sizes.changed().await),
        };
        let size = *sizes.borrow();
        match (changed, size) {
            (Some(Ok(())), _) => pauses = RESIZE_AGAIN.iter(),
            (Some(Err(_)), _) | (_, None) => return,
            (None, Some(size)) => {
                if let Err(error) = resize(&engine, &exec, size).await {
                    // The command may have exited.
                    tracing::debug!(error = %error.message, "cannot repeat the terminal's size");
                }
            }
        }
    }
}

/// Docker before 23 ignores the size in the start request. Podman can lose it, and answers that request before the
/// command has a terminal to resize.
async fn set_first_size(engine: &Connection, exec: &str, size: Size) -> Result<(), Problem> {
    await_start(engine, exec).await?;
    timeout(START_LIMIT, resize(engine, exec, size))
        .await
        .map_err(|_| api::unavailable("it does not resize the terminal"))?
}

/// The state of an exec, once it has a process or has ended.
async fn await_start(engine: &Connection, exec: &str) -> Result<Value, Problem> {
    let started = async {
        loop {
            let state = engine.exec_state(exec).await?;
            if has_started(&state) {
                return Ok::<_, Problem>(state);
            }
            sleep(START_POLL).await;
        }
    };
    timeout(START_LIMIT, started)
        .await
        .map_err(|_| api::unavailable("the command has no process"))?
}

/// Whether an exec has a process or has ended. Podman reports exit code 0 before the start.
fn has_started(state: &Value) -> bool {
    let is_set = |field: &str| state[field].as_i64().is_some_and(|number| number != 0);
    is_set("Pid") || is_set("ExitCode") || state["CanRemove"] == true || state.is_null()
}

/// Fails if an exec got no process. Docker says so in the output, which nobody reads for a detached command.
fn check_start(state: &Value) -> Result<(), Problem> {
    let code = match (state["Pid"].as_i64(), state["ExitCode"].as_i64()) {
        (Some(0), Some(126)) => "COMMAND_NOT_EXECUTABLE",
        (Some(0), Some(127)) => "COMMAND_NOT_FOUND",
        _ => return Ok(()),
    };
    Err(Problem::new(code, "cannot start the command; run it without --detach to see why"))
}

pub(super) type Output = BoxStream<'static, io::Result<Data>>;

pub(super) fn raw(reader: impl AsyncRead + Send + Unpin + 'static) -> Output {
    let next = |mut chunks: Chunks<_>| async move {
        Ok(ended_is_eof(chunks.next().await)?.flatten().map(|data| (data, chunks)))
    };
    stream::try_unfold(Chunks::new(reader, Channel::Output), next).boxed()
}

/// Without a terminal, each piece has a header: its stream, three zeros and its length.
pub(super) fn multiplexed(reader: impl AsyncRead + Send + Unpin + 'static) -> Output {
    let first = (BufReader::new(reader), Channel::Output, 0);
    let all = stream::try_unfold(first, |(mut reader, mut channel, mut left)| async move {
        while left == 0 {
            let Some(head) = ended_is_eof(reader.read_u64().await)? else { return Ok(None) };
            channel = if head >> 56 == 1 { Channel::Output } else { Channel::Error };
            left = head & u64::from(u32::MAX);
        }
        let count = left.min(PAYLOAD_BYTES_MAX);
        let mut payload = vec![0; count as usize];
        reader.read_exact(&mut payload).await?;
        Ok(Some((Data::new(channel, &payload), (reader, channel, left - count))))
    });
    all.boxed()
}

/// The engine resets the stream if the command ends with input unread.
fn ended_is_eof<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{ConnectionReset, UnexpectedEof};
    match read {
        Err(error) if matches!(error.kind(), ConnectionReset | UnexpectedEof) => Ok(None),
        read => read.map(Some),
    }
}

async fn exit_code(
    engine: Arc<Connection>,
    exec: String,
    mut running: Running,
) -> Result<i32, Problem> {
    loop {
        let state = engine.exec_state(&exec).await?;
        if state["Running"] != true {
            running.exec = None;
            let code = state["ExitCode"].as_i64().and_then(|code| code.try_into().ok());
            return code.ok_or_else(not_running);
        }
        sleep(EXIT_POLL).await;
    }
}

fn counters(stats: &Value) -> Option<Counters> {
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let network = stats["networks"].as_object().filter(|all| !all.is_empty()).map(|all| {
        let sum = |field: &str| all.values().map(|one| number(&one[field])).sum();
        (sum("rx_bytes"), sum("tx_bytes"))
    });
    let disk = stats["blkio_stats"]["io_service_bytes_recursive"].as_array().map(|all| {
        let is = |one: &Value, op: &str| {
            one["op"].as_str().is_some_and(|it| it.eq_ignore_ascii_case(op))
        };
        let sum = |op| all.iter().filter(|one| is(one, op)).map(|one| number(&one["value"])).sum();
        (sum("read"), sum("write"))
    });
    Some(Counters {
        cpu: Duration::from_nanos(stats["cpu_stats"]["cpu_usage"]["total_usage"].as_u64()?),
        memory_bytes: stats["memory_stats"]["usage"].as_u64()?,
        network,
        disk,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_is_not_resized_before_its_command_has_started() {
        let state = |pid: u32, code: Option<u8>, can_remove: bool| {
            has_started(&json!({ "Pid": pid, "ExitCode": code, "CanRemove": can_remove }))
        };
        assert!(!state(0, Some(0), false), "Podman, created");
        assert!(!state(0, None, false), "Docker, created");
        assert!(state(7, None, false), "running");
        assert!(state(0, Some(0), true), "Podman, exited");
        assert!(state(0, Some(126), false), "Docker, failed to start");
        assert!(has_started(&Value::Null), "removed");
    }

    #[test]
    fn a_detached_command_fails_only_if_it_cannot_start() {
        let check =
            |pid: u32, code: Option<u8>| check_start(&json!({ "Pid": pid, "ExitCode": code }));
        assert!(check(0, Some(126)).is_err() && check(0, Some(127)).is_err());
        assert!(check(7, None).is_ok() && check(7, Some(127)).is_ok());
        assert!(check(0, Some(1)).is_ok(), "Podman, exited");
    }
}
