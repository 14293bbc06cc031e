//! Hides the parts of an app's specs that can hold its settings, from callers who may not deploy the app.
//!
//! Specs stay as they are stored, so no service restarts for this.
//!
//! # Invariants
//! - `APP-15` No response that a caller reads has an app's commands or mounted files, unless that caller may deploy it.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{
    Code, Error, Method, MethodContext, Resource, Result, input::pointer_segment, method::Handler,
};
use serde_json::{Map, Value};

/// It stands for each hidden text.
const PLACEHOLDER: &str = "(hidden from those who may not deploy this app)";
const DEPLOY: &str = "compute:apps:deploy";
/// The fields of a spec that can hold settings. A task's `env` has only the names of their secrets.
const HIDDEN_FIELDS: [&str; 7] =
    ["command", "args", "files", "postStart", "preStop", "headers", "options"];
/// Within those, these say nothing about a value.
const SHOWN_FIELDS: [&str; 4] = ["mode", "secret", "user", "workingDir"];
/// Users choose the keys of these.
const MAPS: [&str; 3] = ["env", "labels", "links"];

/// Makes a method hide settings in its responses, or refuse an input that was copied from such a response.
pub(super) fn guard(mut method: Method) -> Method {
    // An app's document has no name in its specs.
    let is_document = method.full_name() == "apps.document";
    method.handler = match method.handler {
        Handler::Query(run) => Handler::Query(Arc::new(move |cx, view, input| {
            let mut reader = Reader::new(cx, &input);
            let is_denied = is_document && !reader.may_deploy(None, text(&input["app"]));
            Ok(reader.read(run(cx, view, input)?, is_denied))
        })),
        Handler::Read(run) => Handler::Read(Arc::new(move |cx, view, input| {
            let response = run(cx.clone(), view, input.clone());
            Box::pin(async move {
                let response = response.await?;
                Ok(Reader::new(&cx, &input).read(response, false))
            })
        })),
        Handler::Mutation(run) => Handler::Mutation(Arc::new(move |cx, tx, input| {
            refuse_placeholder(&input)?;
            run(cx, tx, input)
        })),
        other => other,
    };
    if let Some(list) = method.records.take() {
        method.records = Some(Arc::new(move |cx, view, input, after| {
            let mut reader = Reader::new(cx, &input);
            let records = list(cx, view, input, after)?;
            Ok(Box::new(records.map(move |record| Ok(reader.read(record?, false)))))
        }));
    }
    method
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The caller of one method.
struct Reader<'a> {
    cx: &'a MethodContext,
    /// The tenant that the call names.
    tenant: String,
    /// Whether it may deploy, by tenant and app.
    allowed: BTreeMap<(String, String), bool>,
}

impl<'a> Reader<'a> {
    fn new(cx: &'a MethodContext, input: &Value) -> Self {
        Self { cx, tenant: text(&input["tenant"]).to_owned(), allowed: BTreeMap::new() }
    }

    /// It asks the present state, also for a read of the past. A failure counts as a denial.
    fn may_deploy(&mut self, tenant: Option<&str>, app: &str) -> bool {
        let (cx, tenant) = (self.cx, tenant.unwrap_or(&self.tenant));
        *self.allowed.entry((tenant.to_owned(), app.to_owned())).or_insert_with(|| {
            let (view, resource) =
                (cx.context.store.view(), Resource::of_tenant("app", app, tenant));
            let access = cx.context.ports.access.get();
            access
                .and_then(|access| access.authorize(&view, &cx.principal, DEPLOY, &resource))
                .is_ok()
        })
    }

    fn read(&mut self, mut response: Value, is_denied: bool) -> Value {
        self.walk(&mut response, None, is_denied);
        response
    }

    /// `tenant` is that of the record around the value. `is_denied` says that the value is part of a hidden spec.
    fn walk(&mut self, value: &mut Value, tenant: Option<&str>, is_denied: bool) {
        match value {
            Value::Array(items) => {
                items.iter_mut().for_each(|item| self.walk(item, tenant, is_denied))
            }
            Value::Object(fields) => self.walk_fields(fields, tenant, is_denied),
            _ => {}
        }
    }

    fn walk_fields(
        &mut self,
        fields: &mut Map<String, Value>,
        outer: Option<&str>,
        is_denied: bool,
    ) {
        let own = fields.get("tenant").and_then(Value::as_str).filter(|own| !own.is_empty());
        let own = own.map(str::to_owned);
        let tenant = own.as_deref().or(outer);
        let app = fields.get("app").and_then(|app| app.get("name")?.as_str());
        let is_denied = is_denied || app.is_some_and(|app| !self.may_deploy(tenant, app));

        // A change in a record's history does not say whether that belongs to an app.
        let pointer = fields.get("pointer").and_then(Value::as_str).unwrap_or_default();
        let is_in_hidden = pointer.split('/').any(|part| HIDDEN_FIELDS.contains(&part));
        let is_denied_change = !pointer.is_empty() && !self.may_deploy(tenant, "");

        for (name, field) in fields.iter_mut().filter(|(name, _)| !MAPS.contains(&name.as_str())) {
            let is_changed = is_denied_change && (name == "before" || name == "after");
            let is_hidden =
                is_denied && HIDDEN_FIELDS.contains(&name.as_str()) && !field.is_string();
            if is_hidden || (is_changed && is_in_hidden) {
                hide(field);
            } else {
                self.walk(field, tenant, is_denied || is_changed);
            }
        }
    }
}

/// Keeps the shape of a value, so that clients can still read it.
fn hide(value: &mut Value) {
    match value {
        Value::String(text) => PLACEHOLDER.clone_into(text),
        Value::Array(items) => {
            items.iter_mut().for_each(hide);
            items.dedup();
        }
        Value::Object(fields) => {
            let hidden =
                fields.iter_mut().filter(|(name, _)| !SHOWN_FIELDS.contains(&name.as_str()));
            hidden.for_each(|(_, field)| hide(field));
        }
        _ => {}
    }
}

/// The pointer of a placeholder in a value.
fn find_placeholder(value: &Value) -> Option<String> {
    let below = |key: &str, part| {
        find_placeholder(part).map(|rest| format!("/{}{rest}", pointer_segment(key)))
    };
    match value {
        Value::String(text) => (text == PLACEHOLDER).then(String::new),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(at, item)| Some(format!("/{at}{}", find_placeholder(item)?))),
        Value::Object(fields) => fields.iter().find_map(|(key, field)| below(key, field)),
        _ => None,
    }
}

fn refuse_placeholder(input: &Value) -> Result<()> {
    let Some(pointer) = find_placeholder(input) else { return Ok(()) };
    let detail = format!("{pointer} has the placeholder of a hidden value");
    Err(Error::new(Code::InvalidInput, detail)
        .hint("read the spec again as someone who may deploy its app"))
}
