//! Installs images on physical machines.

/// The module.
pub struct ProvisionModule;

impl palisade_contract::Module for ProvisionModule {
    fn name(&self) -> &'static str {
        "provision"
    }
}
