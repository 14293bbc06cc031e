//! The fields of a method's input, as its JSON Schema has them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use schemars::{SchemaGenerator, generate::SchemaSettings};
use serde_json::Value;

use crate::method::Method;

/// The maximum depth to which schemas are inspected, because they may be recursive.
pub const NESTING_MAX: usize = 16;

/// Resolves a schema if it is a reference.
#[must_use]
pub fn resolve<'a>(schema: &'a Value, definitions: &'a Value) -> &'a Value {
    schema
        .get("$ref")
        .and_then(Value::as_str)
        .and_then(|target| definitions.get(target.rsplit('/').next()?))
        .unwrap_or(schema)
}

/// Visits each field with its name, its schema and the definitions that schema may refer to.
pub fn visit(method: &Method, visit: &mut dyn FnMut(&str, &Value, &Value)) {
    let (schema, definitions) = generate(method);
    properties(&schema, &definitions, 0, visit);
}

/// The schema of a method's input, and the definitions that it may refer to.
fn generate(method: &Method) -> (Value, Value) {
    let mut generator: SchemaGenerator = SchemaSettings::draft2020_12().into_generator();
    let schema = (method.input)(&mut generator).to_value();
    (schema, Value::Object(generator.take_definitions(true)))
}

/// What the registry and the server need to know about an input type.
struct Summary {
    kinds: BTreeMap<String, FieldKind>,
    open_type: Option<String>,
}

impl Summary {
    /// A start asks several times for each method, and the schema of a workload spec is large. So each input type is
    /// summarised once in a process. The address of the function that generates its schema identifies it.
    fn of(method: &Method) -> Arc<Self> {
        static KNOWN: Mutex<BTreeMap<usize, Arc<Summary>>> = Mutex::new(BTreeMap::new());
        let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        known.entry(method.input as usize).or_insert_with(|| Arc::new(Self::new(method))).clone()
    }

    fn new(method: &Method) -> Self {
        let (schema, definitions) = generate(method);
        let mut kinds = BTreeMap::new();
        properties(&schema, &definitions, 0, &mut |name, schema, definitions| {
            kinds.insert(name.to_owned(), kind(schema, definitions, 0).unwrap_or(FieldKind::Text));
        });

        let is_open = |schema: &Value| {
            let says = |word: &&str| schema.get(word).is_some();
            schema["type"] == "object"
                && !["additionalProperties", "unevaluatedProperties"].iter().any(says)
        };
        let mut types = definitions.as_object().into_iter().flatten();
        let open_type = types.find(|(_, schema)| is_open(schema)).map(|(name, _)| name.clone());
        Self { kinds, open_type }
    }
}

/// The names of all fields.
#[must_use]
pub fn names(method: &Method) -> BTreeSet<String> {
    Summary::of(method).kinds.keys().cloned().collect()
}

/// The type as which a path or query parameter is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldKind {
    /// Text, unchanged.
    Text,
    /// A whole number.
    Integer,
    /// A number.
    Number,
    /// `true` or `false`.
    Boolean,
    /// A list of strings, given by repeating the parameter.
    List,
}

impl FieldKind {
    /// Parses a parameter. Invalid text stays a string, so that validation rejects it with its pointer.
    #[must_use]
    pub fn read(self, text: &str) -> Value {
        let read = match self {
            Self::Text => None,
            Self::Integer => text
                .parse::<u64>()
                .map(Value::from)
                .or_else(|_| text.parse::<i64>().map(Value::from))
                .ok(),
            Self::Number => text.parse::<f64>().ok().map(Value::from),
            Self::Boolean => match text {
                "true" | "" => Some(Value::Bool(true)),
                "false" => Some(Value::Bool(false)),
                _ => None,
            },
            Self::List => Some(Value::Array(vec![Value::String(text.to_owned())])),
        };
        read.unwrap_or_else(|| Value::String(text.to_owned()))
    }
}

/// The type of each field.
#[must_use]
pub fn kinds(method: &Method) -> BTreeMap<String, FieldKind> {
    Summary::of(method).kinds.clone()
}

fn kind(schema: &Value, definitions: &Value, depth: usize) -> Option<FieldKind> {
    if depth > NESTING_MAX {
        return None;
    }
    let schema = resolve(schema, definitions);
    let of_type = |name: &str| match name {
        "string" => Some(FieldKind::Text),
        "integer" => Some(FieldKind::Integer),
        "number" => Some(FieldKind::Number),
        "boolean" => Some(FieldKind::Boolean),
        "array" => Some(FieldKind::List),
        _ => None,
    };
    match schema.get("type") {
        Some(Value::String(name)) => of_type(name),
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).find_map(of_type),
        _ => ["anyOf", "oneOf", "allOf"]
            .iter()
            .filter_map(|part| schema.get(part)?.as_array())
            .flatten()
            .find_map(|of| kind(of, definitions, depth + 1)),
    }
}

/// The name of a type in the input that would ignore unknown fields, if any.
pub(crate) fn open_type(method: &Method) -> Option<String> {
    Summary::of(method).open_type.clone()
}

/// Visits the properties of an object schema, including those of its subschemas.
fn properties(
    schema: &Value,
    definitions: &Value,
    depth: usize,
    visit: &mut dyn FnMut(&str, &Value, &Value),
) {
    if depth > NESTING_MAX {
        return;
    }
    let schema = resolve(schema, definitions);
    for (name, of) in schema.get("properties").and_then(Value::as_object).into_iter().flatten() {
        visit(name, of, definitions);
    }
    for part in ["allOf", "anyOf", "oneOf"] {
        for of in schema.get(part).and_then(Value::as_array).into_iter().flatten() {
            properties(of, definitions, depth + 1, visit);
        }
    }
}
