//! The long-lived stages: they keep an instance's output, and record how it ends.

use std::{
    fs::{File, OpenOptions},
    io::{self, BufRead, BufReader},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::{fs::OpenOptionsExt, net::UnixStream},
    },
    path::PathBuf,
    process::Stdio,
    time::{Duration, Instant},
};

use rustix::{
    fs::{CWD, FlockOperation, Mode, OFlags, flock},
    process::{Pid, PidfdFlags, geteuid, pidfd_open},
};

use super::{
    children::Children,
    client::{self, Client},
    pump::Pump,
    runner::{Run, Runner},
    stage::{Args, again, detach},
};
use crate::{
    driver::{
        Cause, ClientStreams, Ended, InstanceDir, Problem, RunConfig, RunState, log, read_json,
        tree,
    },
    system::{cgroup::Cgroup, ignoring, now_ms, pid::ProcessId},
};

const LOCK_TRIES_MAX: u32 = 50;

/// `None` if another shim supervises the instance.
fn lock(dir: &InstanceDir) -> io::Result<Option<File>> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(dir.shim_lock())?;
    for _ in 0..LOCK_TRIES_MAX {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(Some(file)),
            // The agent holds it for a moment while it writes run.json.
            Err(rustix::io::Errno::WOULDBLOCK) => std::thread::sleep(Duration::from_millis(10)),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Starts an instance and supervises it.
pub(super) fn detached(args: &Args) -> io::Result<()> {
    let mut children = detach()?;
    let dir = &args.dir;
    let Some(_lock) = lock(dir)? else { return Ok(()) };
    let config: RunConfig = read_json(&dir.run())?
        .ok_or_else(|| io::Error::other("run.json is missing; there is nothing to start"))?;
    let known = |run: Option<u32>| run == Some(config.run);
    if known(dir.read_state()?.map(|state| state.run))
        || known(dir.read_exit()?.map(|ended| ended.run))
    {
        return Ok(());
    }
    let began = Instant::now();
    let (ended, cgroups) = match run(args, &config, &mut children) {
        Ok(done) => done,
        Err(problem) => (end_of(config.run, Cause::NotStarted(problem)), Vec::new()),
    };
    let ran_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    Cgroup::remove(&cgroups);
    dir.finish(&config, Ended { ran_ms, ..ended })
}

fn writer(dir: &InstanceDir, config: &RunConfig) -> log::Writer {
    log::Writer::new(dir.log(), config.log_bytes_max, config.log_files_max)
        .of_task(config.task.is_some())
}

fn end_of(run: u32, cause: Cause) -> Ended {
    Ended { run, cause, code: -1, signal: 0, at_ms: now_ms(), out_of_memory: false, ran_ms: 0 }
}

/// Starts the workload, and waits until it and its remaining processes have exited.
fn run(
    args: &Args,
    config: &RunConfig,
    children: &mut Children,
) -> Result<(Ended, Vec<PathBuf>), Problem> {
    let dir = &args.dir;
    let failed = |what: &str, error: &io::Error| {
        Problem::new("START_FAILED", format!("{what} in {}: {error}", dir.path().display()))
    };
    let pipes =
        Pipes::make(dir, config).map_err(|error| failed("cannot create the pipes", &error))?;
    let socket = config.attach.map(|_| client::take_socket()).transpose();
    let socket = socket.map_err(|error| failed("cannot take the client's socket", &error))?;
    let input = (config.attach == Some(ClientStreams::All)).then(|| input_pipe(config)).transpose();
    let (stdin, input) = input.map_err(|error| failed("cannot create a pipe", &error))?.unzip();
    let (report, launcher_end) =
        UnixStream::pair().map_err(|error| failed("cannot create a socket", &error))?;
    let me =
        ProcessId::of(std::process::id()).map_err(|error| failed("cannot read /proc", &error))?;
    let child = again(args, "launch")
        .args(["--", &me.pid.to_string(), &me.start_ticks.to_string()])
        .args(stdin.as_ref().map(|pipe| format!("/proc/{}/fd/{}", me.pid, pipe.as_raw_fd())))
        .stdin(Stdio::from(OwnedFd::from(launcher_end)))
        .stdout(Stdio::from(pipes.out_write))
        .stderr(Stdio::from(pipes.err_write))
        .spawn()
        .map_err(|error| failed("cannot start the launcher", &error))?;
    // The launcher's end closes when it executes the workload. That of a runner sends an empty line instead.
    let (mut report, mut answer) = (BufReader::new(report), Vec::new());
    report
        .read_until(b'\n', &mut answer)
        .map_err(|error| failed("cannot read from the launcher", &error))?;
    drop(stdin);
    let mut pump = Pump::new(pipes.out, pipes.err, writer(dir, config));
    children.set_main(child.id());
    let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())
        .map_err(|error| failed("cannot wait for the workload", &error.into()))?;
    let state = dir.read_state().ok().flatten();
    let state = state.filter(|state| state.run == config.run);
    let cgroups = state.as_ref().map(|state| state.cgroups.clone()).unwrap_or_default();
    if !answer.trim_ascii().is_empty() {
        let _ = pump.until_gone(process.as_fd(), children, None);
        Cgroup::remove(&cgroups);
        return Err(serde_json::from_slice(&answer).unwrap_or_else(|_| {
            Problem::new("START_FAILED", String::from_utf8_lossy(&answer).into_owned())
        }));
    }
    if let Some((socket, state)) = socket.zip(state.clone()) {
        pump.attach(Client::new(socket, input, dir.clone(), state));
    }
    notify_agent();
    let ran = match state.as_ref().zip(config.runner.as_ref()) {
        Some((state, settings)) => {
            let run = Run { dir, config, state, pump: &mut pump, children, socket: report };
            Runner::open(run, settings).and_then(Runner::run)
        }
        None => Ok(0),
    };
    if ran.is_err() {
        children.kill_all(&cgroups);
    }
    pump.until_gone(process.as_fd(), children, None)
        .map_err(|error| failed("cannot wait for the workload", &error))?;
    if let Some(state) = &state {
        wind_down(dir, state, &mut pump, children);
    }
    let reported_kills = ran.map_err(|error| failed("cannot record the tasks", &error))?;
    let outcome = children.outcome.unwrap_or_default();
    let ended = Ended {
        code: outcome.code.unwrap_or(-1),
        signal: outcome.signal.unwrap_or(0),
        out_of_memory: state.is_some_and(|state| state.oom_kills() > reported_kills),
        ..end_of(config.run, Cause::Exited)
    };
    Ok((ended, cgroups))
}

