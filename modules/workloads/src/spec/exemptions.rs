//! What a spec keeps from a release whose defaults were less strict.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::WorkloadSpec;

/// A default of Palisade 0.7.0 that a workload keeps until a deploy changes that setting.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Exemption {
    /// Its processes run as the agent's user unless they name one, and need no node's permission to be root.
    Root,
    /// It does not get its tenant's default limits.
    NoLimits,
    /// The ports that only its routes need are open to every client of its node.
    NodePorts,
}

impl WorkloadSpec {
    /// Whether it keeps this default of 0.7.0. A spec that an earlier release stored keeps all of them.
    ///
    /// Ask a stored or an admitted spec: what a caller has sent means nothing until admission has replaced it.
    #[must_use]
    pub fn is_exempt(&self, exemption: Exemption) -> bool {
        self.exemptions.as_ref().is_none_or(|kept| kept.contains(&exemption))
    }
}
