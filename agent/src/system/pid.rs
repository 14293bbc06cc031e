//! Identifies processes safely against pid reuse, by pid, start time and boot id.
//!
//! # Invariants
//! - `AGENT-2` A signal goes only to a process that still is the one that was recorded.

use std::{fs, io, os::fd::OwnedFd, sync::OnceLock, time::Duration};

use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open, pidfd_send_signal};

use crate::system::ignoring;

/// One process of one boot.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ProcessId {
    /// The process id.
    pub(crate) pid: u32,
    /// Field 22 of `/proc/<pid>/stat`: clock ticks from boot to its start.
    pub(crate) start_ticks: u64,
    /// The kernel's boot id when it was started.
    pub(crate) boot_id: String,
}

impl ProcessId {
    /// Records a process that runs now.
    pub(crate) fn of(pid: u32) -> io::Result<Self> {
        Self::with_stat(pid, &Stat::read(pid)?)
    }

    pub(crate) fn with_stat(pid: u32, stat: &Stat) -> io::Result<Self> {
        Ok(Self { pid, start_ticks: stat.start_ticks, boot_id: boot_id()? })
    }

    /// Whether it is of this boot.
    pub(crate) fn this_boot(&self) -> bool {
        boot_id().is_ok_and(|now| now == self.boot_id)
    }

    /// Whether it still runs. Zombies do not. Process 1 is never a shim or workload: it can only have been recorded as
    /// the shim after adopting an orphaned launcher.
    pub(crate) fn alive(&self) -> bool {
        self.pid != 1
            && self.this_boot()
            && Stat::read(self.pid)
                .is_ok_and(|stat| stat.start_ticks == self.start_ticks && !stat.over())
    }

    /// Its age by a monotonic clock, if it started in this boot.
    pub(crate) fn age(&self) -> Duration {
        if !self.this_boot() {
            return Duration::ZERO;
        }
        let since_boot = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let since_boot = Duration::try_from(since_boot).unwrap_or_default();
        let ticks_hz = rustix::param::clock_ticks_per_second().max(1);
        since_boot
            .saturating_sub(Duration::from_millis(self.start_ticks.saturating_mul(1000) / ticks_hz))
    }

    fn rustix_pid(&self) -> Option<Pid> {
        i32::try_from(self.pid).ok().and_then(Pid::from_raw)
    }

    /// A descriptor that names exactly this process, or `None` when it is gone. It is opened
    /// first and verified afterwards, so the pid cannot be reused in between.
    pub(crate) fn open(&self) -> Option<OwnedFd> {
        let fd = pidfd_open(self.rustix_pid()?, PidfdFlags::empty()).ok()?;
        self.alive().then_some(fd)
    }

    /// Signals the process alone; `false` when it is gone.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<bool> {
        let Some(fd) = self.open() else { return Ok(false) };
        ignoring(rustix::io::Errno::SRCH, pidfd_send_signal(&fd, signal))
    }

    /// Signals the process and its group; `false` when it is gone.
    pub(crate) fn signal_group(&self, signal: Signal) -> io::Result<bool> {
        let (Some(fd), Some(pid)) = (self.open(), self.rustix_pid()) else { return Ok(false) };
        // It leads its group. While we hold it open and see it alive, no other group can have
        // its number.
        Ok(ignoring(rustix::io::Errno::SRCH, kill_process_group(pid, signal))?
            || ignoring(rustix::io::Errno::SRCH, pidfd_send_signal(&fd, signal))?)
    }
}

/// What is needed of `/proc/<pid>/stat`.
pub(crate) struct Stat {
    state: u8,
    pub(crate) ppid: u32,
    pub(crate) pgrp: u32,
    /// Including the children that it has reaped.
    pub(crate) cpu_ticks: u64,
    pub(crate) start_ticks: u64,
    pub(crate) rss_pages: u64,
}

impl Stat {
    pub(crate) fn read(pid: u32) -> io::Result<Self> {
        // The process's name is in it, and may be any bytes.
        let bytes = fs::read(format!("/proc/{pid}/stat"))?;
        Self::parse(&String::from_utf8_lossy(&bytes))
            .ok_or_else(|| io::Error::other("unexpected format of /proc/<pid>/stat"))
    }

    pub(crate) fn over(&self) -> bool {
        matches!(self.state, b'Z' | b'X' | b'x')
    }

    /// Whether a signal has stopped it.
    pub(crate) fn is_stopped(&self) -> bool {
        self.state == b'T'
    }

    /// Whether it has ended, or a signal or a debugger has stopped it.
    pub(crate) fn is_still(&self) -> bool {
        self.over() || matches!(self.state, b'T' | b't')
    }

    /// The name in parentheses may hold anything, also parentheses: fields begin after the last.
    fn parse(text: &str) -> Option<Self> {
        let rest = text.get(text.rfind(')')? + 1..)?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        let number = |field: usize| fields.get(field - 3).and_then(|text| text.parse::<u64>().ok());
        Some(Self {
            state: *fields.first()?.as_bytes().first()?,
            ppid: u32::try_from(number(4)?).ok()?,
            pgrp: u32::try_from(number(5)?).ok()?,
            cpu_ticks: number(14)? + number(15)? + number(16)? + number(17)?,
            start_ticks: number(22)?,
            rss_pages: number(24)?,
        })
    }
}

/// The kernel's boot id.
pub(crate) fn boot_id() -> io::Result<String> {
    static BOOT_ID: OnceLock<String> = OnceLock::new();
    if let Some(id) = BOOT_ID.get() {
        return Ok(id.clone());
    }
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(BOOT_ID.get_or_init(|| id.trim().to_owned()).clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_parentheses_does_not_shift_the_fields() {
        let text = "7 (a) S ) R) S 1 7 7 0 -1 4194304 1 2 3 4 11 22 0 0 20 0 1 0 987 1000 55 18446744073709551615 1";
        let stat = Stat::parse(text).unwrap();
        assert_eq!((stat.start_ticks, stat.cpu_ticks, stat.rss_pages), (987, 33, 55));
    }

    #[test]
    fn a_recycled_pid_is_not_the_process_and_gets_no_signal() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let real = ProcessId::of(child.id()).unwrap();
        let recycled = ProcessId { start_ticks: real.start_ticks - 1, ..real.clone() };
        assert!(!recycled.alive());
        assert!(!recycled.signal_group(Signal::KILL).unwrap());
        assert!(real.alive() && child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn the_first_process_is_no_living_shim() {
        assert!(!ProcessId::of(1).unwrap().alive());
    }

    #[test]
    fn a_process_of_another_boot_is_not_alive() {
        let me = ProcessId::of(std::process::id()).unwrap();
        assert!(me.alive());
        assert!(!ProcessId { boot_id: "another".into(), ..me }.alive());
    }
}
