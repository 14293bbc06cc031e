//! `palisade top`.

mod history;

use palisade_client::{BASE, Call};
use palisade_history::api::GetTraffic;
use serde_json::Value;

use super::traffic;
use crate::{
    Session,
    output::{self, Failure, Format, Outcome, Table, View, cell, human, text},
    session::Whose,
};

/// Flags of `top`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("subject").args(["workload", "node", "instance", "app"]).multiple(true))]
pub struct Top {
    /// Show only nodes, only instances and running batch tasks, or only routes
    #[arg(value_enum)]
    only: Option<Part>,
    /// Only this workload's instances, and their nodes
    #[arg(long, value_name = "NAME")]
    workload: Option<String>,
    /// Only this node and its instances
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Only this pool's nodes and their instances
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// The order of the rows; cpu and memory put the largest first
    #[arg(long, value_enum, default_value_t = Order::Name)]
    sort: Order,
    /// Show the history from this time, such as 1h, 7d or 2026-03-01T02:30:00Z, for a workload, node, instance or app
    #[arg(long, value_name = "TIME", requires = "subject", conflicts_with_all = ["only", "pool", "sort"])]
    since: Option<String>,
    /// End the history at this time [default: now]
    #[arg(long, value_name = "TIME", requires = "since")]
    until: Option<String>,
    /// With --since, only this instance
    #[arg(long, value_name = "NAME", requires = "since")]
    instance: Option<String>,
    /// With --since, only this app's instances
    #[arg(long, value_name = "NAME", requires = "since")]
    app: Option<String>,
    #[command(flatten)]
    whose: Whose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Nodes,
    Instances,
    Routes,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Order {
    Name,
    Cpu,
    Memory,
}

impl Top {
    async fn history(&self, session: &Session) -> Outcome {
        let call = Call::get(format!("{BASE}/usage/history"))
            .query_some("workload", self.workload.as_ref())
            .query_some("node", self.node.as_ref())
            .query_some("instance", self.instance.as_ref())
            .query_some("app", self.app.as_ref())
            .query_some("since", self.since.as_ref())
            .query_some("until", self.until.as_ref());
        let history = session.client()?.call(self.whose.say(call)).await?.body;
        history::print(session.format(), &history)
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        if self.since.is_some() {
            return self.history(session).await;
        }
        let routes = self.routes();
        if self.only == Some(Part::Routes) {
            let routes = routes.ok_or_else(|| Failure::usage("a route has no node and no pool"))?;
            return traffic::print(&session.client()?, session.format(), &routes).await;
        }
        let call = Call::get(format!("{BASE}/usage"))
            .query_some("workload", self.workload.as_ref())
            .query_some("node", self.node.as_ref())
            .query_some("pool", self.pool.as_ref());
        let usage = session.client()?.call(self.whose.say(call)).await?.body;
        let (nodes, instances) = (self.sorted(&usage["nodes"]), self.sorted(&usage["instances"]));
        let format = session.format();
        match (self.only, format) {
            (Some(Part::Nodes), _) => output::print_list::<Nodes>(format, &nodes)?,
            (None, Format::Json | Format::Yaml) => {
                let both = serde_json::json!({ "nodes": nodes, "instances": instances });
                output::data(output::render_value(format, &both)?.as_bytes())?;
            }
            (None, _) if !nodes.is_empty() => {
                output::print_list::<Nodes>(format, &nodes)?;
                if format != Format::Name && !instances.is_empty() {
                    output::data(b"\n")?;
                }
                output::print_list::<Instances>(format, &instances)?;
            }
            _ => output::print_list::<Instances>(format, &instances)?,
        }
        for warning in warnings(&nodes, &instances) {
            output::warn(output::Harmless, warning);
        }
        match routes.filter(|_| self.only.is_none()) {
            Some(routes) => traffic::append(&session.client()?, format, &routes).await,
            None => Ok(()),
        }
    }

    /// The routes that the flags select. `None` if they select by place.
    fn routes(&self) -> Option<GetTraffic> {
        (self.node.is_none() && self.pool.is_none()).then(|| GetTraffic {
            workload: self.workload.clone(),
            app: None,
            tenant: self.whose.tenant.clone(),
        })
    }

