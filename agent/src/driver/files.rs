//! An instance's directory: the only thing that agent and shim share.
//!
//! ```text
//! run.json    what to start; written by the agent before the shim is started
//! state.json  the process that was started; written by the shim
//! exit.json   how it ended; written by the shim, or by the agent when the shim was killed
//! stop.json   that a stop was asked for; written by the agent before the signal
//! shim.lock   held by the shim as long as it lives
//! out, err    pipes with names, from the workload to the shim
//! log, log.1… the workload's output (see `log`)
//! work/ tmp/  the workload's directory and its TMPDIR, created private to its user
//! ```
//! A runner has [more](super::journal).
//!
//! Each file carries the number of its run. Files of other runs are ignored.
//!
//! A run that a reboot interrupts starts again if it is still wanted, and so does one that was stopped. Only another
//! kind of end must therefore survive a power cut. Its `exit.json` is synced with the directory, which makes the names of
//! the other files durable too.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use serde::de::DeserializeOwned;

use super::{Cause, End, SignalName, TaskConfig, user::User, work};
use crate::system::files::parse;
pub(crate) use crate::system::files::{read_json, write_json};
use crate::system::{cgroup::Bases, pid::ProcessId};
use crate::{
    fence::Fence,
    system::{
        cgroup::{Limits, oom_kills},
        durable,
    },
};

/// Which standard streams of a run belong to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ClientStreams {
    /// Standard output and standard error.
    Output,
    /// Standard input too.
    All,
}

/// `run.json`.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct RunConfig {
    pub(crate) id: String,
    pub(crate) run: u32,
    #[serde(default)]
    pub(crate) restarts: u32,
    pub(crate) spec_version: u64,
    pub(crate) fence: Fence,
    pub(crate) command: Vec<String>,
    /// The environment, without secrets.
    pub(crate) env: BTreeMap<String, String>,
    /// The names of the variables that hold secrets. Their values are in no file.
    #[serde(default)]
    pub(crate) secret_env: Vec<String>,
    /// The positions in `command` that hold secrets; their values are in no file either.
    #[serde(default)]
    pub(crate) secret_args: Vec<usize>,
    pub(crate) working_dir: PathBuf,
    /// Empty: that of the agent.
    pub(crate) user: String,
    /// What `user` resolved to. Absent for an unknown user, and in files of earlier agents.
    #[serde(default)]
    pub(crate) resolved_user: Option<User>,
    pub(crate) limits: Limits,
    /// It must not start without its limits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_limits: bool,
    #[serde(default)]
    pub(crate) cgroup_bases: Bases,
    /// The soft limit on open files; absent: inherited.
    #[serde(default)]
    pub(crate) open_files: Option<u64>,
    /// The end of the run before this one.
    #[serde(default)]
    pub(crate) previous: Option<Ended>,
    pub(crate) stop_signal: SignalName,
    pub(crate) stop_grace_ms: u64,
    pub(crate) log_bytes_max: u64,
    pub(crate) log_files_max: u32,
    /// The streams that belong to a client, which the shim reaches through its own standard input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attach: Option<ClientStreams>,
    /// After a requested stop it starts again if it is wanted, as after a reboot, so the stop need not be synced. False
    /// in files of earlier agents, whose shims do not copy the stop into `exit.json`.
    #[serde(default)]
    pub(crate) restarts_after_stop: bool,
    /// It is a runner, which starts its command once for each task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) runner: Option<RunnerConfig>,
    /// It is a task of a job, or a runner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) task: Option<TaskConfig>,
}

/// What a runner needs besides the rest of `run.json`.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct RunnerConfig {
    /// The name of its tasks, without their indexes.
    pub(crate) name: String,
    /// What each task finds in its working directory.
    pub(crate) entries: Vec<work::Entry>,
    /// Its tasks have a file for their outputs.
    pub(crate) has_output: bool,
    /// Its tasks are exclusive, so a power cut must not repeat one that has ended.
    pub(crate) syncs_each_end: bool,
}

