//! The OpenAPI 3.1 document, generated from the method table.

mod portable;

use std::collections::BTreeMap;

use palisade_contract::{Code, Handler, Method, MethodKind, Registry, Verb};
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::{
    envelope::{self, Route},
    lists, problem,
    rest::{BASE, BYTES, http_method},
};

/// The document for all methods of a registry.
#[must_use]
pub fn document(registry: &Registry) -> Value {
    let mut routes = envelope::routes_of(registry);
    routes.sort_by(|a, b| a.id.cmp(&b.id));
    of_routes(routes.iter())
}

pub(crate) fn of_routes<'a>(routes: impl Iterator<Item = &'a Route>) -> Value {
    let mut generator = SchemaSettings::draft2020_12()
        .with(|settings| {
            settings.definitions_path = "/components/schemas".into();
            settings.meta_schema = None;
        })
        .into_generator();
    let mut paths: BTreeMap<String, Map<String, Value>> = BTreeMap::new();
    for route in routes {
        let input = (route.method.input)(&mut generator).to_value();
        let output = (route.method.output)(&mut generator).to_value();
        let verb = http_method(route.binding.verb).as_str().to_ascii_lowercase();
        let place = paths.entry(format!("{BASE}{}", route.binding.path)).or_default();
        place.insert(verb, operation(route, &input, &output, generator.definitions()));
    }
    let mut schemas = generator.take_definitions(true);
    schemas.insert("ProblemDocument".to_owned(), problem_schema());
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Palisade",
            "version": env!("CARGO_PKG_VERSION"),
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "security": [{ "token": [] }, { "certificate": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "parameters": parameters(),
            "responses": { "Problem": {
                "description": "An error. The `code` field identifies it.",
                "content": { problem::MEDIA_TYPE: {
                    "schema": { "$ref": "#/components/schemas/ProblemDocument" },
                } },
            } },
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "bearerFormat": "pal_…" },
                "certificate": { "type": "mutualTLS" },
            },
        },
    });
    portable::rewrite(&mut document);
    document
}

type Definitions = Map<String, Value>;

fn resolve<'a>(schema: &'a Value, definitions: &'a Definitions) -> &'a Value {
    schema
        .get("$ref")
        .and_then(Value::as_str)
        .and_then(|target| definitions.get(target.rsplit('/').next()?))
        .unwrap_or(schema)
}

fn operation(route: &Route, input: &Value, output: &Value, definitions: &Definitions) -> Value {
    let method = &route.method;
    let writes = matches!(method.kind, MethodKind::Mutation | MethodKind::Destructive);
    let in_path: Vec<&str> = route.parameters().collect();
    let resolved = resolve(input, definitions);
    let none = Map::new();
    let properties = resolved.get("properties").and_then(Value::as_object).unwrap_or(&none);
    let mut list = vec![];
    for name in &in_path {
        let schema = properties.get(*name).cloned().unwrap_or_else(|| json!({"type": "string"}));
        list.push(json!({"name": name, "in": "path", "required": true, "schema": schema}));
    }
    let has_body = matches!(route.binding.verb, Verb::Post | Verb::Put | Verb::Patch);
    let body = body_schema(input, resolved, &in_path);
    if !has_body {
        let required = resolved.get("required").and_then(Value::as_array);
        for (name, schema) in
            properties.iter().filter(|(name, _)| !in_path.contains(&name.as_str()))
        {
            let required = required.is_some_and(|r| r.contains(&Value::String(name.clone())));
            list.push(json!({"name": name, "in": "query", "required": required, "schema": schema}));
        }
    }
    let mut shared = vec!["requestId"];
    shared.extend(match (writes, &method.handler) {
        (true, Handler::Action(_)) => &["idempotencyKey", "dryRun"][..],
        (true, _) => &["idempotencyKey", "ifMatch", "dryRun"],
        (false, _) => &["consistency", "atRevision"],
    });
    if method.list {
        shared.push("filter");
        if !properties.contains_key("cursor") {
            shared.push("sort");
        }
        shared.extend(["limit", "cursor"].iter().filter(|name| !properties.contains_key(**name)));
    }
    shared.extend(method.past.then_some("at"));
    shared.extend(route.fields.contains_key("tenant").then_some("defaultTenant"));
    if method.watched.is_some() {
        shared.extend(["watch", "lastEventId", "lastEventIdHeader"]);
    }
    shared.extend(writes.then_some("allow"));
    list.extend(shared.iter().map(|n| json!({"$ref": format!("#/components/parameters/{n}")})));
    let mut operation = json!({
        "operationId": route.id,
        "summary": method.summary,
        "tags": [method.group],
        "x-palisade-action": method.action,
        "parameters": list,
        "responses": {
            "200": success(method, output, definitions),
            "default": { "$ref": "#/components/responses/Problem" },
        },
    });
    if method.action == palisade_contract::method::PUBLIC {
        operation["security"] = json!([]);
    }
    if method.media == palisade_contract::access::TUNNEL {
        operation["responses"] = json!({
            "101": { "description": "A WebSocket with the subprotocol `palisade.tunnel.v1`." },
            "default": { "$ref": "#/components/responses/Problem" },
        });
    }
    if may_be_held(method) {
        operation["responses"]["202"] = held();
    }
    if let (true, Some(schema), Some(fields)) = (has_body, body, operation.as_object_mut()) {
        let content = json!({"application/json": {"schema": schema}});
        fields.insert("requestBody".to_owned(), json!({"content": content}));
    }
    operation
}

