//! Physical machines and their power.

/// The module.
pub struct MetalModule;

impl palisade_contract::Module for MetalModule {
    fn name(&self) -> &'static str {
        "metal"
    }
}