/// `state.json`.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct RunState {
    pub(crate) run: u32,
    pub(crate) process: ProcessId,
    pub(crate) shim: ProcessId,
    pub(crate) started_at_ms: u64,
    /// Directories of its own cgroups, to kill and to measure.
    pub(crate) cgroups: Vec<PathBuf>,
    /// Limits that were asked for and could not be set.
    pub(crate) not_enforced: Vec<String>,
    /// Not 0 only if the groups of an earlier run could not be removed.
    #[serde(default)]
    pub(crate) oom_kills_before: u64,
}

impl RunState {
    /// How many processes of this run the kernel has killed for lack of memory.
    pub(crate) fn oom_kills(&self) -> u64 {
        oom_kills(&self.cgroups).saturating_sub(self.oom_kills_before)
    }
}

/// `exit.json`.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Ended {
    pub(crate) run: u32,
    pub(crate) cause: Cause,
    pub(crate) code: i32,
    pub(crate) signal: i32,
    pub(crate) at_ms: u64,
    pub(crate) out_of_memory: bool,
    pub(crate) ran_ms: u64,
}

impl Ended {
    pub(crate) fn end(self) -> End {
        End {
            cause: self.cause,
            code: self.code,
            signal: self.signal,
            at_ms: self.at_ms,
            out_of_memory: self.out_of_memory,
            ran_for: std::time::Duration::from_millis(self.ran_ms),
        }
    }
}

/// `exit.json` with a copy of the run's stop. A power cut can keep this file and lose `stop.json`, and the end must not
/// then look like the program's own.
#[derive(serde::Serialize, serde::Deserialize)]
struct ExitFile {
    #[serde(flatten)]
    ended: Ended,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stop: Option<StopMark>,
}

/// `stop.json`.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct StopMark {
    pub(crate) run: u32,
    pub(crate) grace_ms: u64,
    /// The machine is shutting down, so the run counts as interrupted by a reboot, however it exits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_shutdown: bool,
}

/// Where an instance's files are.
#[derive(Clone, Debug)]
pub(crate) struct InstanceDir(PathBuf);