/// The input's schema without its path parameters. `None` if no field remains.
fn body_schema(input: &Value, resolved: &Value, in_path: &[&str]) -> Option<Value> {
    let properties = resolved.get("properties").and_then(Value::as_object);
    let left = properties.map(|p| p.keys().filter(|n| !in_path.contains(&n.as_str())).count());
    if left == Some(0)
        || (left.is_none() && resolved.get("additionalProperties") == Some(&Value::Bool(false)))
    {
        return None;
    }
    if !properties.is_some_and(|p| p.keys().any(|name| in_path.contains(&name.as_str()))) {
        return Some(input.clone());
    }
    let mut body = resolved.clone();
    if let Some(properties) = body.get_mut("properties").and_then(Value::as_object_mut) {
        properties.retain(|name, _| !in_path.contains(&name.as_str()));
        portable::leave_defaults_to_the_server(properties);
    }
    if let Some(required) = body.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|name| !name.as_str().is_some_and(|name| in_path.contains(&name)));
    }
    Some(body)
}

fn success(method: &Method, output: &Value, definitions: &Definitions) -> Value {
    if method.kind == MethodKind::Stream {
        let media = method.media.split(';').next().unwrap_or(method.media);
        let mut content = json!({media: {"schema": {"type": "string"}}});
        // Generators know few media types, so each other stream can also be requested as plain bytes.
        if !media.starts_with("text/") {
            content[BYTES] = json!({"schema": {"type": "string", "format": "binary"}});
        }
        return json!({"description": "A stream of bytes.", "content": content});
    }
    let schema = if method.list { list_schema(output, definitions) } else { output.clone() };
    let mut content = json!({ "application/json": { "schema": schema } });
    if let (true, Some(content)) = (method.watched.is_some(), content.as_object_mut()) {
        let events = "With watch=true, the events are `put` (a record), `delete` (a record's ID), `reset` \
             (discard your state; the full list follows), `mark` (a bookmark whose ID you can \
             resume from) and `end` (a problem document).";
        let schema = json!({"type": "string", "description": events});
        content.insert("text/event-stream".to_owned(), json!({ "schema": schema }));
    }
    json!({
        "description": "Success.",
        "headers": {
            "ETag": { "schema": { "type": "string" }, "description": "The record's revision." },
            "Palisade-Revision": {
                "schema": { "type": "integer" },
                "description": "The revision that the response reflects.",
            },
        },
        "content": content,
    })
}

/// Whether a method is destructive, always or with some inputs.
fn may_be_held(method: &palisade_contract::Method) -> bool {
    let by_effect = [
        "workloads.apply",
        "workloads.rollback",
        "workloads.scale",
        "schedules.apply",
        "schedules.remove",
        "telemetry.set",
        "telemetry.remove",
    ];
    matches!(method.handler, Handler::Mutation(_))
        && (method.kind == MethodKind::Destructive
            || by_effect.contains(&method.full_name().as_str()))
}

/// The response of a destructive call that is pending approval.
fn held() -> Value {
    let string = json!({ "type": "string" });
    json!({
        "description": "The call is pending approval and has not run. The body is the approval record, as \
             returned by `approvals.get`.",
        "headers": {
            "ETag": { "schema": string, "description": "The record's revision." },
            "Location": { "schema": string, "description": "The URL of the approval record." },
        },
        "content": { "application/json": { "schema": {
            "type": "object",
            "required": ["id", "state", "digest", "required"],
            "properties": {
                "id": string,
                "state": { "type": "string" },
                "digest": string,
                "required": { "type": "integer" },
            },
        } } },
    })
}

