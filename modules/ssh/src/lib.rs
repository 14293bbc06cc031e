//! Signs SSH certificates for nodes.

/// The module.
pub struct SshModule;

impl palisade_contract::Module for SshModule {
    fn name(&self) -> &'static str {
        "ssh"
    }
}
