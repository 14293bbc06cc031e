//! An example plugin that manages expiring widgets. It has a table, methods, CLI commands, an
//! event, a periodic reconciler, a migration, a doctor check, tenant teardown and code on the agent.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use futures::future::{BoxFuture, FutureExt};
use palisade_contract::{
    Catalog, Check, CliVerb, Context, Error, Finding, Method, MethodContext, Migration, Module,
    NodeId, Periodic, Problems, ReconcileContext, Reconciler, Resource, Result, Run, Severity,
    ShardBy, Sweep, Verb, Watched,
    method::Records,
    node::Node,
    node_spec::{self, NodeSpecPart},
    removal::Loss,
};
use palisade_state::{Declared, Index, Table, Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const WIDGETS: Table<String, Widget> = Table::new(
    "plg_acme_widgets",
    &[
        Index { name: "tenant", keys: |widget: &Widget| vec![widget.tenant.clone()] },
        Index {
            name: "node",
            keys: |widget: &Widget| widget.node.iter().map(NodeId::key).collect(),
        },
    ],
);
/// The key of the plugin's section in a node's spec.
pub const SECTION: &str = "acme.widgets";
const MANY: usize = 10_000;
/// Rows that one transaction removes: what is too large for one is refused, each time.
const AT_ONCE: usize = 100;

/// A row. Fields that come later have defaults, so that older rows are still read.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Widget {
    /// `<tenant>/<name>`, its key.
    id: String,
    tenant: String,
    #[serde(default)]
    colour: String,
    node: Option<NodeId>,
    /// By the cluster's clock.
    expires_at_ms: u64,
}

/// A widget.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Shown {
    id: String,
    tenant: String,
    colour: String,
    node: Option<NodeId>,
    /// The `ETag`. A mutation returns 0, which the server replaces with the committed revision.
    revision: u64,
}