    fn sorted(&self, records: &Value) -> Vec<Value> {
        let mut records = output::by_name(records.as_array().cloned().unwrap_or_default());
        let by = match self.sort {
            Order::Name => return records,
            Order::Cpu => "/usage/cpuMilli",
            Order::Memory => "/usage/memoryBytes",
        };
        records.sort_by_key(|record| std::cmp::Reverse(amount(record, by)));
        records
    }
}

/// One line for each node that did not respond.
fn warnings(nodes: &[Value], instances: &[Value]) -> std::collections::BTreeSet<String> {
    let named = nodes.iter().map(|one| (one, "/name"));
    let named = named.chain(instances.iter().map(|one| (one, "/nodeName")));
    let line = |(record, name): (&Value, &str)| {
        let why = text(record, "/error")?;
        Some(format!("node {} did not respond: {why}", cell(record, name)))
    };
    named.filter_map(line).collect()
}

fn amount(record: &Value, pointer: &str) -> Option<u64> {
    record.pointer(pointer).and_then(Value::as_u64)
}

const COLUMNS: [&str; 9] =
    ["CPU", "CPU%", "MEMORY", "MEMORY%", "NET-IN", "NET-OUT", "DISK-READ", "DISK-WRITE", "NOTE"];

/// The cells under [`COLUMNS`]. The percentages are of the amounts at the two pointers.
fn cells(record: &Value, cpu_of: &str, memory_of: &str) -> Vec<String> {
    let used = |field: &str| amount(record, &format!("/usage/{field}"));
    let share = |field: &str, of: &str| {
        let percent = used(field)?.saturating_mul(100).checked_div(amount(record, of)?)?;
        Some(format!("{percent}%"))
    };
    let rate = |what: &str| {
        used(&format!("{what}BytesPerSecond")).map(|bytes| format!("{}/s", human::bytes(bytes)))
    };
    let note = match (text(record, "/error"), record["usage"].is_null()) {
        (Some(_), _) => Some("no response"),
        (None, true) => Some("not running"),
        (None, false) => None,
    };
    let cells = [
        used("cpuMilli").map(|milli| format!("{milli}m")),
        share("cpuMilli", cpu_of),
        used("memoryBytes").map(human::bytes),
        share("memoryBytes", memory_of),
        rate("received"),
        rate("sent"),
        rate("read"),
        rate("written"),
        note.map(str::to_owned),
    ];
    cells.into_iter().map(Option::unwrap_or_default).collect()
}

struct Nodes;

impl View for Nodes {
    const KIND: &'static str = "node";

    fn table(nodes: &[Value], _wide: bool) -> Table {
        let mut table = Table::new(&[&["NODE"][..], &COLUMNS].concat());
        for node in nodes {
            let usage = cells(node, "/cpuTotalMilli", "/memoryTotalBytes");
            table.row([vec![cell(node, "/name")], usage].concat());
        }
        table
    }
}

struct Instances;

impl View for Instances {
    const KIND: &'static str = "instance";

    fn table(instances: &[Value], wide: bool) -> Table {
        let names = [("INSTANCE", "/name"), ("NODE", "/nodeName"), ("TENANT", "/tenant")];
        let has_tenants = instances.iter().any(|one| text(one, "/tenant").is_some());
        let names = &names[..if wide || has_tenants { 3 } else { 2 }];
        let header: Vec<&str> = names.iter().map(|(title, _)| *title).chain(COLUMNS).collect();
        let mut table = Table::new(&header);
        for instance in instances {
            let names = names.iter().map(|(_, pointer)| cell(instance, pointer));
            table
                .row(names.chain(cells(instance, "/cpuLimitMilli", "/memoryLimitBytes")).collect());
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_figures_are_dashes_with_a_reason() {
        let usage = json!({"cpuMilli": 250, "memoryBytes": 1 << 20, "writtenBytesPerSecond": 2048});
        let instances = [
            json!({"name": "web-1", "nodeName": "a", "usage": usage, "memoryLimitBytes": 4 << 20}),
            json!({"name": "web-2", "nodeName": "a"}),
            json!({"name": "web-3", "nodeName": "b", "error": "its agent is not connected"}),
        ];
        insta::assert_snapshot!(Instances::table(&instances, false).render(), @r"
        INSTANCE  NODE  CPU   CPU%  MEMORY  MEMORY%  NET-IN  NET-OUT  DISK-READ  DISK-WRITE  NOTE
        web-1     a     250m  -     1 MiB   25%      -       -        -          2 KiB/s     -
        web-2     a     -     -     -       -        -       -        -          -           not running
        web-3     b     -     -     -       -        -       -        -          -           no response
        ");
        let nodes = [json!({"name": "b", "error": "its agent is not connected"})];
        let expected = ["node b did not respond: its agent is not connected"];
        assert_eq!(Vec::from_iter(warnings(&nodes, &instances)), expected);
    }
}
