//! Methods: the typed, transport-independent API of a module.

use std::{fmt, pin::Pin, sync::Arc};

use futures::{Stream, future::BoxFuture};
use palisade_state::{Tx, View};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    context::MethodContext,
    error::{Error, Result},
    harms,
    input::{self, Check},
};

/// What a method does to state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MethodKind {
    /// Reads only.
    Query,
    /// Writes.
    Mutation,
    /// Writes, and may be held for approval if the tenant's policy requires it.
    Destructive,
    /// Reads, and responds with a stream of bytes.
    Stream,
}

/// The verb of a method's REST binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// GET
    Get,
    /// POST
    Post,
    /// PUT
    Put,
    /// PATCH
    Patch,
    /// DELETE
    Delete,
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
        })
    }
}

impl fmt::Display for MethodKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Query => "query",
            Self::Mutation => "mutation",
            Self::Destructive => "destructive",
            Self::Stream => "stream",
        })
    }
}

/// Where a method is found over REST. Parameters in the path (`/nodes/{node}`) and in the query
/// become fields of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// The verb.
    pub verb: Verb,
    /// The path below the API's base.
    pub path: String,
}

impl Binding {
    /// The names of the parameters in its path, in order.
    pub fn parameters(&self) -> impl Iterator<Item = &str> {
        self.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
    }
}

/// How a list is watched.
#[derive(Clone, Copy, Debug)]
pub enum Watched {
    /// By comparing its records by id (or name) whenever a row of any table changes. A record that changes several
    /// times in quick succession may be reported once, in its latest state.
    Records,
    /// Its records are numbered by `seq` and never change, so only those after the last one are read. The function
    /// returns the last number in a view. The input has a `cursor` field, whose text is a
    /// [`palisade_state::cursor::Cursor`].
    Numbered(fn(&View) -> u64),
}

/// What a caller wants to act on, for authorization and audit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resource {
    /// `node`, `workload`, `cluster` …
    pub kind: String,
    /// Its id or name; empty: all of them.
    pub id: String,
    /// Its tenant. Empty for the cluster.
    pub tenant: String,
}

impl Resource {
    /// A resource of the cluster's own.
    #[must_use]
    pub fn cluster(kind: &str, id: &str) -> Self {
        Self { kind: kind.to_owned(), id: id.to_owned(), tenant: String::new() }
    }

    /// A resource of a tenant.
    #[must_use]
    pub fn of_tenant(kind: &str, id: &str, tenant: &str) -> Self {
        Self { kind: kind.to_owned(), id: id.to_owned(), tenant: tenant.to_owned() }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, if self.id.is_empty() { "*" } else { &self.id })
    }
}

/// A stream of bytes, delivered as they are produced.
pub type ByteStream = Pin<Box<dyn Stream<Item = Result<Vec<u8>>> + Send>>;

/// The default media type of a stream.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// The records of a list, produced lazily.
pub type Records<'a, O> = Box<dyn Iterator<Item = Result<O>> + 'a>;

type RecordsFn = dyn for<'a> Fn(&'a MethodContext, &'a View, Value, &str) -> Result<Records<'a, Value>>
    + Send
    + Sync;
type ValidateFn = dyn Fn(&Value) -> Result<()> + Send + Sync;
type ReadResponseFn = dyn Fn(&Value) -> serde_json::Result<()> + Send + Sync;
type QueryFn = dyn Fn(&MethodContext, &View, Value) -> Result<Value> + Send + Sync;
type MutationFn = dyn Fn(&MethodContext, &mut Tx, Value) -> Result<Value> + Send + Sync;
type ReadFn = dyn Fn(MethodContext, View, Value) -> BoxFuture<'static, Result<Value>> + Send + Sync;
type StreamFn =
    dyn Fn(MethodContext, View, Value) -> BoxFuture<'static, Result<ByteStream>> + Send + Sync;
type ActionFn = dyn Fn(MethodContext, Value) -> BoxFuture<'static, Result<Value>> + Send + Sync;

