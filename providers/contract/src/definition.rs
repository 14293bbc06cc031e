//! What an adapter declares about itself, and the checks at its registration.

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{Code, Error, Extension, Result};

use crate::{Field, FieldKind, Kind, Provider};

/// The extension kind of adapters.
pub const EXTENSION_KIND: &str = "provider";

/// The capabilities that Palisade knows. An adapter may declare others.
pub mod capability {
    /// `list` works.
    pub const LIST: &str = "list";
    /// `power` works.
    pub const POWER: &str = "power";
    /// `get` reports whether a machine is powered on.
    pub const POWER_STATE: &str = "power-state";
    /// `reinstall` works.
    pub const REINSTALL: &str = "reinstall";
    /// `rescue` works.
    pub const RESCUE: &str = "rescue";
    /// `identify` and `bootstrap` work.
    pub const BOOTSTRAP: &str = "bootstrap";
    /// `inspect` works.
    pub const ADOPT: &str = "adopt";
    /// `assign_floating_ip` works.
    pub const FLOATING_IP: &str = "floating-ip";
}

/// The declaration of an adapter.
#[derive(Clone, Debug)]
pub struct Definition {
    /// Lower-case letters, digits and hyphens, starting with a letter; at most 64.
    pub id: &'static str,
    /// A version such as `1.0.0`.
    pub version: &'static str,
    /// The kinds of machines, each once.
    pub provides: &'static [Kind],
    /// The settings of an account.
    pub config: Vec<Field>,
    /// See [`capability`].
    pub capabilities: &'static [&'static str],
    /// The default request budget of an account. Leave a margin below the API's limit for other tools.
    pub requests_per_hour: u32,
}

impl Definition {
    /// Whether it declares a capability.
    #[must_use]
    pub fn can(&self, capability: &str) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Checks the declaration.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, naming the field and its rule.
    pub fn check(&self) -> Result<()> {
        let is_id_byte = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let is_id = self.id.len() <= 64
            && self.id.starts_with(|c: char| c.is_ascii_lowercase())
            && self.id.bytes().all(is_id_byte);
        let numbers = self.version.split('-').next().unwrap_or_default().split('.');
        let is_version = numbers.map(|n| n.parse::<u32>().is_ok()).eq([true; 3]);
        let has_kinds = match self.provides {
            [_] => true,
            [one, other] => one != other,
            _ => false,
        };
        let mut names = BTreeSet::new();
        let has_fields = self.config.iter().all(|field| {
            let is_valid =
                |value| field.kind != FieldKind::Secret && field.problem(value).is_none();
            names.insert(field.name) && !field.name.is_empty() && field.default.iter().all(is_valid)
        });
        let has_capabilities = self.capabilities.iter().all(|name| (1..=64).contains(&name.len()));
        let rules = [
            (
                is_id,
                "id must be at most 64 lower-case letters, digits and hyphens, starting with a letter",
            ),
            (is_version, "version must look like 1.0.0"),
            (has_kinds, "provides must list vps, metal or both, each once"),
            (has_fields, "config must have unique names and valid defaults, and no default secret"),
            (has_capabilities, "capabilities must have 1 to 64 characters each"),
            (self.requests_per_hour > 0, "requests_per_hour must be positive"),
        ];
        match rules.into_iter().find(|(holds, _)| !holds) {
            None => Ok(()),
            Some((_, rule)) => {
                Err(Error::new(Code::InvalidConfig, format!("provider {:?}: {rule}", self.id)))
            }
        }
    }
}

/// The extension that registers an adapter. A replica checks its definition at startup.
#[must_use]
pub fn extension(provider: Arc<dyn Provider>) -> Extension {
    let Definition { id, version, .. } = provider.definition();
    Extension::new::<dyn Provider>(EXTENSION_KIND, id, version, provider)
}
