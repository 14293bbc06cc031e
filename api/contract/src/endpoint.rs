//! Endpoints: the one description of a method that the server and its clients share.
//!
//! A module declares an [`Endpoint`] as a `static`, and builds its [`Method`] from it. The CLI and the console call the
//! method through the same value, so the compiler checks that all of them agree on the path and on both types.

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_state::{Tx, View, json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use crate::{Binding, Check, Method, MethodContext, Result, Verb, method::Records};

/// One page of a list, as a client receives it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Page<T> {
    /// The records.
    pub items: Vec<T>,
    /// Where the next page starts. Absent on the last page.
    #[serde(default)]
    pub next_cursor: Option<String>,
}

/// A method with the request `I` and the response `O`.
pub struct Endpoint<I, O> {
    /// The method's group and name, such as `nodes.list`.
    pub id: &'static str,
    /// The verb of its REST binding.
    pub verb: Verb,
    /// Its path below the API's base.
    pub path: &'static str,
    /// Whether it changes nothing.
    pub is_query: bool,
    // These are pointers, so that the serde code is compiled once in the module, and not again in each client.
    write_request: fn(&I) -> serde_json::Result<Value>,
    read_request: fn(&Value) -> serde_json::Result<I>,
    read_response: fn(&Value) -> serde_json::Result<O>,
}

impl<I, O> Clone for Endpoint<I, O> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<I, O> Copy for Endpoint<I, O> {}

impl<I, O> std::fmt::Debug for Endpoint<I, O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.id)
    }
}

impl<I: Serialize + DeserializeOwned, O: DeserializeOwned> Endpoint<I, O> {
    /// Declares a method. `id` is its group and name, such as `nodes.list`.
    #[must_use]
    pub const fn new(id: &'static str, verb: Verb, path: &'static str) -> Self {
        Self {
            id,
            verb,
            path,
            is_query: matches!(verb, Verb::Get),
            write_request: |request| serde_json::to_value(request),
            read_request: |value| json::from_value(value),
            read_response: |value| json::from_newer_value(value),
        }
    }

    /// Declares a query whose request is too large for a URL.
    #[must_use]
    pub const fn post_query(id: &'static str, path: &'static str) -> Self {
        Self { is_query: true, ..Self::new(id, Verb::Post, path) }
    }
}

impl<I, O> Endpoint<I, O> {
    /// Its REST binding.
    #[must_use]
    pub fn binding(self) -> Binding {
        Binding { verb: self.verb, path: self.path.to_owned() }
    }

    /// The fields to send for a request. An empty field is left out if the server reads the same request without it,
    /// because a replica of the last release refuses a field that it does not know.
    ///
    /// # Errors
    /// The request is not a JSON object.
    pub fn fields(self, request: &I) -> serde_json::Result<Map<String, Value>> {
        let whole = (self.write_request)(request)?;
        let mut fields: Map<String, Value> = json::from_value(&whole)?;
        let is_same = |fields: Map<String, Value>| {
            let read = (self.read_request)(&Value::Object(fields));
            read.and_then(|read| (self.write_request)(&read)).is_ok_and(|read| read == whole)
        };

        let mut filled = fields.clone();
        filled.retain(|_, value| !is_empty(value));
        if filled.len() == fields.len() || is_same(filled.clone()) {
            return Ok(filled);
        }
        let empty: Vec<String> =
            fields.keys().filter(|name| !filled.contains_key(*name)).cloned().collect();
        for name in empty {
            let mut without = fields.clone();
            without.remove(&name);
            if is_same(without.clone()) {
                fields = without;
            }
        }
        Ok(fields)
    }

    /// Reads a response. It ignores unknown fields, which a newer replica may send.
    ///
    /// # Errors
    /// The body is not an `O`.
    pub fn response(self, body: &Value) -> serde_json::Result<O> {
        (self.read_response)(body)
    }