/// The action of the methods that need no credential, because callers use them to get one. The pipeline neither
/// authorizes nor audits them, and limits their rate by the caller's address.
pub const PUBLIC: &str = "compute:signin:read";

/// The code behind a method.
#[derive(Clone)]
pub enum Handler {
    /// Reads a view.
    Query(Arc<QueryFn>),
    /// Reads a view and data outside it.
    Read(Arc<ReadFn>),
    /// Builds a transaction. May run several times: on a conflict it gets a fresh view.
    Mutation(Arc<MutationFn>),
    /// Opens a stream.
    Stream(Arc<StreamFn>),
    /// Does something that is not a transaction, such as a membership change. It may run twice for one request, so it
    /// must be idempotent.
    Action(Arc<ActionFn>),
}

impl Handler {
    /// `HARM-1`. An action is checked in each of its commits.
    fn checked_for_harm(self, method: String) -> Self {
        match self {
            Self::Mutation(run) => Self::Mutation(Arc::new(move |cx, tx, input| {
                let cx = cx.clone().for_method(&method, &input);
                let mut response = run(&cx, tx, input)?;
                harms::check(&cx.context, tx)?;
                harms::add_to_response(&cx.context, &mut response);
                Ok(response)
            })),
            Self::Action(run) => Self::Action(Arc::new(move |cx, input| {
                let cx = cx.for_method(&method, &input);
                let (context, running) = (cx.context.clone(), run(cx, input));
                Box::pin(async move {
                    let mut response = running.await?;
                    harms::add_to_response(&context, &mut response);
                    Ok(response)
                })
            })),
            Self::Query(_) | Self::Read(_) | Self::Stream(_) => self,
        }
    }
}

/// One method.
#[derive(Clone)]
pub struct Method {
    /// Its group, such as `nodes`.
    pub group: String,
    /// Its name, such as `list`.
    pub name: String,
    /// What it is for, in a sentence.
    pub summary: String,
    /// What it does to state.
    pub kind: MethodKind,
    /// The action that its caller must be allowed, `compute:<area>:<verb>`.
    pub action: String,
    /// Its REST binding; absent: `POST <group>/<name>`.
    pub binding: Option<Binding>,
    /// Reads a response into its type, as clients do that call it through an [`Endpoint`](crate::Endpoint). Absent if it
    /// has none.
    pub read_response: Option<Arc<ReadResponseFn>>,
    /// Whether the response is a list of records.
    pub list: bool,
    /// Lazily produces the list's records after a given id, in id order. If `None`, the whole list is built at once.
    pub records: Option<Arc<RecordsFn>>,
    /// How the list can be watched; absent: it cannot.
    pub watched: Option<Watched>,
    /// The media type of a stream.
    pub media: &'static str,
    /// Whether it is audited even though it writes nothing.
    pub audited: bool,
    /// The input fields that hold secrets. They are never in a URL, or in the request hash of an idempotency key.
    pub secret: &'static [&'static str],
    /// Whether it supports point-in-time reads. It must then read only the view, and only kept tables.
    pub past: bool,
    /// See [`Method::pinned`].
    pub pinned: Option<&'static str>,
    /// JSON Schema of the input.
    pub input: fn(&mut SchemaGenerator) -> Schema,
    /// JSON Schema of the output.
    pub output: fn(&mut SchemaGenerator) -> Schema,
    /// Finds every problem of an input.
    pub validate: Arc<ValidateFn>,
    /// What an input acts on.
    pub resource: Arc<dyn Fn(&Value) -> Resource + Send + Sync>,
    /// The code.
    pub handler: Handler,
}

impl fmt::Debug for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Method")
            .field("group", &self.group)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

fn encode<O: Serialize>(output: &O) -> Result<Value> {
    serde_json::to_value(output).map_err(Error::internal)
}

fn validate<I: DeserializeOwned + JsonSchema + Check + 'static>(value: &Value) -> Result<()> {
    input::decode::<I>(value).map(drop)
}

/// What a method needs of its input and output types. With it, one constructor is compiled for all methods.
struct Types {
    input: fn(&mut SchemaGenerator) -> Schema,
    output: fn(&mut SchemaGenerator) -> Schema,
    validate: fn(&Value) -> Result<()>,
}

