//! `palisade top`.

mod history;

use palisade_client::Record;
use palisade_contract::access::ResourceUsage;
use palisade_history::api::{
    GET_USAGE, GET_USAGE_HISTORY, GetTraffic, GetUsage, GetUsageHistory, InstanceUsage, NodeUsage,
};
use serde_json::Value;

use super::traffic;
use crate::{
    Session,
    output::{self, Failure, Format, Layout, Outcome, Table, human, shown},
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
        let request = GetUsageHistory {
            workload: self.workload.clone(),
            node: self.node.clone(),
            instance: self.instance.clone(),
            app: self.app.clone(),
            since: self.since.clone(),
            until: self.until.clone(),
            tenant: self.whose.tenant.clone(),
        };
        let history = session.client()?.fetch(GET_USAGE_HISTORY, &request).await?;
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
        let request = GetUsage {
            workload: self.workload.clone(),
            node: self.node.clone(),
            pool: self.pool.clone(),
            tenant: self.whose.tenant.clone(),
        };
        let Record { value: usage, body } = session.client()?.fetch(GET_USAGE, &request).await?;
        let (nodes, node_bodies) =
            self.sorted(usage.nodes, &body["nodes"], |node| (&node.name, &node.usage));
        let (instances, instance_bodies) =
            self.sorted(usage.instances, &body["instances"], |one| (&one.name, &one.usage));

        let format = session.format();
        let print_nodes =
            || Layout::of_table("node", node_table(&nodes)).print_list(format, &node_bodies);
        let print_instances = || {
            let table = instance_table(&instances, format == Format::Wide);
            Layout::of_table("instance", table).print_list(format, &instance_bodies)
        };
        match (self.only, format) {
            (Some(Part::Nodes), _) => print_nodes()?,
            (None, Format::Json | Format::Yaml) => {
                let both =
                    serde_json::json!({ "nodes": node_bodies, "instances": instance_bodies });
                output::data(output::render_value(format, &both)?.as_bytes())?;
            }
            (None, _) if !nodes.is_empty() => {
                print_nodes()?;
                if format != Format::Name && !instances.is_empty() {
                    output::data(b"\n")?;
                }
                print_instances()?;
            }
            _ => print_instances()?,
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

    /// Sorts records together with their JSON.
    fn sorted<T>(
        &self,
        records: Vec<T>,
        bodies: &Value,
        key: fn(&T) -> (&String, &Option<ResourceUsage>),
    ) -> (Vec<T>, Vec<Value>) {
        let amount = |record: &T| {
            let usage = key(record).1.as_ref()?;
            match self.sort {
                Order::Name => None,
                Order::Cpu => usage.cpu_milli,
                Order::Memory => usage.memory_bytes,
            }
        };
        let bodies = bodies.as_array().into_iter().flatten().cloned();
        let mut all = Vec::from_iter(records.into_iter().zip(bodies));
        all.sort_by(|(one, _), (other, _)| {
            let by_name = || output::numbered(key(one).0).cmp(&output::numbered(key(other).0));
            amount(other).cmp(&amount(one)).then_with(by_name)
        });
        all.into_iter().unzip()
    }
}

/// One line for each node that did not respond.
fn warnings(
    nodes: &[NodeUsage],
    instances: &[InstanceUsage],
) -> std::collections::BTreeSet<String> {
    let errors = nodes.iter().map(|node| (&node.name, &node.error));
    let errors = errors.chain(instances.iter().map(|one| (&one.node_name, &one.error)));
    errors
        .filter_map(|(node, why)| {
            Some(format!("node {} did not respond: {}", shown(node), why.as_ref()?))
        })
        .collect()
}

const COLUMNS: [&str; 9] =
    ["CPU", "CPU%", "MEMORY", "MEMORY%", "NET-IN", "NET-OUT", "DISK-READ", "DISK-WRITE", "NOTE"];

/// The cells under [`COLUMNS`]. The percentages are of `cpu_max` and `memory_max`.
fn cells(
    usage: Option<&ResourceUsage>,
    has_error: bool,
    cpu_max: Option<u64>,
    memory_max: Option<u64>,
) -> Vec<String> {
    let used = usage.copied().unwrap_or_default();
    let share = |part: Option<u64>, whole: Option<u64>| {
        Some(format!("{}%", part?.saturating_mul(100).checked_div(whole?)?))
    };
    let rate = |bytes: Option<u64>| bytes.map(|bytes| format!("{}/s", human::bytes(bytes)));
    let note = match usage {
        _ if has_error => Some("no response"),
        None => Some("not running"),
        Some(_) => None,
    };
    let cells = [
        used.cpu_milli.map(|milli| format!("{milli}m")),
        share(used.cpu_milli, cpu_max),
        used.memory_bytes.map(human::bytes),
        share(used.memory_bytes, memory_max),
        rate(used.received_bytes_per_second),
        rate(used.sent_bytes_per_second),
        rate(used.read_bytes_per_second),
        rate(used.written_bytes_per_second),
        note.map(str::to_owned),
    ];
    cells.into_iter().map(Option::unwrap_or_default).collect()
}

fn node_table(nodes: &[NodeUsage]) -> Table {
    let mut table = Table::new(&[&["NODE"][..], &COLUMNS].concat());
    for node in nodes {
        let usage = cells(
            node.usage.as_ref(),
            node.error.is_some(),
            Some(node.cpu_total_milli),
            Some(node.memory_total_bytes),
        );
        table.row([vec![node.name.clone()], usage].concat());
    }
    table
}

fn instance_table(instances: &[InstanceUsage], wide: bool) -> Table {
    let has_tenants = instances.iter().any(|one| !one.tenant.is_empty());
    let name_count = if wide || has_tenants { 3 } else { 2 };
    let mut table = Table::new(&[&["INSTANCE", "NODE", "TENANT"][..name_count], &COLUMNS].concat());
    for one in instances {
        let names = [&one.name, &one.node_name, &one.tenant].into_iter().take(name_count).cloned();
        let usage = cells(
            one.usage.as_ref(),
            one.error.is_some(),
            one.cpu_limit_milli,
            one.memory_limit_bytes,
        );
        table.row(names.chain(usage).collect());
    }
    table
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
        ]
        .map(crate::samples::sample);
        insta::assert_snapshot!(instance_table(&instances, false).render(), @r"
        INSTANCE  NODE  CPU   CPU%  MEMORY  MEMORY%  NET-IN  NET-OUT  DISK-READ  DISK-WRITE  NOTE
        web-1     a     250m  -     1 MiB   25%      -       -        -          2 KiB/s     -
        web-2     a     -     -     -       -        -       -        -          -           not running
        web-3     b     -     -     -       -        -       -        -          -           no response
        ");
        let nodes =
            [crate::samples::sample(json!({"name": "b", "error": "its agent is not connected"}))];
        let expected = ["node b did not respond: its agent is not connected"];
        assert_eq!(Vec::from_iter(warnings(&nodes, &instances)), expected);
    }
}
