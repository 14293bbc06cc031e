//! Reads the counters of a run straight from the kernel's files, which is cheap enough to do every few seconds.

use std::{
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
    time::Duration,
};

use super::access::Counters;
use crate::system::cgroup;

/// The files that hold the counters of one run.
#[derive(Clone, Debug)]
pub struct Meter {
    cpu: PathBuf,
    memory: PathBuf,
    /// Linux before 5.19 has none in cgroup v2.
    peak: Option<PathBuf>,
    /// Absent if it shares the node's network.
    network: Option<PathBuf>,
}

impl Meter {
    /// For the processes in these cgroups, of version 1 or 2. `None` unless they account for both CPU and memory.
    #[must_use]
    pub(crate) fn of_cgroups(dirs: &[PathBuf]) -> Option<Self> {
        let find = |names: [&str; 2]| {
            let mut paths =
                names.iter().flat_map(|name| dirs.iter().map(move |dir| dir.join(name)));
            paths.find(|path| path.exists())
        };
        let meter = Self {
            cpu: find(["cpuacct.usage", "cpu.stat"])?,
            memory: find(["memory.current", "memory.usage_in_bytes"])?,
            peak: find(["memory.peak", "memory.max_usage_in_bytes"]),
            network: None,
        };
        meter.read(&mut Vec::new()).map(|_| meter)
    }

    /// For a container whose first process this agent can see. The engine names its cgroups after its id.
    pub(super) fn of_container(pid: u32, container: &str) -> Option<Self> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
        let is_named = |dir: &PathBuf| {
            dir.file_name().is_some_and(|name| name.to_string_lossy().contains(container))
        };
        let of = |controller| {
            cgroup::own_groups(&groups, &mounts, controller).into_iter().rfind(is_named)
        };
        let meter = Self::of_cgroups(&[of("cpuacct")?, of("memory")?])?;
        let theirs = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
        let has_network = theirs != fs::read_link("/proc/self/ns/net").ok()?;
        Some(Self { network: has_network.then(|| format!("/proc/{pid}/net/dev").into()), ..meter })
    }

    /// A cgroup that has all processes of the run.
    pub(super) fn cgroup(&self) -> Option<&Path> {
        self.memory.parent()
    }

    /// The counters, and the most memory that the run has ever used. `None` once its cgroups are gone.
    pub(crate) fn read(&self, buffer: &mut Vec<u8>) -> Option<(Counters, Option<u64>)> {
        let number = |text: &str| text.trim().parse::<u64>().ok();
        let cpu = text(&self.cpu, buffer)?;
        let cpu = match number(cpu) {
            Some(nanos) => Duration::from_nanos(nanos),
            None => Duration::from_micros(cgroup::field(cpu, "usage_usec")?),
        };
        let memory_bytes = number(text(&self.memory, buffer)?)?;
        let peak = self.peak.as_ref().and_then(|path| number(text(path, buffer)?));
        let network = self.network.as_ref().and_then(|path| traffic(text(path, buffer)?));
        Some((Counters { cpu, memory_bytes, network, disk: None }, peak))
    }
}

/// The kernel returns a page of such a file in one read, which holds 30 network interfaces.
fn text<'a>(path: &Path, buffer: &'a mut Vec<u8>) -> Option<&'a str> {
    buffer.resize(4096, 0);
    let length = File::open(path).ok()?.read(buffer).ok()?;
    str::from_utf8(&buffer[..length]).ok()
}

/// Bytes received and sent on all interfaces but loopback, from the text of `/proc/<pid>/net/dev`.
fn traffic(text: &str) -> Option<(u64, u64)> {
    let of_line = |line: &str| {
        let (_, numbers) = line.split_once(':').filter(|(name, _)| name.trim() != "lo")?;
        let mut numbers = numbers.split_ascii_whitespace();
        Some((numbers.next()?.parse::<u64>().ok()?, numbers.nth(7)?.parse::<u64>().ok()?))
    };
    text.lines().filter_map(of_line).reduce(|a, b| (a.0 + b.0, a.1 + b.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &str)]) -> Option<(u128, u64, Option<u64>)> {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        let (counters, peak) = Meter::of_cgroups(&[dir.path().into()])?.read(&mut Vec::new())?;
        Some((counters.cpu.as_micros(), counters.memory_bytes, peak))
    }

    #[test]
    fn both_versions_of_cgroups_are_read_and_half_of_one_is_not() {
        let cpu = ("cpu.stat", "usage_usec 70\nuser_usec 50\n");
        assert_eq!(
            read(&[cpu, ("memory.current", "5\n"), ("memory.peak", "9\n")]),
            Some((70, 5, Some(9)))
        );
        assert_eq!(read(&[cpu]), None);
        let (throttling, memory) =
            (("cpu.stat", "nr_periods 0\n"), ("memory.usage_in_bytes", "5\n"));
        assert_eq!(read(&[throttling, memory, ("cpuacct.usage", "3000\n")]), Some((3, 5, None)));
        assert_eq!(read(&[throttling, memory]), None);
    }

    #[test]
    fn loopback_traffic_is_not_counted() {
        let text = "Inter-| Receive\n face |bytes\n    lo: 9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n  \
                    eth0: 10 1 0 0 0 0 0 0 20 1 0 0 0 0 0 0\n  eth1:1 1 0 0 0 0 0 0 2 1 0 0 0 0 0 0\n";
        assert_eq!(traffic(text), Some((11, 22)));
    }
}
