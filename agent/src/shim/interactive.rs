//! Runs a user's command in a running instance, and leaves none of its processes behind.
//!
//! Standard input is a socket. The agent sends the command's three standard streams on it, with a byte that says whether a
//! line of [`Overrides`] follows. It then reads whether the command has started, and closes the socket to cancel it.
//! The command also ends with the instance's main process.

use std::{
    ffi::OsString,
    io::{self, BufRead, BufReader, IoSliceMut, Write},
    mem::MaybeUninit,
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::ExitCode,
    sync::Arc,
};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};

use super::{children::Children, exec, launch};
use crate::{
    driver::{
        InstanceDir, Problem, RunConfig, RunState, User,
        access::{Overrides, not_running},
        given_secrets, lookup_user, not_enterable,
    },
    system::cgroup::Cgroup,
};

/// `args` is the value for `TERM`, then the command.
pub(super) fn run(dir: &InstanceDir, args: &[OsString]) -> io::Result<ExitCode> {
    let mut control = UnixStream::from(rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3)?);
    let mut children = Children::adopt()?;
    let started = start(dir, args, &control);
    control.write_all(&serde_json::to_vec(&started.as_ref().map(drop))?).ok();
    // If the agent is gone, the wait below notices it.
    control.shutdown(Shutdown::Write).ok();
    let (pid, instance) = started.map_err(io::Error::other)?;
    children.set_main(pid);
    exec::supervise(children, Some(&instance))
}

/// Returns the command's process id, and a descriptor of the instance's main process.
fn start(
    dir: &InstanceDir,
    args: &[OsString],
    control: &UnixStream,
) -> Result<(u32, OwnedFd), Problem> {
    let failed = |error: io::Error| Problem::new("EXEC_FAILED", format!("cannot run it: {error}"));
    let (streams, overrides) = receive(control).map_err(failed)?;
    let config = launch::config(dir)?;
    let state = dir.read_state().map_err(failed)?;
    let state = state.filter(|state| state.run == config.run).ok_or_else(not_running)?;
    let instance = state.process.open().ok_or_else(not_running)?;
    let has_terminal = begin_session(&streams[0]).map_err(failed)?;
    let mut args = args.iter().map(|arg| arg.to_string_lossy().into_owned());
    let term = args.next().filter(|_| has_terminal);
    let command = (args.collect(), term.as_deref());
    super::hosts::adopt(dir);
    super::passage::open(dir, &config, None);
    Ok((spawn(config, &state, command, overrides, streams)?, instance))
}

/// As [`launch::spawn_command`], for a user's command in the run of `state`. It fails rather than run with fewer restrictions
/// than the workload has. `term` is the default for `TERM`.
fn spawn(
    mut config: RunConfig,
    state: &RunState,
    (argv, term): (Vec<String>, Option<&str>),
    overrides: Overrides,
    [stdin, stdout, stderr]: [OwnedFd; 3],
) -> Result<u32, Problem> {
    let failed =
        |what: &str, error: io::Error| Problem::new("EXEC_FAILED", format!("{what}: {error}"));
    config.command = argv;
    if let Some(term) = term {
        config.env.entry("TERM".to_owned()).or_insert_with(|| term.to_owned());
    }
    for group in &state.cgroups {
        // A group that the workload could not enter either is empty.
        if let Err(error) = Cgroup::enter(group)
            && Cgroup::populated(std::slice::from_ref(group))
        {
            return Err(failed("cannot join the instance's cgroup", error));
        }
    }
    let mut cgroup = Cgroup { dirs: Vec::new(), not_enforced: state.not_enforced.clone() };
    launch::limit(&config.limits, &mut cgroup);
    let mut secrets = given_secrets::of_run(&config, Some(state))?;
    secrets.retain(|name, _| !overrides.environment.env.contains_key(name));
    apply(overrides, &mut config)?;
    let user = launch::user(&config)?;
    if let Some(user) = &user {
        // Lets the command open /dev/stdout and its terminal by name.
        for fd in [&stdin, &stdout, &stderr] {
            std::os::unix::fs::fchown(fd, Some(user.uid), None)
                .map_err(|error| failed("cannot hand over the standard streams", error))?;
        }
    }
    // Before the lookup, so that its errors reveal no file that the user cannot see.
    launch::assume(&config, user.as_ref())?;
    // The usual advice is `chmod`, which would open an instance's private directory to every user.
    if not_enterable(&config.working_dir, &config.user).is_some() {
        let dir = config.working_dir.display();
        let why = format!("the command's user cannot enter {dir}; try `--workdir /`");
        return Err(Problem::new("DIRECTORY_NOT_ENTERABLE", why));
    }
    let (file, mut command) = launch::command(&config, secrets)?;
    command.stdin(stdin).stdout(stdout).stderr(stderr);
    command.spawn().map(|child| child.id()).map_err(|error| launch::refused(&config, &file, &error))
}

fn apply(
    Overrides { user, environment }: Overrides,
    config: &mut RunConfig,
) -> Result<(), Problem> {
    if !user.is_empty() {
        (config.resolved_user, config.user) = (lookup_user(&user)?, user);
        config.env.extend(config.resolved_user.iter().flat_map(User::variables));
    }
    config.env.extend(environment.env);
    if !environment.working_dir.is_empty() {
        config.working_dir.push(environment.working_dir);
    }
    Ok(())
}

fn receive(control: &UnixStream) -> io::Result<([OwnedFd; 3], Overrides)> {
    let mut has_overrides = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        control,
        &mut [IoSliceMut::new(&mut has_overrides)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let fds: Vec<OwnedFd> = match ancillary.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(fds)) => fds.collect(),
        _ => Vec::new(),
    };
    let streams =
        fds.try_into().map_err(|_| io::Error::other("the agent sent no standard streams"))?;
    if has_overrides == [0] {
        return Ok((streams, Overrides::default()));
    }
    let mut line = String::new();
    BufReader::new(control).read_line(&mut line)?;
    Ok((streams, serde_json::from_str(&line)?))
}

/// Leaves the agent's session and terminal, and takes `stdin` as the terminal if it is one.
fn begin_session(stdin: &OwnedFd) -> io::Result<bool> {
    rustix::process::setsid()?;
    // The command shares this process group and cgroup. Signals from its terminal, or to stop the instance, are for it.
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let is_terminal = rustix::termios::isatty(stdin);
    if is_terminal {
        rustix::process::ioctl_tiocsctty(stdin)?;
    }
    Ok(is_terminal)
}
