//! The last stage before the workload: everything that a process must do to itself.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Write},
    os::unix::{net::UnixStream, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};

use rustix::process::{
    Resource, Rlimit, Signal, getppid, getrlimit, set_parent_process_death_signal, setrlimit,
};
use sha2::{Digest, Sha256};

use crate::{
    driver::{
        InstanceDir, LaunchError, Problem, RunConfig, RunState, User, exec_problem, given_secrets,
        is_default_user, isolated_uid, lookup_user, not_enterable, read_json, resolve_command,
    },
    system::{
        cgroup::{Cgroup, Limits, oom_kills},
        now_ms,
        pid::ProcessId,
    },
};

/// Those of signal(7) that are not real-time.
const STANDARD_SIGNALS: std::ops::Range<i32> = 1..32;

/// Executes the workload or serves a runner, or reports the failure to the shim through standard input.
/// `args` is the process id of the shim, when it began in clock ticks, and optionally the path of the standard input.
pub(super) fn become_workload(dir: &InstanceDir, args: &[OsString]) -> io::Result<()> {
    // Read first, because the workload's user may not read it.
    let stored = config(dir);
    // Closes itself when exec succeeds.
    let report = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3)?;
    let problem = match prepare(dir, args) {
        Ok((config, file, command)) if config.runner.is_some() => {
            let stored = stored.map_err(io::Error::other)?;
            return super::spawner::serve(&UnixStream::from(report), (&stored, &file), command);
        }
        Ok((config, file, mut command)) => refused(&config, &file, &command.exec()),
        Err(problem) => problem,
    };
    let problem = match stored {
        Ok(stored) => without_secrets(problem, &stored),
        Err(unreadable) => unreadable,
    };
    let text = serde_json::to_vec(&problem).unwrap_or_default();
    let _ = File::from(report).write_all(&text);
    Err(io::Error::other(problem.to_string()))
}

/// `SEC-12`: the shim writes the problem to files, and an error about the program quotes its name, its directories and
/// `PATH`. If a secret is part of those, this names the program as the stored command does, with its references.
pub(super) fn without_secrets(problem: Problem, stored: &RunConfig) -> Problem {
    let has_secret =
        stored.secret_args.contains(&0) || stored.secret_env.iter().any(|name| name == "PATH");
    let what = match problem.code.as_str() {
        _ if !has_secret => return problem,
        "COMMAND_NOT_FOUND" => "was not found",
        "COMMAND_NOT_EXECUTABLE" | "EXEC_FAILED" => "cannot be executed",
        "DIRECTORY_NOT_ENTERABLE" => "needs a directory that its user cannot enter",
        _ => return problem,
    };
    let program = stored.command.first().map_or("", String::as_str);
    let message =
        format!("the command `{program}` {what}; details are hidden because they contain a secret");
    Problem { message, ..problem }
}

/// Joins the workload's cgroups, takes its user, and starts a command in its environment.
/// Returns the command's process id.
pub(super) fn spawn_command(dir: &InstanceDir, argv: &[OsString]) -> Result<u32, Problem> {
    let mut config = config(dir)?;
    let argv = argv.iter().map(|arg| arg.to_str().map(str::to_owned)).collect::<Option<_>>();
    config.command =
        argv.ok_or_else(|| Problem::new("INVALID_SPEC", "the command is not valid UTF-8"))?;
    let state = dir.read_state().ok().flatten();
    for group in state.iter().flat_map(|state| &state.cgroups) {
        // A group that the workload could not enter either is reported on the instance.
        let _ = Cgroup::enter(group);
    }
    let secrets = given_secrets::of_run(&config, state.as_ref())?;
    let found = command(&config, secrets.clone())?;
    super::hosts::adopt(dir);
    super::passage::open(dir, &config, Some(&found.0));
    assume(&config, user(&config)?.as_ref())?;
    let (file, mut command) = within_reach(found, &config, secrets);
    command.spawn().map(|child| child.id()).map_err(|error| refused(&config, &file, &error))
}

/// The first search of `PATH` ran as root. If the workload's user cannot reach what it found, this takes the next
/// program of that name, as a shell would. Without one, [`refused`] explains the first.
fn within_reach(
    found: (PathBuf, Command),
    config: &RunConfig,
    secrets: BTreeMap<String, OsString>,
) -> (PathBuf, Command) {
    if found.0.exists() { found } else { command(config, secrets).unwrap_or(found) }
}

