//! The instances that this module puts into node specs. They reserve no capacity.

use std::collections::BTreeMap;

use palisade_contract::{
    Error, InstanceId, Result,
    node::{InstanceSpec, RestartMode, RestartPolicy, Wanted},
};
use serde::Serialize;

use crate::digest;

pub(crate) const DRIVER: &str = "process";

/// No minted id has this character after its prefix.
const MARK: &str = "_b";

/// An id that depends only on `identity`.
pub(crate) fn id(identity: &impl Serialize) -> Result<InstanceId> {
    let text = format!("{}{MARK}{:.25}", InstanceId::PREFIX, digest(identity)?);
    InstanceId::parse(&text).ok_or_else(|| Error::internal(format!("{text} is not an instance id")))
}

pub(crate) fn is_ours(id: &InstanceId) -> bool {
    id.as_str().strip_prefix(InstanceId::PREFIX).is_some_and(|rest| rest.starts_with(MARK))
}

/// A process that is always restarted, with the defaults of a workload.
pub(crate) fn spec(id: InstanceId, bundle: &str, name: &str, command: Vec<String>) -> InstanceSpec {
    InstanceSpec {
        id,
        name: format!("{bundle}.{name}"),
        workload: bundle.to_owned(),
        spec_version: 1,
        wanted: Wanted::Up,
        driver: DRIVER.to_owned(),
        command,
        env: BTreeMap::new(),
        secret_env: BTreeMap::new(),
        working_dir: String::new(),
        user: String::new(),
        resources: Default::default(),
        ports: BTreeMap::new(),
        health: None,
        restart: RestartPolicy {
            mode: RestartMode::Always,
            backoff_initial_ms: 500,
            backoff_max_ms: 60_000,
            crash_loop_threshold: 5,
            crash_loop_window_ms: 600_000,
        },
        stop_signal: "SIGTERM".to_owned(),
        stop_grace_ms: 10_000,
        labels: BTreeMap::new(),
        files: BTreeMap::new(),
        fence: Default::default(),
    }
}