impl InstanceDir {
    pub(crate) fn new(dir: impl Into<PathBuf>) -> Self {
        Self(dir.into())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn run(&self) -> PathBuf {
        self.0.join("run.json")
    }

    fn state(&self) -> PathBuf {
        self.0.join("state.json")
    }

    fn exit(&self) -> PathBuf {
        self.0.join("exit.json")
    }

    fn stop(&self) -> PathBuf {
        self.0.join("stop.json")
    }

    pub(crate) fn shim_lock(&self) -> PathBuf {
        self.0.join("shim.lock")
    }

    pub(crate) fn shim_log(&self) -> PathBuf {
        self.0.join("shim.log")
    }

    pub(crate) fn out(&self) -> PathBuf {
        self.0.join("out")
    }

    pub(crate) fn err(&self) -> PathBuf {
        self.0.join("err")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    pub(crate) fn work(&self) -> PathBuf {
        self.0.join("work")
    }

    /// Replaces `/etc/hosts` for the instance, if it exists.
    pub(crate) fn hosts(&self) -> PathBuf {
        self.0.join("hosts")
    }

    pub(crate) fn tmp(&self) -> PathBuf {
        self.0.join("tmp")
    }

    /// Writes `run.json`. Its content is synced, so a power cut never leaves it unreadable.
    pub(crate) fn write_run(&self, config: &RunConfig) -> io::Result<()> {
        durable::write_content(&self.run(), &serde_json::to_vec_pretty(config)?, 0o600)
    }

    /// Writes `state.json`. No process outlives a power cut, so it is not synced.
    pub(crate) fn write_state(&self, state: &RunState) -> io::Result<()> {
        durable::replace(&self.state(), &serde_json::to_vec_pretty(state)?, 0o600)
    }

    /// Writes `stop.json`. It matters after a power cut only if the end that follows it does.
    pub(crate) fn write_stop(&self, config: &RunConfig, mark: &StopMark) -> io::Result<()> {
        let write =
            if config.restarts_after_stop { durable::replace } else { durable::write_content };
        write(&self.stop(), &serde_json::to_vec_pretty(mark)?, 0o600)
    }

    /// Writes `exit.json`, durably if this run may be the last.
    pub(crate) fn write_exit(&self, config: &RunConfig, ended: &Ended) -> io::Result<()> {
        let stop = self.stop_of(ended.run);
        let is_last = stop.is_none() || !config.restarts_after_stop;
        let write = if is_last { durable::write } else { durable::replace };
        let file = ExitFile { ended: ended.clone(), stop };
        write(&self.exit(), &serde_json::to_vec_pretty(&file)?, 0o600)
    }

    pub(crate) fn read_state(&self) -> io::Result<Option<RunState>> {
        read_unsynced(&self.state())
    }

    pub(crate) fn read_stop(&self) -> io::Result<Option<StopMark>> {
        read_unsynced(&self.stop())
    }

    pub(crate) fn read_exit(&self) -> io::Result<Option<Ended>> {
        let mut ended = read_unsynced::<Ended>(&self.exit())?;
        // Not when it is written, because the shim may be of an earlier release.
        if let Some(ended) = &mut ended
            && self.was_shut_down(ended.run)
        {
            ended.cause = Cause::Rebooted;
        }
        Ok(ended)
    }

    /// The stop that was requested for a run. An unreadable one must not lose the run's end; an inspection reports it.
    pub(crate) fn stop_of(&self, run: u32) -> Option<StopMark> {
        self.read_stop().ok().flatten().filter(|mark| mark.run == run)
    }

    /// Whether a shutdown of the machine stopped this run.
    pub(crate) fn was_shut_down(&self, run: u32) -> bool {
        self.stop_of(run).is_some_and(|mark| mark.is_shutdown)
    }

    /// The stop that was requested before the recorded end.
    pub(crate) fn read_stop_of_exit(&self) -> io::Result<Option<StopMark>> {
        Ok(read_unsynced::<ExitFile>(&self.exit())?.and_then(|file| file.stop))
    }
}

/// Reads a file that may not have been synced. A power cut can keep its name and lose its content, which leaves it
/// empty or with zeros. That counts as no file.
fn read_unsynced<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = durable::read(path)?.filter(|bytes| !bytes.is_empty() && !bytes.contains(&0));
    bytes.map(|bytes| parse(path, &bytes)).transpose()
}

#[cfg(test)]
mod tests {
    use palisade_proto::agent::InstanceSpec;

    use super::*;
    use crate::driver::{Start, prepare::LogLimits};

    /// The syncs of a run, from its start to its end.
    fn syncs(label: &str, is_stopped: bool) -> u32 {
        let root = tempfile::tempdir().unwrap();
        let dir = InstanceDir::new(root.path().join("a"));
        let labels = [(label.to_owned(), String::new())].into();
        let spec = InstanceSpec { id: "a".into(), labels, ..InstanceSpec::default() };
        let start = Start { spec, run: 2, restarts: 0, node: "n".into(), secrets: [].into() };
        let limits = LogLimits { bytes_max: 1, files_max: 1 };
        let config = limits.prepare(&dir, &start, &Bases::default()).unwrap();
        dir.write_stop(&config, &StopMark { run: 1, grace_ms: 1, is_shutdown: false }).unwrap();
        durable::SYNCS.set(0);
        dir.write_run(&config).unwrap();
        if is_stopped {
            dir.write_stop(&config, &StopMark { run: 2, grace_ms: 1, is_shutdown: false }).unwrap();
        }
        let (cause, out_of_memory) = (Cause::Exited, false);
        let ended = Ended { run: 2, cause, code: 0, signal: 0, at_ms: 0, out_of_memory, ran_ms: 0 };
        dir.write_exit(&config, &ended).unwrap();
        assert_eq!(dir.read_stop_of_exit().unwrap().is_some(), is_stopped);
        durable::SYNCS.get()
    }

    #[test]
    fn only_an_end_that_may_be_the_last_is_synced() {
        assert_eq!(syncs("any", true), 1);
        assert_eq!(syncs("any", false), 3);
        assert_eq!(syncs("palisade.once", true), 4);
    }
}
