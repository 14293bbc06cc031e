//! Calls of the methods that modules describe, with their own types for the request and the response.

use palisade_contract::{Code, Error, endpoint::Endpoint};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::visit::{Fetched, Visit};

/// A request as JSON, for a form or for a call with options.
pub(crate) fn fields<I, O>(endpoint: Endpoint<I, O>, request: &I) -> Fetched {
    Ok(endpoint.fields(request).map_err(Error::internal)?.into())
}

/// What a form has posted.
pub(crate) fn form<T: DeserializeOwned>(input: &Value) -> Fetched<T> {
    let invalid = |error| Error::new(Code::InvalidInput, format!("invalid form: {error}"));
    Ok(palisade_state::json::from_value(input).map_err(invalid)?)
}

pub(crate) fn read<I, O>(endpoint: Endpoint<I, O>, body: &Value) -> Fetched<O> {
    Ok(endpoint.response(body).map_err(Error::internal)?)
}

impl Visit {
    /// Whether the method exists and the user may call it with this request. The method checks again.
    pub(crate) fn may_call<I, O>(&self, endpoint: Endpoint<I, O>, request: &I) -> bool {
        fields(endpoint, request).is_ok_and(|input| self.may(endpoint.id, &input))
    }

    /// Calls a method that changes something, or that must not read a local copy.
    pub(crate) async fn submit<I, O>(&self, endpoint: Endpoint<I, O>, request: &I) -> Fetched<O> {
        read(endpoint, &self.call(endpoint.id, fields(endpoint, request)?, "").await?)
    }

    /// Calls a query.
    pub(crate) async fn query<I, O>(&self, endpoint: Endpoint<I, O>, request: &I) -> Fetched<O> {
        self.query_with(endpoint, request, &[]).await
    }

    /// Calls a query with the options that any list has: `filter`, `sort`, `limit` and `cursor`.
    pub(crate) async fn query_with<I, O>(
        &self,
        endpoint: Endpoint<I, O>,
        request: &I,
        options: &[(&str, &str)],
    ) -> Fetched<O> {
        let mut input = fields(endpoint, request)?;
        for &(name, value) in options {
            input[name] = value.into();
        }
        read(endpoint, &self.get(endpoint.id, input).await?)
    }

    /// Calls a query for an optional part of a page, unless it does not exist or is not allowed.
    pub(crate) async fn query_if_allowed<I, O>(
        &self,
        endpoint: Endpoint<I, O>,
        request: &I,
    ) -> Option<Fetched<O>> {
        if self.may_call(endpoint, request) {
            Some(self.query(endpoint, request).await)
        } else {
            None
        }
    }

    /// The page of a list that the URL's `cursor` and `q` select. See [`Self::list`].
    pub(crate) async fn page<I, O>(
        &self,
        endpoint: Endpoint<I, O>,
        request: &I,
        field: &str,
    ) -> Fetched<O> {
        self.page_with(endpoint, request, field, &[]).await
    }

    /// As [`Self::page`], with another `limit` or `sort`. An empty `sort` keeps the order of the method.
    pub(crate) async fn page_with<I, O>(
        &self,
        endpoint: Endpoint<I, O>,
        request: &I,
        field: &str,
        options: &[(&str, &str)],
    ) -> Fetched<O> {
        let mut input = fields(endpoint, request)?;
        for &(name, value) in options {
            input[name] = value.into();
        }
        read(endpoint, &self.list(endpoint.id, input, field).await?)
    }

    /// As [`Self::page`], for a page that is nothing but the list. A refusal fails the page. Another problem, such as an
    /// invalid filter, is the inner result, so that the page keeps its search box.
    pub(crate) async fn page_if_allowed<I, O>(
        &self,
        endpoint: Endpoint<I, O>,
        request: &I,
        field: &str,
    ) -> Fetched<Fetched<O>> {
        let page = self.page(endpoint, request, field).await;
        if self.may_list(endpoint.id) { Ok(page) } else { page.map(Ok) }
    }
}
