//! The telemetry module: rules that set the log level and the metrics address of agents, through the `telemetry`
//! section of each node's spec.

mod cli;
mod methods;
mod rules;
#[cfg(test)]
mod tests;
mod wake;

use std::sync::Arc;

use palisade_contract::{
    Catalog, Context, Method, Module, Reconciler, Result, cli::CliGroup, node::Node,
    node_spec::NodeSpecPart,
};
use palisade_state::{Declared, View};

/// The module.
pub struct TelemetryModule;

impl Module for TelemetryModule {
    fn name(&self) -> &'static str {
        "telemetry"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![rules::RULES.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(wake::FanOut)]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec![methods::READ, methods::WRITE], resource_types: vec!["telemetry"] }
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let rules = rules::Rules::read(view)?;
        let (settings, _) = rules.resolve(node);
        let section = serde_json::to_value(settings).and_then(serde_json::from_value);
        let telemetry = section.map_err(palisade_contract::Error::internal)?;
        Ok(NodeSpecPart { telemetry, ..NodeSpecPart::default() })
    }
}
