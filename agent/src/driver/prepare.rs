//! Creates what the shim needs before it starts: directories, files, the environment and `run.json`.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use palisade_node_config::instance::{Role, instance_of};
use palisade_proto::agent as wire;
use palisade_values::template::port_variable;

use super::{
    Problem, SignalName, Start, content,
    files::{InstanceDir, RunConfig, RunnerConfig},
    secret, user, work,
};
use crate::system::cgroup::Bases;
use crate::system::cgroup::Limits;
pub(crate) use crate::system::files::{id_is_sound, io_problem, passable};
use crate::{config::ConfigError, environment, fence::Fence};

pub(super) const STOP_GRACE_MS_DEFAULT: u64 = 10_000;
pub(crate) const PATH_DEFAULT: &str =
    "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How much of its output an instance may keep.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogLimits {
    pub(super) bytes_max: u64,
    pub(super) files_max: u32,
}

impl LogLimits {
    /// Creates the directories and files, and returns the shim's configuration.
    pub(super) fn prepare(
        self,
        dir: &InstanceDir,
        start: &Start,
        bases: &Bases,
    ) -> Result<RunConfig, Problem> {
        let fail = |error: io::Error| io_problem("cannot prepare the instance", &error);
        let spec = &start.spec;
        secret::check(&start.secrets)?;
        let stop_signal = SignalName::parse(&spec.stop_signal).ok_or_else(|| {
            Problem::new("INVALID_SPEC", format!("unknown stop signal `{}`", spec.stop_signal))
        })?;
        let is_root = rustix::process::geteuid().is_root();
        // An agent that cannot switch users is unprivileged itself.
        let user_name = if !is_root && user::is_default(&spec.user) { "" } else { &spec.user };
        let user = user::lookup(user_name)?;
        let env = variables(dir, start, user.as_ref())?;
        let owner = user.as_ref().filter(|_| is_root);
        create_directories(dir, owner)?;
        let own = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        content::set_process_owner(spec, owner.map_or(own, |user| (user.uid, user.gid)))?;
        let entries = entries(spec)?;
        for entry in &entries {
            put(&entry.name, |_| entry.create(&dir.work(), owner))?;
        }
        let working_dir = match spec.working_dir.as_str() {
            "" => dir.work(),
            path => dir.work().join(path),
        };
        let grace_ms =
            if spec.stop_grace_ms == 0 { STOP_GRACE_MS_DEFAULT } else { spec.stop_grace_ms };
        Ok(RunConfig {
            id: spec.id.clone(),
            run: start.run,
            restarts: start.restarts,
            spec_version: spec.spec_version,
            fence: Fence::of(spec.fence.as_ref()),
            command: spec.command.clone(),
            env,
            secret_env: spec.secret_env.keys().cloned().collect(),
            secret_args: secret::args_in(start),
            working_dir,
            user: user_name.to_owned(),
            resolved_user: user,
            limits: Limits::of(
                super::Size::of(spec),
                spec.resources.unwrap_or_default().pids_max,
                environment::pids_default().map_err(misconfigured)?,
            ),
            needs_limits: false,
            cgroup_bases: bases.clone(),
            open_files: environment::open_files_before(),
            previous: dir.read_exit().map_err(fail)?,
            stop_signal,
            stop_grace_ms: grace_ms,
            log_bytes_max: self.bytes_max,
            log_files_max: self.files_max,
            attach: None,
            restarts_after_stop: !super::settings::runs_once(spec),
            runner: runner(spec, entries),
            task: super::settings::task(spec),
        })
    }
}

fn create_directories(dir: &InstanceDir, owner: Option<&user::User>) -> Result<(), Problem> {
    let fail = |error: io::Error| io_problem("cannot prepare the instance", &error);
    for path in dir.path().parent().into_iter().chain([dir.path()]) {
        passable(path).map_err(fail)?;
    }
    for path in [dir.work(), dir.tmp()] {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(fail)?;
        if let Some(owner) = owner {
            std::os::unix::fs::chown(&path, Some(owner.uid), Some(owner.gid)).map_err(|error| {
                io_problem(
                    &format!("cannot change the owner of {} to user {}", path.display(), owner.uid),
                    &error,
                )
            })?;
        }
    }
    Ok(())
}