/// Why the program could not be executed. This process has the workload's user already, so it sees
/// what that user may not enter.
pub(super) fn refused(config: &RunConfig, file: &Path, error: &io::Error) -> Problem {
    // Both were there before `passage` covered a closed directory above them.
    let covered = [config.working_dir.as_path(), file].into_iter().find(|path| !path.exists());
    if let Some(path) = covered.filter(|_| is_default_user(&config.user)) {
        let why = format!(
            "the user `{}` cannot enter a directory above {}; move it, or set task.user",
            config.user,
            path.display()
        );
        return Problem::new("DIRECTORY_NOT_ENTERABLE", why);
    }
    if error.kind() != io::ErrorKind::PermissionDenied {
        return exec_problem(file, error);
    }
    let ways = [config.working_dir.as_path(), file.parent().unwrap_or(file)];
    ways.into_iter()
        .find_map(|way| not_enterable(way, &config.user))
        .unwrap_or_else(|| exec_problem(file, error))
}

pub(super) fn config(dir: &InstanceDir) -> Result<RunConfig, Problem> {
    match read_json::<RunConfig>(&dir.run()) {
        Ok(Some(config)) => Ok(config),
        Ok(None) => Err(Problem::new("START_FAILED", "run.json is missing")),
        Err(error) => Err(Problem::new("START_FAILED", error.to_string())),
    }
}

/// The shim that started this process. From here on, this process exits if the shim does (`SHIM-2`).
fn own_shim(told: &[OsString]) -> Result<ProcessId, Problem> {
    let failed = |why: String| Problem::new("START_FAILED", why);
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| failed(format!("cannot set the parent-death signal: {error}")))?;
    // Check only now: if the parent exited before the call above, this process has been reparented.
    let parent =
        getppid().and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok()).unwrap_or(0);
    let parent = ProcessId::of(parent)
        .map_err(|error| failed(format!("cannot read /proc of the shim: {error}")))?;
    let actual = [parent.pid.to_string(), parent.start_ticks.to_string()];
    if told.iter().eq(actual.iter().map(OsStr::new)) {
        return Ok(parent);
    }
    let told: Vec<_> = told.iter().map(|part| part.to_string_lossy()).collect();
    Err(failed(format!(
        "the shim {} exited; the parent is now process {}",
        told.join("/"),
        parent.pid
    )))
}

fn prepare(dir: &InstanceDir, args: &[OsString]) -> Result<(RunConfig, PathBuf, Command), Problem> {
    let failed =
        |what: &str, error: io::Error| Problem::new("START_FAILED", format!("{what}: {error}"));
    let (shim, stdin) = args.split_at(args.len().min(2));
    let shim = own_shim(shim)?;
    let mut config = config(dir)?;
    config.command = given_secrets::command(&config)?;
    rustix::process::setsid().map_err(|error| failed("cannot begin a session", error.into()))?;
    let secrets = given_secrets::variables(&config)?;
    let found = command(&config, secrets.clone())?;
    let input = stdin.first().map(File::open).transpose();
    let input = input.map_err(|error| failed("cannot open the input", error))?;
    let user = user(&config)?;
    super::hosts::adopt(dir);
    super::passage::open(dir, &config, Some(&found.0));
    let name = group_name(dir, &config);
    let mut cgroup = Cgroup::create(&config.cgroup_bases, &name, &config.limits, Cgroup::enter);
    limit(&config.limits, &mut cgroup);
    if let Some(Err(error)) = config.task.as_ref().map(|task| yield_memory(task.oom_score_adj)) {
        cgroup.not_enforced.push(format!("oom_score_adj: {error}"));
    }
    let refusal = cgroup.refusal(&config.limits).filter(|_| config.needs_limits);
    let process = ProcessId::of(std::process::id());
    let state = RunState {
        run: config.run,
        process: process.map_err(|error| failed("cannot read /proc", error))?,
        shim,
        started_at_ms: now_ms(),
        oom_kills_before: oom_kills(&cgroup.dirs),
        cgroups: cgroup.dirs,
        not_enforced: cgroup.not_enforced,
    };
    dir.write_state(&state).map_err(|error| failed("cannot record the process", error))?;
    // The shim removes only the groups that are recorded.
    if let Some(refusal) = refusal {
        return Err(Problem::new("NOT_ALLOWED_ON_NODE", refusal));
    }
    // The workload is recorded and outlives its shim.
    set_parent_process_death_signal(None)
        .map_err(|error| failed("cannot clear the parent-death signal", error.into()))?;
    assume(&config, user.as_ref())?;

    let (file, mut command) = within_reach(found, &config, secrets);
    if let Some(input) = input {
        command.stdin(input);
    }
    Ok((config, file, command))
}

/// Has the kernel kill this process and its children before a service when memory runs out.
fn yield_memory(score: u16) -> io::Result<()> {
    match std::fs::write("/proc/self/oom_score_adj", score.to_string()) {
        // Its agent has a higher score, which it cannot go below.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        written => written,
    }
}

