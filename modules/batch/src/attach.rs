//! Tasks whose standard streams belong to a client, as those of `palisade run`.

use palisade_contract::{
    Context, Error, MethodContext, Resource, Result,
    instance_options::{Task, with_settings},
    node::{InstanceSpec, Node},
    ports::Demand,
};
use palisade_jobs::StepLog;
use palisade_node_config::instance::Attach;
use palisade_state::{View, json::from_value};
use palisade_workloads::spec::WorkloadSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Why a task for which [`lacks_driver`] is true fails.
pub(crate) const NO_DRIVER: &str = "its driver cannot deliver its output to a client; run it with \
    `palisade run --no-wait` and read its log";

/// What a client that attaches to a task gets besides its standard output and standard error.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct AttachSpec {
    /// The client sends the task's standard input. Default: the input is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) stdin: bool,
}

impl AttachSpec {
    /// Makes an instance wait for its client, and keeps it from drivers that would not.
    pub(crate) fn apply(
        self,
        spec: &WorkloadSpec,
        (instance, options): (&mut InstanceSpec, &mut Task),
        demand: &mut Demand,
    ) {
        options.settings.attach = Some(if self.stdin { Attach::All } else { Attach::Output });
        let driver = with_settings(&spec.driver);
        // Capabilities follow the driver's name.
        demand.driver = demand.driver.replacen(&instance.driver, &driver, 1);
        instance.driver = driver;
    }
}

/// Whether a task has nodes to choose from, but its driver would wait for a client on none of them.
pub(crate) fn lacks_driver(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<bool> {
    let needed = with_settings(&spec.driver);
    let offers = |node: &Node, driver: &str| node.capabilities().has_driver(driver);
    let includes = &spec.placement.includes;
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| {
        node.pool == spec.pool
            && (includes.is_empty() || includes.contains(&node.name))
            && offers(node, &spec.driver)
    });
    Ok(!nodes.is_empty() && !nodes.iter().any(|node| offers(node, &needed)))
}

/// `RUN-3`: what a client gets is data, such as a database dump, and not a log.
pub(crate) fn guard_log(cx: &MethodContext, view: &View, log: &StepLog<'_>) -> Result<()> {
    let (position, _): (usize, u32) = from_value(log.input).map_err(Error::internal)?;
    if log.data["steps"][position]["attach"].is_null() {
        return Ok(());
    }
    let any_job = Resource::of_tenant("job", "", log.tenant);
    cx.context.ports.access.get()?.authorize(view, &cx.principal, "compute:jobs:run", &any_job)
}