impl Method {
    fn new<I, O>(group: &str, name: &str, kind: MethodKind, action: &str, handler: Handler) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
        O: JsonSchema,
    {
        let types = Types {
            input: SchemaGenerator::subschema_for::<I>,
            output: SchemaGenerator::subschema_for::<O>,
            validate: validate::<I>,
        };
        Self::with_types(group, name, kind, action, handler, &types)
    }

    fn with_types(
        group: &str,
        name: &str,
        kind: MethodKind,
        action: &str,
        handler: Handler,
        types: &Types,
    ) -> Self {
        Self {
            group: group.to_owned(),
            name: name.to_owned(),
            summary: String::new(),
            kind,
            action: action.to_owned(),
            binding: None,
            read_response: None,
            list: false,
            records: None,
            watched: None,
            media: TEXT,
            audited: false,
            secret: &[],
            past: false,
            pinned: None,
            input: types.input,
            output: types.output,
            validate: Arc::new(types.validate),
            resource: Arc::new(|_| Resource::default()),
            handler: handler.checked_for_harm(format!("{group}.{name}")),
        }
    }

    /// A method that reads.
    pub fn query<I, O>(
        group: &str,
        name: &str,
        action: &str,
        handler: impl Fn(&MethodContext, &View, I) -> Result<O> + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
        O: Serialize + JsonSchema,
    {
        let run = move |cx: &MethodContext, view: &View, value: Value| {
            encode(&handler(cx, view, input::decode(&value)?)?)
        };
        Self::new::<I, O>(group, name, MethodKind::Query, action, Handler::Query(Arc::new(run)))
    }

    /// A method that lists records. The handler gets the id to start after, which is empty for the first page, and
    /// yields records lazily in id order. So a page costs only its own size, not that of the whole list.
    pub fn listing<I, O>(
        group: &str,
        name: &str,
        action: &str,
        handler: impl for<'a> Fn(&'a MethodContext, &'a View, I, &str) -> Result<Records<'a, O>>
        + Send
        + Sync
        + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
        O: Serialize + JsonSchema + 'static,
    {
        let handler = Arc::new(handler);
        let all = handler.clone();
        let run = move |cx: &MethodContext, view: &View, value: Value| {
            let records = all(cx, view, input::decode(&value)?, "")?;
            records.map(|record| encode(&record?)).collect::<Result<Vec<Value>>>().map(Value::Array)
        };
        let kind = MethodKind::Query;
        let mut method =
            Self::new::<I, Vec<O>>(group, name, kind, action, Handler::Query(Arc::new(run)));
        method.list = true;
        method.records = Some(Arc::new(move |cx, view, value, after| {
            let records = handler(cx, view, input::decode(&value)?, after)?;
            Ok(Box::new(records.map(|record| encode(&record?))))
        }));
        method
    }

    /// A method that reads a view and data outside it, such as history.
    pub fn read<I, O>(
        group: &str,
        name: &str,
        action: &str,
        handler: impl Fn(MethodContext, View, I) -> BoxFuture<'static, Result<O>>
        + Send
        + Sync
        + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
        O: Serialize + JsonSchema + 'static,
    {
        let run = move |cx: MethodContext, view: View, value: Value| {
            let begun = input::decode(&value).map(|input| handler(cx, view, input));
            let run = async move { encode(&begun?.await?) };
            Box::pin(run) as BoxFuture<'static, _>
        };
        Self::new::<I, O>(group, name, MethodKind::Query, action, Handler::Read(Arc::new(run)))
    }

    /// A method that writes. The handler's response is stored with the transaction.
    pub fn mutation<I, O>(
        group: &str,
        name: &str,
        action: &str,
        handler: impl Fn(&MethodContext, &mut Tx, I) -> Result<O> + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
        O: Serialize + JsonSchema,
    {
        let run = move |cx: &MethodContext, tx: &mut Tx, value: Value| {
            let answer = handler(cx, tx, input::decode(&value)?)?;
            cx.check_guarded(tx)?;
            encode(&answer)
        };
        Self::new::<I, O>(
            group,
            name,
            MethodKind::Mutation,
            action,
            Handler::Mutation(Arc::new(run)),
        )
    }

    /// A method that responds with a stream of bytes.
    pub fn stream<I>(
        group: &str,
        name: &str,
        action: &str,
        handler: impl Fn(MethodContext, View, I) -> BoxFuture<'static, Result<ByteStream>>
        + Send
        + Sync
        + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
    {
        let run = move |cx: MethodContext, view: View, value: Value| match input::decode(&value) {
            Ok(input) => handler(cx, view, input),
            Err(error) => Box::pin(std::future::ready(Err(error))) as BoxFuture<'static, _>,
        };
        Self::new::<I, String>(
            group,
            name,
            MethodKind::Stream,
            action,
            Handler::Stream(Arc::new(run)),
        )
    }

    /// A method that does something other than a transaction. It must check [`MethodContext::dry_run`] itself.
    pub fn action<I, O>(
        group: &str,
        name: &str,
        action: &str,
        handler: impl Fn(MethodContext, I) -> BoxFuture<'static, Result<O>> + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Check + 'static,
        O: Serialize + JsonSchema + 'static,
    {
        let run = move |cx: MethodContext, value: Value| {
            let begun = input::decode(&value).map(|input| handler(cx, input));
            let run = async move { encode(&begun?.await?) };
            Box::pin(run) as BoxFuture<'static, _>
        };
        let handler = Handler::Action(Arc::new(run));
        Self::new::<I, O>(group, name, MethodKind::Mutation, action, handler)
    }

    /// Sets its summary.
    #[must_use]
    pub fn summary(mut self, summary: &str) -> Self {
        summary.clone_into(&mut self.summary);
        self
    }

    /// Binds it to a verb and path.
    #[must_use]
    pub fn rest(mut self, verb: Verb, path: &str) -> Self {
        self.binding = Some(Binding { verb, path: path.to_owned() });
        self
    }

    /// Marks its response as a list of records.
    #[must_use]
    pub fn list(mut self) -> Self {
        self.list = true;
        self
    }

    /// Makes its list watchable.
    #[must_use]
    pub fn watched(mut self, how: Watched) -> Self {
        self.watched = Some(how);
        self
    }

    /// Sets its stream's media type. The default is plain text.
    #[must_use]
    pub fn media(mut self, media: &'static str) -> Self {
        self.media = media;
        self
    }

    /// Records each call in the audit chain before responding, even though it writes nothing. Rejected calls are
    /// recorded too. If the disk is too full for the record, it responds anyway and logs the caller in the replica's
    /// log.
    #[must_use]
    pub fn audited(mut self) -> Self {
        self.audited = true;
        self
    }

    /// Marks these input fields as secrets (`SEC-1`). Their schema is `writeOnly`, so that validation errors never
    /// quote them.
    #[must_use]
    pub fn secret(mut self, fields: &'static [&'static str]) -> Self {
        self.secret = fields;
        self
    }

    /// Enables point-in-time reads (`?at=`). The method must read only the view, and only tables that their modules
    /// list in [`kept`](crate::Module::kept).
    #[must_use]
    pub fn past(mut self) -> Self {
        self.past = true;
        self
    }

    /// May be held for approval.
    #[must_use]
    pub fn destructive(mut self) -> Self {
        self.kind = MethodKind::Destructive;
        self
    }

    /// Releases a held call only if its response still has the same value at this JSON Pointer. Use it for a
    /// destructive method that looks up a resource by name without changing its row; rows that it changes are pinned
    /// anyway. Pin a version number to keep a held call from undoing a later change.
    #[must_use]
    pub fn pinned(mut self, pointer: &'static str) -> Self {
        self.pinned = Some(pointer);
        self
    }

    /// Sets the function that returns the resource that an input acts on.
    #[must_use]
    pub fn on(mut self, resource: impl Fn(&Value) -> Resource + Send + Sync + 'static) -> Self {
        self.resource = Arc::new(resource);
        self
    }

    /// `group.name`.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.group, self.name)
    }
}