/// Groups are named on the whole machine, and another agent on it may have the same instance id.
fn group_name(dir: &InstanceDir, config: &RunConfig) -> String {
    let sum = Sha256::digest(dir.path().as_os_str().as_encoded_bytes());
    let short: String = hex::encode(sum).chars().take(12).collect();
    format!("{}-{short}", config.id)
}

/// Where there is no control group for memory, a limit per process is better than none.
pub(super) fn limit(limits: &Limits, cgroup: &mut Cgroup) {
    if limits.memory_bytes == 0 || cgroup.failure("memory").is_none() {
        return;
    }
    let both = Rlimit { current: Some(limits.memory_bytes), maximum: Some(limits.memory_bytes) };
    if let Err(error) = setrlimit(Resource::Data, both) {
        cgroup.not_enforced.push(format!("rlimit data: {error}"));
    }
}

pub(super) fn command(
    config: &RunConfig,
    secrets: BTreeMap<String, OsString>,
) -> Result<(PathBuf, Command), LaunchError> {
    let dir = &config.working_dir;
    if !dir.is_dir() {
        return Err(Problem::new(
            "WORKING_DIR_MISSING",
            format!("the working directory {} does not exist on this node", dir.display()),
        ));
    }
    let path = match secrets.get("PATH") {
        Some(path) => path.to_str().ok_or_else(|| {
            Problem::new("SECRET_NOT_USABLE", "the secret for PATH is not valid UTF-8")
        })?,
        None => config.env.get("PATH").map_or("", String::as_str),
    };
    let (name, args) = config
        .command
        .split_first()
        .ok_or_else(|| Problem::new("INVALID_SPEC", "the command is empty"))?;
    let file = resolve_command(name, path, dir)?;
    let mut command = Command::new(&file);
    command
        .arg0(name)
        .args(args)
        .env_clear()
        .envs(&config.env)
        .envs(secrets)
        .current_dir(dir)
        .stdin(Stdio::null());
    if let Some(current) = config.open_files {
        let limit = Rlimit { current: Some(current), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit).map_err(|error| {
            Problem::new("START_FAILED", format!("cannot set the limit on open files: {error}"))
        })?;
    }
    catch_ignored_signals().map_err(|error| {
        Problem::new(
            "START_FAILED",
            format!("cannot reset the signals that the agent ignores: {error}"),
        )
    })?;
    Ok((file, command))
}

/// `SHIM-3`: over execve(2) an ignored signal stays ignored, and a caught one gets its default action.
fn catch_ignored_signals() -> io::Result<()> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap_or("0");
    let ignored = u128::from_str_radix(mask.trim(), 16).map_err(io::Error::other)?;
    for signal in STANDARD_SIGNALS.filter(|signal| (ignored >> (signal - 1)) & 1 == 1) {
        if !signal_hook::consts::FORBIDDEN.contains(&signal) {
            signal_hook::flag::register(signal, Arc::default())?;
        }
    }
    Ok(())
}

/// The user to change to; `None` when this process is that user already.
pub(super) fn user(config: &RunConfig) -> Result<Option<User>, Problem> {
    let name = &config.user;
    if name.is_empty() {
        return Ok(None);
    }
    let resolved = config.resolved_user.clone();
    let Some(user) = resolved.map_or_else(|| lookup_user(name), |user| Ok(Some(user)))? else {
        return Err(Problem::new(
            "USER_UNKNOWN",
            format!("the user `{name}` does not exist on this node"),
        ));
    };
    let me = rustix::process::geteuid();
    if me.as_raw() == user.uid {
        return Ok(None);
    }
    if !me.is_root() && isolated_uid(name).is_some() {
        return Err(Problem::new(
            "USER_NEEDS_ROOT",
            format!(
                "a tenant's instance runs as the tenant's own user, but the agent runs as user {} and only root \
                 can switch users: run the agent as root, or let the tenant share the agent's user with \
                 `palisade tenant set-isolation TENANT off`",
                me.as_raw()
            ),
        ));
    }
    if !me.is_root() {
        return Err(Problem::new(
            "USER_NEEDS_ROOT",
            format!(
                "the instance must run as `{name}`, but the agent runs as user {} and only root can switch users",
                me.as_raw()
            ),
        ));
    }
    Ok(Some(user))
}

pub(super) fn assume(config: &RunConfig, user: Option<&User>) -> Result<(), Problem> {
    if isolated_uid(&config.user).is_some() {
        rustix::thread::set_no_new_privs(true).map_err(|error| {
            Problem::new("START_FAILED", format!("cannot set no_new_privs: {error}"))
        })?;
    }
    let Some(user) = user else { return Ok(()) };
    user.assume().map_err(|error| {
        Problem::new("START_FAILED", format!("cannot switch to the user `{}`: {error}", user.name))
    })
}