impl Shown {
    fn of(Widget { id, tenant, colour, node, .. }: Widget, revision: u64) -> Self {
        Self { id, tenant, colour, node, revision }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Put {
    /// The name.
    widget: String,
    /// The owning tenant. Defaults to the caller's tenant.
    #[serde(default)]
    tenant: String,
    /// Any word.
    colour: String,
    /// Time to live in seconds, from 1 to 86400.
    ttl_seconds: u64,
    /// The node that stocks it, by name or id.
    node: Option<String>,
}

impl Check for Put {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !palisade_contract::id::is_name(&self.widget) {
            problems.add(format!("{at}/widget"), palisade_contract::id::NAME_RULE);
        }
        if !self.tenant.is_empty() && !palisade_contract::id::is_name(&self.tenant) {
            problems.add(format!("{at}/tenant"), palisade_contract::id::NAME_RULE);
        }
        if !(1..=86_400).contains(&self.ttl_seconds) {
            problems.add(format!("{at}/ttlSeconds"), "must be 1 to 86400");
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct One {
    /// The name.
    widget: String,
    #[serde(default)]
    tenant: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Which {
    #[serde(default)]
    tenant: Option<String>,
}

impl Check for One {}
impl Check for Which {}

fn put(cx: &MethodContext, tx: &mut Tx, input: Put) -> Result<Shown> {
    let Put { widget, tenant, colour, ttl_seconds, node } = input;
    cx.context.ports.tenant_open(tx, &tenant)?;
    let node = node.map(|name| find_node(&cx.context, tx, &name)).transpose()?;
    let expires_at_ms = tx.view().clock().now_ms + ttl_seconds * 1000;
    let widget = Widget { id: format!("{tenant}/{widget}"), tenant, colour, node, expires_at_ms };
    let before = tx.get_versioned(&WIDGETS, &widget.id)?;
    cx.check_if_match(before.as_ref().map_or(0, |before| before.stamp.modified_rev))?;

    if let Some(before) = &before {
        invalidate_spec(tx, &before.value)?;
    }
    invalidate_spec(tx, &widget)?;
    tx.put(&WIDGETS, &widget.id, &widget)?;
    let about = format!("widget/{}", widget.id);
    tx.publish("acme.widget.put", &widget.tenant, about, &json!({ "colour": widget.colour }));
    Ok(Shown::of(widget, 0))
}

fn find_node(cx: &Context, tx: &mut Tx, name: &str) -> Result<NodeId> {
    let found = cx.ports.nodes.get()?.find_in(tx, name)?;
    Ok(found.ok_or_else(|| Error::not_found("node", name))?.id)
}

/// Makes the control plane call `node_spec` again for the widget's node.
fn invalidate_spec(tx: &mut Tx, widget: &Widget) -> Result<()> {
    match &widget.node {
        Some(node) => node_spec::invalidate(tx, node),
        None => Ok(()),
    }
}

fn get(_: &MethodContext, view: &View, input: One) -> Result<Shown> {
    let found = WIDGETS.get(view, &format!("{}/{}", input.tenant, input.widget))?;
    let Versioned { value, stamp } =
        found.ok_or_else(|| Error::not_found("widget", &input.widget))?;
    Ok(Shown::of(value, stamp.modified_rev))
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: Which,
    after: &str,
) -> Result<Records<'a, Shown>> {
    let wanted = move |widget: &Widget| input.tenant.as_ref().is_none_or(|t| *t == widget.tenant);
    Ok(Box::new(WIDGETS.behind(view, after).filter_map(move |row| match row {
        Ok((_, row)) => {
            wanted(&row.value).then(|| Ok(Shown::of(row.value, row.stamp.modified_rev)))
        }
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

/// Takes away what has expired; one worker of the cluster runs it at a time, fenced by its lease.
struct Expiry;

impl Reconciler for Expiry {
    fn name(&self) -> &'static str {
        "acme.widgets"
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn periodic(&self) -> Vec<Periodic> {
        vec![Periodic { key: "expired".to_owned(), every: Duration::from_secs(1) }]
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _key: &'a str) -> BoxFuture<'a, Result<Run>> {
        let expire = |tx: &mut Tx| {
            let now_ms = tx.view().clock().now_ms;
            let all = tx.scan(&WIDGETS, b"")?.into_iter();
            let due = all.filter(|(_, widget)| widget.expires_at_ms <= now_ms);
            // The rest is the next run's.
            for (id, widget) in due.take(AT_ONCE) {
                tx.delete(&WIDGETS, &id)?;
                invalidate_spec(tx, &widget)?;
                let about = format!("widget/{id}");
                tx.publish("acme.widget.expired", &widget.tenant, about, &json!({}));
            }
            Ok(())
        };
        // What it writes and the end of the run commit together.
        async move { cx.finish(expire).await.map(|_| Run::Done) }.boxed()
    }
}

/// The plugin's section of a node's spec.
#[derive(Serialize, Deserialize)]
pub struct Stock {
    widgets: usize,
}

/// Runs on the agent, and keeps the number of the node's widgets in a file.
pub fn write_stock(stock: Option<Stock>, data_dir: &Path) -> io::Result<()> {
    let file = data_dir.join("acme-widgets.txt");
    match stock {
        Some(stock) => fs::write(file, format!("{}\n", stock.widgets)),
        None if file.try_exists()? => fs::remove_file(file),
        None => Ok(()),
    }
}

/// Widgets that expire.
pub struct AcmeWidgets;

impl Module for AcmeWidgets {
    fn name(&self) -> &'static str {
        "acme-widgets"
    }

    fn plugin(&self) -> Option<&'static str> {
        Some("acme")
    }

    fn tables(&self) -> Vec<Declared> {
        vec![WIDGETS.declared()]
    }

    fn migrations(&self) -> Vec<Migration> {
        // Widgets had no colour once. It is one transaction: a table that may outgrow one is backfilled by a reconciler.
        let grey = |tx: &mut Tx| {
            for (id, widget) in tx.scan(&WIDGETS, b"")? {
                if widget.colour.is_empty() {
                    tx.put(&WIDGETS, &id, &Widget { colour: "grey".to_owned(), ..widget })?;
                }
            }
            Ok(())
        };
        vec![Migration { name: "acme-widgets/0001_grey", run: Arc::new(grey) }]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:acme:read", "compute:acme:write"],
            resource_types: vec!["widget"],
        }
    }

    fn methods(&self) -> Vec<Method> {
        let on = |input: &Value| {
            let text = |field| input.get(field).and_then(Value::as_str).unwrap_or_default();
            Resource::of_tenant("widget", text("widget"), text("tenant"))
        };
        vec![
            Method::mutation("widgets", "put", "compute:acme:write", put)
                .summary("Create a widget, or update its colour and time to live.")
                .rest(Verb::Put, "/widgets/{widget}")
                .on(on),
            Method::query("widgets", "get", "compute:acme:read", get)
                .summary("Get a widget.")
                .rest(Verb::Get, "/widgets/{widget}")
                .on(on),
            Method::listing("widgets", "list", "compute:acme:read", list)
                .summary("List widgets.")
                .rest(Verb::Get, "/widgets")
                .watched(Watched::Records)
                .on(on),
        ]
    }

    fn cli(&self) -> Vec<CliVerb> {
        let columns = &[("ID", "/id"), ("COLOUR", "/colour")];
        let verb = |verb, method| CliVerb { noun: "widget", verb, method, columns };
        vec![verb("put", "widgets.put"), verb("show", "widgets.get"), verb("ls", "widgets.list")]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Expiry)]
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let stock = Stock { widgets: WIDGETS.by_index(view, "node", node.id.as_str())?.len() };
        let mut part = NodeSpecPart::default();
        if stock.widgets > 0 {
            part.host_config.insert(SECTION.to_owned(), json!(stock));
        }
        Ok(part)
    }

    fn self_check(&self, _: &Context, view: &View) -> Result<Vec<Finding>> {
        let count = view.count(WIDGETS.name());
        let many = Finding {
            check: "acme.widgets.many".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "there are {count} widgets, and each run of acme.widgets scans all of them"
            ),
            fix: "give widgets a shorter ttlSeconds".to_owned(),
            count: Some(count as u64),
        };
        Ok(if count > MANY { vec![many] } else { vec![] })
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let rows = tx.by_index(&WIDGETS, "tenant", tenant)?;
        Ok(Vec::from_iter(Loss::of("widget", rows.into_iter().map(|(id, _)| id))))
    }

    fn tenant_deleted(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let rows = tx.by_index(&WIDGETS, "tenant", tenant)?;
        for (id, widget) in rows.iter().take(AT_ONCE) {
            tx.delete(&WIDGETS, id)?;
            invalidate_spec(tx, widget)?;
        }
        Ok(if rows.len() > AT_ONCE { Sweep::Again } else { Sweep::Done })
    }
}