/// Ends the processes that have outlived the main one, and logs their last output.
fn wind_down(dir: &InstanceDir, state: &RunState, pump: &mut Pump, children: &mut Children) {
    if let Err(error) = grant_grace(dir, state, pump, children) {
        eprintln!("shim: cannot wait for the remaining processes: {error}");
    }
    children.kill_all(&state.cgroups);
    pump.drain();
}

/// If a stop was requested, waits for the remaining processes. The agent kills them when the grace
/// period is over; the deadline here is for when there is no agent.
fn grant_grace(
    dir: &InstanceDir,
    state: &RunState,
    pump: &mut Pump,
    children: &mut Children,
) -> io::Result<()> {
    let mark = dir.read_stop()?.filter(|mark| mark.run == state.run);
    let Some(mark) = mark else { return Ok(()) };
    let deadline = Instant::now().checked_add(Duration::from_millis(mark.grace_ms));
    while deadline.is_none_or(|at| Instant::now() < at) {
        match tree::members(state).iter().find_map(|member| member.id.open()) {
            Some(process) => pump.until_gone(process.as_fd(), children, deadline)?,
            // The tree changed while it was read.
            None if children.reap() => std::thread::sleep(Duration::from_millis(10)),
            None => break,
        }
    }
    Ok(())
}

/// Takes over an instance whose shim was killed.
pub(super) fn attach(args: &Args) -> io::Result<()> {
    let mut children = detach()?;
    let dir = &args.dir;
    let Some(_lock) = lock(dir)? else { return Ok(()) };
    let (Some(config), Some(mut state)) = (read_json::<RunConfig>(&dir.run())?, dir.read_state()?)
    else {
        return Ok(());
    };
    let Some(process) = state.process.open() else { return Ok(()) };
    let (out, err) =
        (open_pipe(&dir.out(), OFlags::RDONLY)?, open_pipe(&dir.err(), OFlags::RDONLY)?);
    state.shim = ProcessId::of(std::process::id())?;
    dir.write_state(&state)?;
    notify_agent();
    let began = Instant::now();
    let mut pump = Pump::new(out, err, writer(dir, &config));
    pump.until_gone(process.as_fd(), &mut children, None)?;
    wind_down(dir, &state, &mut pump, &mut children);
    let out_of_memory = state.oom_kills() > 0;
    let ran_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    Cgroup::remove(&state.cgroups);
    dir.finish(&config, Ended { ran_ms, out_of_memory, ..end_of(state.run, Cause::Unknown) })
}

/// Closes standard output. The agent reads it to EOF, which signals that the start has succeeded or failed.
fn notify_agent() {
    if let Ok(null) = OpenOptions::new().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(&null);
    }
}

struct Pipes {
    out: File,
    err: File,
    out_write: File,
    err_write: File,
}

impl Pipes {
    fn make(dir: &InstanceDir, config: &RunConfig) -> io::Result<Self> {
        for path in [dir.out(), dir.err()] {
            let created = rustix::fs::mkfifoat(CWD, &path, Mode::from_raw_mode(0o600));
            ignoring(rustix::io::Errno::EXIST, created)?;
            if let Some(user) = &config.resolved_user {
                // Lets the workload open /dev/stdout, which is this file.
                let _ = std::os::unix::fs::chown(&path, Some(user.uid), Some(user.gid));
            }
        }
        // Open the read ends first, because opening a write end alone would block.
        Ok(Self {
            out: open_pipe(&dir.out(), OFlags::RDONLY)?,
            err: open_pipe(&dir.err(), OFlags::RDONLY)?,
            out_write: blocking(open_pipe(&dir.out(), OFlags::RDWR)?)?,
            err_write: blocking(open_pipe(&dir.err(), OFlags::RDWR)?)?,
        })
    }
}

/// The read end for the workload, and a write end that does not block. It has no name, because opening `/dev/stdin`
/// would otherwise wait for a writer after the input has ended.
fn input_pipe(config: &RunConfig) -> io::Result<(OwnedFd, File)> {
    let (reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&writer, true)?;
    if let Some(user) = config.resolved_user.as_ref().filter(|_| geteuid().is_root()) {
        // Lets the workload open /dev/stdin.
        std::os::unix::fs::fchown(&reader, Some(user.uid), Some(user.gid))?;
    }
    Ok((reader.into(), OwnedFd::from(writer).into()))
}

fn open_pipe(path: &std::path::Path, access: OFlags) -> io::Result<File> {
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    Ok(File::from(rustix::fs::open(path, flags, Mode::empty())?))
}

/// Programs expect writes to standard output to block, not to fail.
fn blocking(file: File) -> io::Result<File> {
    let flags = rustix::fs::fcntl_getfl(&file)?;
    rustix::fs::fcntl_setfl(&file, flags - OFlags::NONBLOCK)?;
    Ok(file)
}
