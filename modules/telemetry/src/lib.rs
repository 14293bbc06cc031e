//! The telemetry module: rules that set agents' log level and metrics address, and how they keep and ship
//! instances' logs, through the `telemetry` section of each node's spec.

mod cli;
mod effects;
mod logs;
mod methods;
mod rules;
#[cfg(test)]
mod tests;
mod wake;

use std::sync::Arc;

use palisade_contract::{
    Catalog, Context, Method, Module, Reconciler, Result, SecretRef, cli::CliGroup, node::Node,
    node_spec::NodeSpecPart, secrets::SecretUsers,
};
use palisade_state::{Declared, Tx, View};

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
        let actions = vec![methods::READ, methods::WRITE, logs::SHIP];
        Catalog { actions, resource_types: vec!["telemetry"] }
    }

    fn credential_of(
        &self,
        view: &View,
        tenant: &str,
        secret: &SecretRef,
    ) -> Result<Option<String>> {
        Ok(self.secret_users(&mut Tx::new(view.clone()), tenant, secret)?.by.pop_first())
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        if tenant.is_empty() { logs::secret_users(tx, secret) } else { Ok(SecretUsers::default()) }
    }

    fn node_spec(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let rules = rules::Rules::read(view)?;
        let (mut settings, _) = rules.resolve(node);
        settings.log_shipping = logs::for_agent(cx, view, &settings)?;
        let section = serde_json::to_value(settings).and_then(serde_json::from_value);
        let telemetry = section.map_err(palisade_contract::Error::internal)?;
        Ok(NodeSpecPart { telemetry, ..NodeSpecPart::default() })
    }
}
