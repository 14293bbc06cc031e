//! Sets the log level and metrics address of agents.

/// The module.
pub struct TelemetryModule;

impl palisade_contract::Module for TelemetryModule {
    fn name(&self) -> &'static str {
        "telemetry"
    }
}