/// Detects a port conflict before the start, where the error is clearer.
pub(super) fn ports_are_free(start: &Start) -> Result<(), Problem> {
    let (spec, settings) = (&start.spec, super::settings::of(&start.spec));
    // Another task of the instance may hold them.
    if settings.follows || (settings.role == Role::Sidecar && start.run > 1) {
        return Ok(());
    }
    for port in &spec.ports {
        let number = u16::try_from(port.port).unwrap_or(0);
        if number == 0 {
            return Err(Problem::new(
                "INVALID_SPEC",
                format!("port `{}` has an invalid number: {}", port.name, port.port),
            ));
        }
        let own = settings.ports.get(&port.name).copied().unwrap_or_default();
        let address = (own.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), number);
        let error = match own.udp {
            true => UdpSocket::bind(address).err(),
            false => TcpListener::bind(address).err(),
        };
        if error.is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            return Err(Problem::new(
                "PORT_IN_USE",
                format!("port {number} ({}) is taken by another process on this node", port.name),
            ));
        }
    }
    Ok(())
}

pub(super) fn misconfigured(error: ConfigError) -> Problem {
    Problem::new("AGENT_MISCONFIGURED", error.to_string())
}

fn variables(
    dir: &InstanceDir,
    start: &Start,
    user: Option<&user::User>,
) -> Result<BTreeMap<String, String>, Problem> {
    let spec = &start.spec;
    let text = |path: &Path| {
        path.to_str().map(str::to_owned).ok_or_else(|| {
            let reason = format!("{} is not valid UTF-8", path.display());
            misconfigured(ConfigError::Invalid { field: "data dir", reason })
        })
    };
    // Commands are looked up in the agent's own PATH, which the operator controls.
    let path = environment::variable("PATH").map_err(misconfigured)?;
    let mut env = BTreeMap::from([
        ("PATH".to_owned(), path.unwrap_or_else(|| PATH_DEFAULT.to_owned())),
        ("HOME".to_owned(), text(&dir.work())?),
        ("TMPDIR".to_owned(), text(&dir.tmp())?),
        ("PALISADE_NODE".to_owned(), start.node.clone()),
        ("PALISADE_INSTANCE".to_owned(), instance_of(&spec.id).to_owned()),
        ("PALISADE_INSTANCE_NAME".to_owned(), spec.name.clone()),
        ("PALISADE_WORKLOAD".to_owned(), spec.workload.clone()),
    ]);
    env.extend(user.into_iter().flat_map(user::User::variables));
    for port in spec.ports.iter().filter(|port| !port.name.is_empty()) {
        env.insert(port_variable(&port.name), port.port.to_string());
    }
    if let [only] = spec.ports.as_slice() {
        env.insert("PORT".to_owned(), only.port.to_string());
    }
    env.extend(spec.env.iter().map(|(name, value)| (name.clone(), value.clone())));
    // An empty name or one with `=` or NUL cannot be passed on.
    env.retain(|name, value| {
        !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0')
    });
    Ok(env)
}

/// The files of the working directory, and its links to volumes and secret files.
fn entries(spec: &wire::InstanceSpec) -> Result<Vec<work::Entry>, Problem> {
    let mut entries = Vec::new();
    let mut add =
        |name: &String, content| entries.push(work::Entry { name: name.clone(), content });
    for (name, content) in &spec.files {
        add(name, work::Content::File(content.clone(), None));
    }
    for file in &spec.file_entries {
        add(&file.path, work::Content::File(file.content.clone().into_bytes(), Some(file.mode)));
    }
    // A process finds the file for its outputs by a variable.
    for mount in spec.mounts.iter().filter(|mount| mount.path != content::OUTPUT_PATH) {
        if mount.host_path.is_empty() || (mount.volume.is_empty() && !mount.generated) {
            let message = format!("a process can mount only a prepared volume at `{}`", mount.path);
            return Err(Problem::new("INVALID_SPEC", message));
        }
        add(&mount.path, work::Content::Link(mount.host_path.clone().into()));
    }
    Ok(entries)
}

fn runner(spec: &wire::InstanceSpec, entries: Vec<work::Entry>) -> Option<RunnerConfig> {
    spec.labels.contains_key(palisade_runner::GRANT_LABEL).then(|| RunnerConfig {
        name: spec.name.clone(),
        entries,
        has_output: spec.labels.contains_key(palisade_runner::OUTPUT_LABEL),
        syncs_each_end: super::settings::runs_once(spec),
    })
}

/// Creates an entry of the working directory, if `name` is a path inside it.
pub(super) fn put(name: &str, create: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), Problem> {
    let relative = Path::new(name);
    let plain = relative.components().all(|part| matches!(part, std::path::Component::Normal(_)));
    if name.is_empty() || !plain {
        return Err(Problem::new(
            "INVALID_SPEC",
            format!("the file `{name}` is not a path inside the instance's directory"),
        ));
    }
    create(relative).map_err(|error| io_problem(&format!("cannot write the file `{name}`"), &error))
}
