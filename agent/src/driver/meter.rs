//! Reads the counters of a run straight from the kernel's files, which is cheap enough to do every few seconds.

use std::{
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
    time::Duration,
};

use super::access::Counters;
use crate::system::cgroup;

/// The files in which cgroups of version 2 and 1 count disk traffic.
const DISK_FILES: [&str; 2] = ["io.stat", "blkio.throttle.io_service_bytes_recursive"];
const PAGE_BYTES: usize = 4096;

/// The files that hold the counters of one run.
#[derive(Clone, Debug)]
pub struct Meter {
    cpu: PathBuf,
    memory: PathBuf,
    /// Linux before 5.19 has none in cgroup v2.
    peak: Option<PathBuf>,
    /// Absent if it shares the node's network.
    network: Option<PathBuf>,
    /// Absent if nothing accounts for it.
    disk: Option<Disk>,
}

/// Where the disk traffic of a run is counted.
#[derive(Clone, Debug)]
enum Disk {
    /// In one of [`DISK_FILES`].
    Cgroup(PathBuf),
    /// For each process, because the driver `process` does not use the cgroup controller for disks.
    Processes,
}

impl Meter {
    /// For the processes in these cgroups, of version 1 or 2. `None` unless they account for both CPU and memory.
    #[must_use]
    pub(crate) fn of_processes(dirs: &[PathBuf]) -> Option<Self> {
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
            disk: Some(Disk::Processes),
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
        let meter = Self::of_processes(&[of("cpuacct")?, of("memory")?])?;
        let disk = of("blkio").and_then(|dir| {
            DISK_FILES.iter().map(|name| dir.join(name)).find(|path| path.exists())
        });

        let theirs = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
        let has_network = theirs != fs::read_link("/proc/self/ns/net").ok()?;
        let network = has_network.then(|| format!("/proc/{pid}/net/dev").into());
        Some(Self { network, disk: disk.map(Disk::Cgroup), ..meter })
    }

    /// A cgroup that has all processes of the run.
    pub(super) fn cgroup(&self) -> Option<&Path> {
        self.memory.parent()
    }

    /// The counters, without disk traffic. `None` once its cgroups are gone.
    pub(crate) fn read(&self, buffer: &mut Vec<u8>) -> Option<Counters> {
        let cpu = text(&self.cpu, buffer)?;
        let cpu = match number(cpu) {
            Some(nanos) => Duration::from_nanos(nanos),
            None => Duration::from_micros(cgroup::field(cpu, "usage_usec")?),
        };
        let memory_bytes = number(text(&self.memory, buffer)?)?;
        let network = self.network.as_ref().and_then(|path| traffic(text(path, buffer)?));
        Some(Counters { cpu, memory_bytes, network, disk: None })
    }

    /// The most memory that the run has ever used.
    pub(crate) fn peak_bytes(&self, buffer: &mut Vec<u8>) -> Option<u64> {
        number(text(self.peak.as_ref()?, buffer)?)
    }

    /// Bytes read from and written to disks.
    pub(crate) fn disk(&self, buffer: &mut Vec<u8>) -> Option<(u64, u64)> {
        match self.disk.as_ref()? {
            Disk::Cgroup(path) => text(path, buffer).map(disk_of_cgroup),
            Disk::Processes => {
                disk_of_processes(cgroup::members(&[self.cgroup()?.to_owned()]), buffer)
            }
        }
    }
}

/// The start of a kernel's file, in one read: a page holds 30 network interfaces. A file that fills it is read whole.
fn text<'a>(path: &Path, buffer: &'a mut Vec<u8>) -> Option<&'a str> {
    buffer.resize(PAGE_BYTES, 0);
    let mut file = File::open(path).ok()?;
    let mut length = file.read(buffer).ok()?;
    if length == PAGE_BYTES {
        length += file.read_to_end(buffer).ok()?;
    }
    str::from_utf8(&buffer[..length]).ok()
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Bytes read and written on all devices. Version 2 has a line `8:0 rbytes=1 wbytes=2 …` for each, and version 1 has
/// lines `8:0 Read 1` and `8:0 Write 2`.
fn disk_of_cgroup(text: &str) -> (u64, u64) {
    let words = Vec::from_iter(text.split([' ', '=', '\n']));
    let sum = |keys: [&str; 2]| {
        let pairs = words.windows(2).filter(|pair| keys.contains(&pair[0]));
        pairs.filter_map(|pair| number(pair[1])).sum::<u64>()
    };
    (sum(["rbytes", "Read"]), sum(["wbytes", "Write"]))
}

/// Bytes read and written by these processes, and by the children that they have reaped.
pub(super) fn disk_of_processes(
    pids: impl IntoIterator<Item = u32>,
    buffer: &mut Vec<u8>,
) -> Option<(u64, u64)> {
    let of_process = |pid: u32| {
        let text = text(Path::new(&format!("/proc/{pid}/io")), buffer)?;
        cgroup::field(text, "read_bytes:").zip(cgroup::field(text, "write_bytes:"))
    };
    pids.into_iter().filter_map(of_process).reduce(|a, b| (a.0 + b.0, a.1 + b.1))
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
        let meter = Meter::of_processes(&[dir.path().into()])?;
        let counters = meter.read(&mut Vec::new())?;
        Some((counters.cpu.as_micros(), counters.memory_bytes, meter.peak_bytes(&mut Vec::new())))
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
    fn disk_traffic_is_added_up_over_devices_in_both_versions() {
        let unified = "8:0 rbytes=10 wbytes=20 rios=1 wios=1 dbytes=7 dios=1\n8:16 rbytes=1 wbytes=2 rios=1\n";
        assert_eq!(disk_of_cgroup(unified), (11, 22));
        assert_eq!(disk_of_cgroup(""), (0, 0));

        // More than a page, as on a machine with many loop devices.
        let file = tempfile::NamedTempFile::new().unwrap();
        let device = "7:0 Read 1\n7:0 Write 2\n7:0 Sync 3\n7:0 Async 0\n7:0 Total 3\n";
        fs::write(&file, device.repeat(100) + "Total 300\n").unwrap();
        assert_eq!(text(file.path(), &mut Vec::new()).map(disk_of_cgroup), Some((100, 200)));
    }

    #[test]
    fn loopback_traffic_is_not_counted() {
        let text = "Inter-| Receive\n face |bytes\n    lo: 9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n  \
                    eth0: 10 1 0 0 0 0 0 0 20 1 0 0 0 0 0 0\n  eth1:1 1 0 0 0 0 0 0 2 1 0 0 0 0 0 0\n";
        assert_eq!(traffic(text), Some((11, 22)));
    }
}