    fn method(self, build: impl FnOnce(&str, &str) -> Method) -> Method
    where
        O: 'static,
    {
        let (group, name) = self.id.split_once('.').unwrap_or((self.id, ""));
        let mut method = build(group, name).rest(self.verb, self.path);
        let read = self.read_response;
        method.read_response = Some(Arc::new(move |body| read(body).map(drop)));
        method
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

impl<I, O> Endpoint<I, O>
where
    I: DeserializeOwned + JsonSchema + Check + 'static,
    O: Serialize + JsonSchema + 'static,
{
    /// See [`Method::query`].
    pub fn query(
        self,
        action: &str,
        handler: impl Fn(&MethodContext, &View, I) -> Result<O> + Send + Sync + 'static,
    ) -> Method {
        self.method(|group, name| Method::query(group, name, action, handler))
    }

    /// See [`Method::read`].
    pub fn read(
        self,
        action: &str,
        handler: impl Fn(MethodContext, View, I) -> BoxFuture<'static, Result<O>>
        + Send
        + Sync
        + 'static,
    ) -> Method {
        self.method(|group, name| Method::read(group, name, action, handler))
    }

    /// See [`Method::mutation`].
    pub fn mutation(
        self,
        action: &str,
        handler: impl Fn(&MethodContext, &mut Tx, I) -> Result<O> + Send + Sync + 'static,
    ) -> Method {
        self.method(|group, name| Method::mutation(group, name, action, handler))
    }

    /// See [`Method::action`].
    pub fn action(
        self,
        action: &str,
        handler: impl Fn(MethodContext, I) -> BoxFuture<'static, Result<O>> + Send + Sync + 'static,
    ) -> Method {
        self.method(|group, name| Method::action(group, name, action, handler))
    }
}

impl<I, T> Endpoint<I, Page<T>>
where
    I: DeserializeOwned + JsonSchema + Check + 'static,
    T: Serialize + JsonSchema + 'static,
{
    /// See [`Method::listing`].
    pub fn listing(
        self,
        action: &str,
        handler: impl for<'a> Fn(&'a MethodContext, &'a View, I, &str) -> Result<Records<'a, T>>
        + Send
        + Sync
        + 'static,
    ) -> Method {
        self.method(|group, name| Method::listing(group, name, action, handler))
    }

    /// A [`Method::query`] that returns all records. The server cuts them into pages.
    pub fn query_list(
        self,
        action: &str,
        handler: impl Fn(&MethodContext, &View, I) -> Result<Vec<T>> + Send + Sync + 'static,
    ) -> Method {
        self.method(|group, name| Method::query(group, name, action, handler).list())
    }

    /// A [`Method::read`] that returns all records. The server cuts them into pages.
    pub fn read_list(
        self,
        action: &str,
        handler: impl Fn(MethodContext, View, I) -> BoxFuture<'static, Result<Vec<T>>>
        + Send
        + Sync
        + 'static,
    ) -> Method {
        self.method(|group, name| Method::read(group, name, action, handler).list())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Scale {
        replicas: u32,
        #[serde(default)]
        force: bool,
        tenant: Option<String>,
    }

    static SCALE: Endpoint<Scale, Scale> = Endpoint::new("pets.scale", Verb::Post, "/pets/scale");

    #[test]
    fn a_request_leaves_out_only_the_fields_that_change_nothing() {
        let sent = |request| Value::Object(SCALE.fields(&request).unwrap());
        assert_eq!(sent(Scale { replicas: 2, ..Scale::default() }), json!({"replicas": 2}));
        assert_eq!(sent(Scale::default()), json!({"replicas": 0}));
        assert_eq!(
            sent(Scale { replicas: 1, force: true, tenant: Some(String::new()) }),
            json!({"replicas": 1, "force": true, "tenant": ""})
        );
    }

    #[test]
    fn a_response_may_have_the_fields_of_a_newer_release() {
        assert_eq!(SCALE.response(&json!({"replicas": 3, "colour": "red"})).unwrap().replicas, 3);
    }
}
