//! The build, and the standard `process_*` metrics of Prometheus client libraries, from `/proc`.

use std::{fs, io};

use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, getrlimit},
};

use crate::Samples;

/// Adds `palisade_build_info`. `role` is `replica` or `agent`.
pub fn build_info(samples: &mut Samples, role: &str, version: &str) {
    let labels = [("role", role), ("version", version), ("arch", std::env::consts::ARCH)];
    samples.gauge("palisade_build_info", "The running binary. Always 1.").add(&labels, 1.0);
}

/// Adds the metrics of this process.
///
/// # Errors
/// `/proc` cannot be read.
pub fn collect(samples: &mut Samples) -> io::Result<()> {
    let malformed = || io::Error::other("/proc has an unexpected format");
    let stat = fs::read_to_string("/proc/self/stat")?;
    // The second field is the program's name, which may contain spaces and parentheses.
    let fields: Vec<&str> =
        stat.rsplit_once(')').ok_or_else(malformed)?.1.split_ascii_whitespace().collect();
    // By their numbers in proc_pid_stat(5).
    let field = |number: usize| {
        fields.get(number - 3).and_then(|text| text.parse::<f64>().ok()).ok_or_else(malformed)
    };
    let booted = fs::read_to_string("/proc/stat")?;
    let booted = booted.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<f64>().ok());
    let hertz = clock_ticks_per_second() as f64;
    samples
        .counter("process_cpu_seconds", "User and system CPU time.")
        .set((field(14)? + field(15)?) / hertz);
    samples
        .gauge("process_start_time_seconds", "Start of the process, in Unix seconds.")
        .set(booted.ok_or_else(malformed)? + field(22)? / hertz);
    samples.gauge("process_threads", "Threads.").set(field(20)?);
    samples.gauge("process_virtual_memory_bytes", "Virtual memory.").set(field(23)?);
    samples
        .gauge("process_resident_memory_bytes", "Resident memory.")
        .set(field(24)? * page_size() as f64);
    // Listing them takes one more.
    let open = fs::read_dir("/proc/self/fd")?.count().saturating_sub(1);
    samples.gauge("process_open_fds", "Open file descriptors.").set(open as f64);
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    samples.gauge("process_max_fds", "The limit of open file descriptors.").set(limit as f64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_are_of_this_process() {
        let mut samples = Samples::default();
        collect(&mut samples).unwrap();
        let value = |name| samples.value(name, &[]).unwrap();
        let resident = value("process_resident_memory_bytes");
        assert!(1e5 < resident && resident < value("process_virtual_memory_bytes"));
        assert!((3.0..value("process_max_fds")).contains(&value("process_open_fds")));
        assert!((1.0..1000.0).contains(&value("process_threads")));
        assert!(value("process_start_time_seconds") > 1e9);
    }
}
