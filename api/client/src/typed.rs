//! Calls of the methods that modules describe, with their own types for the request and the response.

use palisade_contract::{
    Binding, Verb,
    endpoint::{Endpoint, Page},
};
use serde_json::{Map, Value, json};

use crate::{Answer, BASE, Call, Client, ClientError, segment};

impl Call {
    /// A call of the method with this binding. The fields that its path does not name go into the query or the body.
    /// `in_body` keeps those of a `DELETE` out of the URL, for fields that may hold a secret.
    ///
    /// # Errors
    /// A parameter of the path has no field. The error is its name.
    pub fn to(
        binding: &Binding,
        mut fields: Map<String, Value>,
        in_body: bool,
    ) -> Result<Self, String> {
        let mut path = format!("{BASE}{}", binding.path);
        for name in binding.parameters() {
            let value = fields.remove(name).filter(|value| !value.is_null()).ok_or(name)?;
            path = path.replace(&format!("{{{name}}}"), &segment(&plain(&value)));
        }
        let is_flat = !in_body && !fields.values().any(Value::is_object);
        Ok(match binding.verb {
            Verb::Get => Self::get(path).with_query(&fields),
            Verb::Delete if is_flat => Self::delete(path).with_query(&fields),
            Verb::Delete => Self::delete(path).json(fields.into()),
            Verb::Post => Self::post(path).json(fields.into()),
            Verb::Put => Self::put(path).json(fields.into()),
            Verb::Patch => Self::patch(path).json(fields.into()),
        })
    }

    fn with_query(mut self, fields: &Map<String, Value>) -> Self {
        for (name, value) in fields {
            for value in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
                self = self.query(name, plain(value));
            }
        }
        self
    }
}

/// A value as text, without the quotes of JSON.
#[must_use]
pub fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// A call of an endpoint.
#[derive(Debug)]
pub struct Request<I, O> {
    endpoint: Endpoint<I, O>,
    /// The call, for what takes any call: a watch, or a call of one replica.
    pub call: Call,
}

impl<I, O> Request<I, O> {
    /// # Errors
    /// The request cannot be encoded.
    pub fn new(endpoint: Endpoint<I, O>, request: &I) -> Result<Self, ClientError> {
        let unsendable = |reason| ClientError::Unsendable { method: endpoint.id, reason };
        let fields = endpoint.fields(request).map_err(|error| unsendable(error.to_string()))?;
        let mut call = Call::to(&endpoint.binding(), fields, false)
            .map_err(|name| unsendable(format!("the request has no {name}")))?;
        if endpoint.is_query {
            call.key = None;
        }
        Ok(Self { endpoint, call })
    }

    /// Adds what any call can have, such as a dry run or a filter.
    #[must_use]
    pub fn with(self, change: impl FnOnce(Call) -> Call) -> Self {
        Self { call: change(self.call), ..self }
    }
}

/// A record in its type, and as the server sent it. Decide by the former, and print the latter: it has the fields that
/// this release does not know.
#[derive(Clone, Debug)]
pub struct Record<T> {
    /// The record.
    pub value: T,
    /// Its JSON.
    pub body: Value,
}

impl<T> std::ops::Deref for Record<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The response to a change, which may have to wait for approval.
#[derive(Debug)]
pub enum Changed<O> {
    /// The change was made.
    Done(Record<O>),
    /// The change is pending approval. The body is the approval's record.
    Held(Answer),
}

/// Reads the body of an endpoint's response.
///
/// # Errors
/// The body does not have the endpoint's type.
pub fn read<I, O>(endpoint: Endpoint<I, O>, body: Value) -> Result<Record<O>, ClientError> {
    match endpoint.response(&body) {
        Ok(value) => Ok(Record { value, body }),
        Err(error) => {
            Err(ClientError::Unreadable { method: endpoint.id, reason: error.to_string() })
        }
    }
}

impl Client {
    /// Calls an endpoint that approvals never hold.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn fetch<I, O>(
        &self,
        endpoint: Endpoint<I, O>,
        request: &I,
    ) -> Result<Record<O>, ClientError> {
        self.request(Request::new(endpoint, request)?).await
    }

    /// As [`Self::fetch`], for a request with options.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn request<I, O>(&self, request: Request<I, O>) -> Result<Record<O>, ClientError> {
        read(request.endpoint, self.call(request.call).await?.body)
    }

    /// Sends a change that approvals may hold.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn change<I, O>(&self, request: Request<I, O>) -> Result<Changed<O>, ClientError> {
        let answer = self.call(request.call).await?;
        if answer.held {
            return Ok(Changed::Held(answer));
        }
        read(request.endpoint, answer.body).map(Changed::Done)
    }

    /// All records of a list, page by page.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn records<I, T>(
        &self,
        request: Request<I, Page<T>>,
    ) -> Result<Vec<Record<T>>, ClientError> {
        let mut page = json!({});
        page["items"] = self.list(request.call).await?.into();
        let Record { value, mut body } = read(request.endpoint, page)?;
        let Value::Array(bodies) = body["items"].take() else { return Err(ClientError::NotAList) };
        Ok(value
            .items
            .into_iter()
            .zip(bodies)
            .map(|(value, body)| Record { value, body })
            .collect())
    }
}
