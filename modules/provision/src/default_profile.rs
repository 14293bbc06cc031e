//! The profile that Palisade ships.

use palisade_contract::Module;
use serde_json::{Value, json};

/// The module that ships the profile `default-worker`.
#[derive(Debug, Default)]
pub struct DefaultProfile;

impl Module for DefaultProfile {
    fn name(&self) -> &'static str {
        "default-profile"
    }

    /// It names no disk, so it erases nothing on a machine that has several.
    fn profiles(&self) -> Vec<Value> {
        vec![json!({"name": "default-worker", "image": "worker", "labels": {"role": "worker"}})]
    }
}
