//! The limits that a pool gives to instances without their own. They reserve nothing.

use palisade_contract::{Problems, Result, node::InstanceResources, ports::Demand};
use palisade_scheduler::placement::{cpumem, size};
use palisade_state::View;
use serde_json::Value;

use super::Policy;
use crate::request;

/// The least that cgroups enforce.
const CPU_MILLI_MIN: u64 = 10;
/// The least that Docker accepts.
const MEMORY_BYTES_MIN: u64 = 6 << 20;

/// A policy's default limits, parsed.
#[derive(Default)]
pub(super) struct DefaultLimits {
    cpu_milli: Option<u64>,
    memory_bytes: Option<u64>,
}

impl DefaultLimits {
    /// Reads them, and notes their problems below `at`.
    pub(super) fn of(policy: &Policy, at: &str, problems: &mut Problems) -> Self {
        let mut limits = Self::default();
        match policy.default_cpu_limit.as_ref().map(parse_cpus).transpose() {
            Ok(milli) => limits.cpu_milli = milli,
            Err(why) => problems.add(format!("{at}/defaultCpuLimit"), why),
        }
        match policy.default_memory_limit.as_ref().map(parse_memory).transpose() {
            Ok(bytes) => limits.memory_bytes = bytes,
            Err(why) => problems.add(format!("{at}/defaultMemoryLimit"), why),
        }
        limits
    }
}

fn parse_cpus(value: &Value) -> Result<u64, String> {
    let milli = size::parse_cpus(value)?;
    if milli < CPU_MILLI_MIN {
        return Err("must be at least 0.01; leave it out for no limit".to_owned());
    }
    Ok(milli)
}

fn parse_memory(value: &Value) -> Result<u64, String> {
    let bytes = size::parse_bytes(value)?;
    if bytes < MEMORY_BYTES_MIN {
        return Err("must be at least 6MiB; leave it out for no limit".to_owned());
    }
    Ok(bytes)
}

/// The requests and limits of a demand, with its pool's default for each limit that it lacks.
pub(crate) fn effective_limits(view: &View, demand: &Demand) -> Result<InstanceResources> {
    let (own, mut problems) = request::limits(demand);
    let defaults = DefaultLimits::of(&super::policy(view, &demand.pool)?, "/policy", &mut problems);
    problems.into_result()?;

    let mut limits = own.limits();
    // Pinned cores are a limit already.
    if let Some(milli) = defaults.cpu_milli
        && limits.cpu_limit_milli == 0
        && !cpumem::is_pinned(&demand.resources)
    {
        limits.cpu_limit_milli = milli.max(limits.cpu_request_milli);
    }
    if let Some(bytes) = defaults.memory_bytes
        && limits.memory_limit_bytes == 0
    {
        limits.memory_limit_bytes = bytes.max(limits.memory_request_bytes);
    }
    Ok(limits)
}
