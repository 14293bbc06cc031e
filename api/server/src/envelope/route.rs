//! Methods with their REST bindings and the types of their fields.

use std::{collections::BTreeMap, sync::OnceLock};

pub use palisade_contract::fields::FieldKind;
use palisade_contract::{Binding, Method, Registry, fields, registry::binding_of};

use crate::lists::Known;

/// A method and its REST binding.
#[derive(Debug)]
pub struct Route {
    /// `group.name`; a plugin's is `<plugin>:group.name`.
    pub id: String,
    /// The method.
    pub method: Method,
    /// Its REST binding.
    pub binding: Binding,
    /// The fields of its input.
    pub fields: BTreeMap<String, FieldKind>,
    known: OnceLock<Known>,
}

impl Route {
    /// Creates a route.
    #[must_use]
    pub fn new(id: String, method: Method, binding: Binding) -> Self {
        let fields = fields::kinds(&method);
        Self { id, method, binding, fields, known: OnceLock::new() }
    }

    /// The fields that its records can have, when it is a list.
    pub(crate) fn known(&self) -> &Known {
        self.known.get_or_init(|| Known::of(&self.method))
    }

    /// Whether its records can have text in this field, when it is a list.
    #[must_use]
    pub fn has_text(&self, field: &str) -> bool {
        crate::lists::Filter::read(&format!("{field} ~ text"), self.known()).is_ok()
    }

    /// The names of the parameters in its path, in order.
    pub fn parameters(&self) -> impl Iterator<Item = &str> {
        self.binding.parameters()
    }
}

/// The methods of all modules, in order.
pub(crate) fn routes(registry: &Registry) -> Vec<Route> {
    let mut routes = vec![];
    for module in registry.modules() {
        for method in module.methods() {
            let id = match module.plugin() {
                Some(plugin) => format!("{plugin}:{}", method.full_name()),
                None => method.full_name(),
            };
            let binding = binding_of(&**module, &method);
            routes.push(Route::new(id, super::settings::guard(method), binding));
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_contract::{Check, MethodContext};
    use palisade_state::View;
    use schemars::JsonSchema;
    use serde::Deserialize;
    use serde_json::Value;

    #[derive(Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    #[expect(dead_code, reason = "a shape")]
    struct Input {
        node: palisade_contract::NodeId,
        tail_lines: Option<u32>,
        follow: bool,
        tags: Vec<String>,
    }

    impl Check for Input {}

    #[test]
    fn texts_are_read_as_the_schema_says() {
        let handler = |_: &MethodContext, _: &View, _: Input| Ok(String::new());
        let fields = fields::kinds(&Method::query("a", "b", "compute:a:read", handler));
        assert_eq!(fields["node"], FieldKind::Text);
        assert_eq!(fields["tailLines"], FieldKind::Integer);
        assert_eq!(fields["follow"], FieldKind::Boolean);
        assert_eq!(fields["tags"], FieldKind::List);
        assert_eq!(FieldKind::Integer.read("7"), Value::from(7));
        assert_eq!(FieldKind::Integer.read("x"), Value::from("x"));
    }
}