fn list_schema(output: &Value, definitions: &Definitions) -> Value {
    let resolved = resolve(output, definitions);
    let items = match resolved.get("type").and_then(Value::as_str) {
        Some("array") => resolved.clone(),
        _ => resolved
            .pointer("/properties/items")
            .cloned()
            .unwrap_or_else(|| json!({"type": "array"})),
    };
    let own = resolved.get("properties").and_then(Value::as_object);
    let mut properties = own.cloned().unwrap_or_default();
    properties.insert("items".to_owned(), items);
    properties.insert("revision".to_owned(), json!({ "type": "integer" }));
    properties.insert("nextCursor".to_owned(), json!({ "type": ["string", "null"] }));
    json!({
        "type": "object",
        "required": ["items", "revision", "nextCursor"],
        "properties": properties,
    })
}

fn parameters() -> Value {
    let query = |name: &str, schema: Value, description: &str| json!({"name": name, "in": "query", "schema": schema, "description": description});
    let head = |name: &str, description: &str| json!({"name": name, "in": "header", "schema": {"type": "string"}, "description": description});
    json!({
        "requestId": head("X-Request-Id", "An ID for the request, echoed in the response. Generated if absent."),
        "idempotencyKey": head("Idempotency-Key", "A retry with the same key returns the original response and is not applied again. \
             Keys are kept for 24 hours."),
        "ifMatch": head("If-Match", "Apply the call only if the record is at this revision, such as `\"42\"`."),
        "allow": head("Palisade-Allow", "The kinds of harm that the call may do, separated by commas: `strand-data`, `delete-data`, \
             `open-route`, `break-auth`, `stop-ingress`. A response lists the harms of its call in an additional field, `harms`."),
        "dryRun": query("dryRun", json!({"type": "boolean"}), "Return the result without applying the change."),
        "defaultTenant": query("defaultTenant", json!({"type": "string"}), "The tenant to use if the call names none and gives no ID. As in `tenant`, `_` is the cluster."),
        "consistency": query("consistency", json!({"enum": ["linearizable", "local"]}), "With `local`, read this replica's state immediately, even if it is stale."),
        "atRevision": query("atRevision", json!({"type": "integer"}), "Wait until the replica has reached this revision."),
        "at": query("at", json!({"type": "string"}), "Read past state, at a revision or at an RFC 3339 time by the cluster clock."),
        "limit": query("limit", json!({"type": "integer", "minimum": 1, "maximum": envelope::LIMIT_MAX, "default": envelope::LIMIT_DEFAULT}), "Maximum number of records to return."),
        "cursor": query("cursor", json!({"type": "string"}), "The `nextCursor` of the previous page."),
        "filter": query("filter", json!({"type": "string", "maxLength": lists::FILTER_CHARS_MAX}), "Return only matching records, such as `status.phase = ready and not name in (a, b)`."),
        "sort": query("sort", json!({"type": "string", "maxLength": lists::ORDER_CHARS_MAX}), "Comma-separated fields to sort by, with `-` for descending order, such as \
             `status.phase,-createdAt`."),
        "watch": query("watch", json!({"type": "boolean"}), "Stream changes to the list as server-sent events."),
        "lastEventId": query("lastEventId", json!({"type": "string"}), "The same as the `Last-Event-ID` header, which takes precedence."),
        "lastEventIdHeader": head("Last-Event-ID", "Resume a watch after the event with this ID."),
    })
}

fn problem_schema() -> Value {
    let codes: Vec<&str> = Code::ALL.iter().map(|code| code.as_str()).collect();
    json!({
        "type": "object",
        "required": ["type", "title", "status", "detail", "instance", "code", "requestId", "retryable"],
        "properties": {
            "type": { "type": "string" },
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string" },
            "instance": { "type": "string" },
            "code": { "enum": codes },
            "requestId": { "type": "string" },
            "errors": { "type": "array", "items": {
                "type": "object",
                "properties": {
                    "pointer": { "type": "string" },
                    "message": { "type": "string" },
                },
            } },
            "harms": { "type": "array", "items": {
                "type": "object",
                "properties": {
                    "kind": { "type": "string" },
                    "subject": { "type": "string" },
                    "message": { "type": "string" },
                    "hint": { "type": "string" },
                    "allowed": { "type": "boolean" },
                },
            } },
            "retryable": { "type": "boolean" },
            "hint": { "type": "string" },
        },
    })
}
