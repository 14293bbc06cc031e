//! `logs.search`: the output of present and removed instances, merged by time.

#[cfg(test)]
mod batch_tests;
mod merge;
mod select;
#[cfg(test)]
mod tests;

use futures::{StreamExt, channel::mpsc, future::BoxFuture};
use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Resource, Result, Verb, method::ByteStream,
};
use palisade_history_wire::logs::{Query, Span, pattern};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::time;

/// Input of `logs.search`. It needs one of `workload`, `app` and `instance`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct SearchLogs {
    /// Names or IDs of workloads, separated by commas.
    workload: Option<String>,
    /// The name of an app.
    app: Option<String>,
    /// An instance's ID, or a name, which includes the replaced instances that had it.
    instance: Option<String>,
    /// The tenant that they must belong to.
    tenant: Option<String>,
    /// The name of an init task or a sidecar. Default: the main task.
    task: Option<String>,
    /// The earliest time: RFC 3339, or a duration before now such as `15m`.
    since: Option<String>,
    /// The latest time, written like `since`.
    until: Option<String>,
    /// Only lines that match this regular expression.
    grep: Option<String>,
    /// Only this many of the most recent lines. Default: all.
    #[schemars(range(min = 0, max = 100_000))]
    tail: Option<u32>,
    /// Only the run before each instance's last restart, or else the last run of the instance that it replaced.
    previous: bool,
    /// Leave out the instances that have been removed.
    present: bool,
    /// Keep streaming new output.
    follow: bool,
    /// Allow entries of the kind `lines`, each of which has many lines. That is faster for large logs.
    batches: bool,
}

impl Check for SearchLogs {}

/// What an [`Entry`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    /// Announces an instance before its first entry.
    Instance,
    Stdout,
    Stderr,
    Started,
    Ended,
    /// Output that was deleted.
    Gap,
    /// Output that cannot be read now.
    Missing,
    /// Last, so that a client can tell a complete response from a broken one.
    Done,
}

/// A line of the response.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry<'a> {
    kind: Kind,
    time: String,
    #[serde(flatten)]
    of: Option<Origin<'a>>,
    text: String,
    /// The exact bytes, if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    /// The line continues in the next entry of this instance and kind.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
}

/// A line of the response that has many lines of output. A span's source is the number of [`Kind::Instance`] entries
/// before that of its instance.
#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename = "lines")]
struct Lines {
    lines: Vec<Span>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Origin<'a> {
    instance: &'a str,
    instance_id: &'a str,
    workload: &'a str,
    version: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    app: &'a str,
    /// In an app, the number that people know in place of `version`.
    #[serde(skip_serializing_if = "Option::is_none")]
    deploy: Option<u64>,
    node: &'a str,
}

pub(crate) fn method() -> Method {
    let resource = |input: &Value| {
        let text = |field| input.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant("instance", text("instance"), text("tenant"))
    };
    Method::stream("logs", "search", "compute:instances:logs", search)
        .summary(
            "Read, search or follow the logs of present and removed instances, merged by time.",
        )
        .rest(Verb::Get, "/logs")
        .media("application/x-ndjson")
        .on(resource)
}

fn search(
    cx: MethodContext,
    view: View,
    input: SearchLogs,
) -> BoxFuture<'static, Result<ByteStream>> {
    Box::pin(async move {
        let cx = cx.context;
        let query = query_of(&input, cx.rt.wall_ms())?;
        let found = select::instances(&view, &input, &query)?;
        let (sender, receiver) = mpsc::channel(1);
        let reader = merge::Reader::new(cx.clone(), input, query, sender);
        cx.rt.spawn("read logs", Box::pin(reader.run(found)));
        Ok(receiver.boxed() as ByteStream)
    })
}

fn query_of(input: &SearchLogs, now_ms: u64) -> Result<Query> {
    let invalid = |detail: String| Error::new(Code::InvalidInput, detail);
    let time = |name, text: &Option<String>| {
        text.as_deref().map(|text| time::parse(name, text, now_ms)).transpose()
    };
    let mut query = Query::default();
    (query.since_ms, query.until_ms) = (time("since", &input.since)?, time("until", &input.until)?);
    if query.since_ms.zip(query.until_ms).is_some_and(|(since, until)| since > until) {
        return Err(invalid("since is later than until".into())
            .hint("a duration counts back from now, so since needs the longer one"));
    }
    if let Some(text) = &input.grep {
        pattern(text).map_err(|why| invalid(format!("grep {why}")))?;
    }
    if input.task.as_ref().is_some_and(|task| !palisade_contract::id::is_name(task)) {
        return Err(invalid("task is not the name of an init task or a sidecar".into()));
    }
    if input.previous && input.follow {
        return Err(invalid("a previous run has ended, so it cannot be followed".into()));
    }
    (query.grep, query.tail) = (input.grep.clone(), input.tail.map(u64::from));
    query.is_followed = input.follow;
    Ok(query)
}
