//! Upgrades agents in waves.

/// The module.
pub struct RolloutModule;

impl palisade_contract::Module for RolloutModule {
    fn name(&self) -> &'static str {
        "rollout"
    }
}
