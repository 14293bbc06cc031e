//! Turns the arguments of a declared command into REST calls.

use std::path::{Path, PathBuf};

use palisade_client::Call;
use palisade_contract::{
    cli::ArgShape,
    fields::{self, FieldKind},
    scope::is_per_tenant,
};
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::{Bound, Invocation, args::id_of};
use crate::{
    document,
    kinds::owned,
    output::{Exit, Failure, Outcome},
};

/// The fields of a method's input.
pub(super) type Input = Map<String, Value>;

impl Invocation<'_> {
    /// The input of each call: one call, or one for each file or each value of an [`ArgShape::Each`] argument.
    pub(super) fn inputs(&self) -> Outcome<Vec<Input>> {
        let mut inputs = match self.given.try_get_many::<PathBuf>("file").ok().flatten() {
            Some(files) => files.map(|file| self.command.read(file)).collect::<Outcome<_>>()?,
            None => vec![Input::new()],
        };
        let has_several_files = inputs.len() > 1;
        for param in &self.command.params {
            let id = id_of(&param.field);
            let values: Vec<Value> = match param.shape {
                ArgShape::Switch => self.is_set(&id).then_some(true.into()).into_iter().collect(),
                _ => self.given.get_many(&id).into_iter().flatten().cloned().collect(),
            };
            if values.is_empty() {
                continue;
            }
            if has_several_files && matches!(param.shape, ArgShape::Positional | ArgShape::Each) {
                return Err(Failure::usage("a name cannot be combined with several files")
                    .hint("run the command once for each file"));
            }
            let values = if param.kind == FieldKind::List { vec![values.into()] } else { values };
            let with = |input: &Input, value: &Value| {
                let mut input = input.clone();
                set(&mut input, &param.field, value.clone());
                input
            };
            let all = inputs.iter().flat_map(|input| values.iter().map(|value| with(input, value)));
            inputs = all.collect();
        }
        inputs.into_iter().map(|input| self.checked(self.without_kind(input)?)).collect()
    }

    /// Accepts what `-o name` prints as the last path parameter: `kind/name` or `kind/tenant/name`. An empty tenant is
    /// the cluster.
    fn without_kind(&self, mut input: Input) -> Outcome<Input> {
        let Some(last) = self.command.binding.parameters().last() else { return Ok(input) };
        let text = |field| input.get(field).and_then(Value::as_str).map(str::to_owned);
        let (given, flag) = (text(last).unwrap_or_default(), text("tenant"));
        let kind = self.group.spec.name;
        let prefixed = given.strip_prefix(kind).and_then(|rest| rest.strip_prefix('/'));
        // The hand-written commands of a group split `TENANT/NAME` themselves, and all of them give the same errors.
        let is_split = self.group.spec.is_built_in && is_per_tenant(kind) && given.contains('/');
        let Some(mut name) = prefixed.or(is_split.then_some(given.as_str())) else {
            return Ok(input);
        };
        if last != "tenant" && fields::names(&self.command.method).contains("tenant") {
            let tenant;
            (tenant, name) = owned(name, flag.as_deref())?;
            input.extend(tenant.map(|tenant| ("tenant".to_owned(), tenant.into())));
        }
        input.insert(last.to_owned(), name.into());
        Ok(input)
    }

    fn checked(&self, input: Input) -> Outcome<Input> {
        let Some(check) = self.command.spec.check else { return Ok(input) };
        check(&Value::Object(input.clone())).map(|()| input).map_err(|error| Failure {
            hint: error.hint.map(Into::into),
            ..Failure::new(Exit::of(error.code), error.detail)
        })
    }

    /// The call for one input, with the flags that are not input fields.
    pub(super) fn call(&self, input: &Input) -> Outcome<Call> {
        let mut call = self.command.call(input.clone(), self.value::<PathBuf>("file").is_some())?;
        call = call.query_some("at", self.value::<String>("at")).dry_run(self.is_set("dry-run"));
        if self.is_set("local") {
            call = call.local();
        }
        if let Some(revision) = self.value("if-match") {
            call = call.if_match(revision);
        }
        Ok(call)
    }
}

impl Bound {
    /// Reads input fields from a file. A field that is text keeps what was written, even if it looks like a number.
    fn read(&self, file: &Path) -> Outcome<Input> {
        let document = document::read_object(file)?;
        let mut generator = SchemaSettings::draft2020_12().into_generator();
        let schema = (self.method.input)(&mut generator).to_value();
        let root = json!({ "$defs": generator.take_definitions(true) });
        Ok(match document.conform(&schema, &root) {
            Value::Object(fields) => fields,
            _ => Input::new(),
        })
    }

    /// Puts each field in the path, the query or the body. `SEC-10`: a file may hold a secret, which stays out of URLs.
    pub(super) fn call(&self, input: Input, is_from_file: bool) -> Outcome<Call> {
        Call::to(&self.binding, input, is_from_file).map_err(|name| {
            Failure::usage(format!("the input has no field {name}"))
                .hint(format!("add `{name}: ...` to the file given with -f"))
        })
    }
}

/// Sets a field that may be nested, such as `quotas/memory`.
fn set(input: &mut Input, field: &str, value: Value) {
    let Some((outer, rest)) = field.split_once('/') else {
        input.insert(field.to_owned(), value);
        return;
    };
    let mut inner = match input.remove(outer) {
        Some(Value::Object(inner)) => inner,
        _ => Input::new(),
    };
    set(&mut inner, rest, value);
    input.insert(outer.to_owned(), inner.into());
}
