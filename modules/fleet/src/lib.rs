//! Runs commands and reboots on many nodes.

/// The module.
pub struct FleetModule;

impl palisade_contract::Module for FleetModule {
    fn name(&self) -> &'static str {
        "fleet"
    }
}
