//! Expands `${NAME}` and `${secret:name}`. What a reference expands to is never expanded again.

use std::{cell::Cell, collections::BTreeMap};

use palisade_node_config::wire::referenced_secret;
use palisade_proto::agent::SecretUse;
use palisade_values::template::{self, Part, port_variable};

use super::Secrets;
use crate::driver::{Problem, SecretValue, Start, given_secrets::arg_key};

/// The longest result. A short template can name a large secret many times.
const BYTES_MAX: usize = 4 << 20;
/// All results of one instance together.
const TOTAL_BYTES_MAX: usize = 16 << 20;

/// The values of one instance's references.
pub(super) struct Expander {
    variables: BTreeMap<String, String>,
    secrets: Secrets,
    /// Bytes of the results so far.
    total: Cell<usize>,
}

impl Expander {
    /// Takes the secrets that are only for references out of `start`. A container's driver keeps them, because it must
    /// mask them in the engine's errors.
    pub(super) fn take_from(start: &mut Start, address: &str) -> Self {
        let spec = &mut start.spec;
        spec.secret_env.retain(|key, _| referenced_secret(key).is_none());
        let referenced = start
            .secrets
            .iter()
            .filter_map(|(key, value)| Some((referenced_secret(key)?.to_owned(), value.clone())));
        let secrets = referenced.collect();
        if spec.container.is_none() {
            start.secrets.retain(|key, _| referenced_secret(key).is_none());
        }
        let number = spec.name.rsplit('-').next().unwrap_or_default();
        let fixed = [
            ("PALISADE_ADDRESS", address),
            ("PALISADE_NODE", &start.node),
            ("PALISADE_INSTANCE", palisade_node_config::instance::instance_of(&spec.id)),
            ("PALISADE_INSTANCE_NAME", &spec.name),
            ("PALISADE_INSTANCE_NUMBER", number),
            ("PALISADE_WORKLOAD", &spec.workload),
        ];
        let mut variables: BTreeMap<String, String> =
            fixed.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        for port in &spec.ports {
            let mapped =
                spec.container.as_ref().and_then(|container| container.ports.get(&port.name));
            let (name, inner) =
                (port_variable(&port.name), mapped.unwrap_or(&port.port).to_string());
            if spec.ports.len() == 1 {
                variables.insert("PORT".to_owned(), inner.clone());
            }
            variables.insert(format!("HOST_{name}"), port.port.to_string());
            variables.insert(name, inner);
        }
        Self { variables, secrets, total: Cell::new(0) }
    }

    /// The expanded text, and whether it holds a secret.
    pub(super) fn bytes(&self, text: &str) -> Result<(Vec<u8>, bool), Problem> {
        let invalid = |why: String| Problem::new("INVALID_SPEC", format!("a template {why}"));
        let unknown = |name: &str| invalid(format!("refers to `{name}`, which is not defined"));
        let (mut bytes, mut is_secret) = (Vec::new(), false);
        for part in template::parse(text).map_err(invalid)? {
            bytes.extend_from_slice(match part {
                Part::Text(text) => text.as_bytes(),
                Part::Variable(name) => {
                    self.variables.get(name).ok_or_else(|| unknown(name))?.as_bytes()
                }
                Part::Secret(name) => {
                    is_secret = true;
                    self.secrets.get(name).ok_or_else(|| unknown(name))?.reveal()
                }
            });
            if bytes.len() > BYTES_MAX {
                return Err(invalid(format!("expands to more than {BYTES_MAX} bytes")));
            }
        }
        self.total.set(self.total.get() + bytes.len());
        if self.total.get() > TOTAL_BYTES_MAX {
            return Err(invalid(format!(
                "and those before it expand to more than {TOTAL_BYTES_MAX} bytes"
            )));
        }
        Ok((bytes, is_secret))
    }

    fn text(&self, text: &str, place: &str) -> Result<(String, bool), Problem> {
        let (bytes, is_secret) = self.bytes(text)?;
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let why = || format!("the secret in {place} is not text; put it into a file instead");
        Ok((text.ok_or_else(|| Problem::new("SECRET_NOT_USABLE", why()))?, is_secret))
    }

    /// `SEC-12`: a process's arguments and variables that hold a secret move to `start.secrets`.
    pub(super) fn command_and_env(&self, start: &mut Start) -> Result<(), Problem> {
        let spec = &mut start.spec;
        for (position, arg) in spec.command.iter_mut().enumerate() {
            let (text, is_secret) = self.text(arg, &format!("argument {position}"))?;
            if is_secret && spec.container.is_none() {
                start.secrets.insert(arg_key(position), SecretValue::new(text.into_bytes()));
            } else {
                *arg = text;
            }
        }
        for (name, value) in std::mem::take(&mut spec.env) {
            let (text, is_secret) = self.text(&value, &format!("the variable {name}"))?;
            if is_secret {
                spec.secret_env.insert(name.clone(), SecretUse::default());
                start.secrets.insert(name, SecretValue::new(text.into_bytes()));
            } else {
                spec.env.insert(name, text);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_templates_of_an_instance_share_a_limit() {
        let secrets = Secrets::from([("s".to_owned(), SecretValue::new(vec![0; BYTES_MAX]))]);
        let expander = Expander { variables: BTreeMap::new(), secrets, total: Cell::new(0) };
        let expanded = (0..10).take_while(|_| expander.bytes("${secret:s}").is_ok());
        assert_eq!(expanded.count(), TOTAL_BYTES_MAX / BYTES_MAX);
    }
}
