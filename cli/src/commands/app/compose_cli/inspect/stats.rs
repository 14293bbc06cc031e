//! `compose stats`.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use futures::future::try_join_all;
use palisade_client::edge;
use palisade_history::api::{GET_USAGE, GetUsage, InstanceUsage, Usage};
use serde_json::{Value, json};

use super::{Deployed, Invocation};
use crate::{
    commands::app::{
        overview::Role,
        status::{Fields, Template},
    },
    output::{self, Outcome, human},
};

const EVERY: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";
/// What Docker prints in place of a figure that it does not have.
const UNKNOWN: &str = "--";
const FIELDS: Fields = &[
    ("Container", "CONTAINER"),
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
];
const COLUMNS: [&str; 7] = ["ID", "Name", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "BlockIO"];

#[derive(Debug, clap::Args)]
pub(crate) struct Stats {
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Include the containers that are not running
    #[arg(short, long)]
    all: bool,
    /// Output format: table, json, or a template such as '{{.Name}} {{.CPUPerc}}'
    #[arg(long)]
    format: Option<String>,
    /// Print the figures once
    #[arg(long)]
    no_stream: bool,
    /// Do not shorten ids, which never happens
    #[arg(long = "no-trunc")]
    _no_trunc: bool,
}

impl Stats {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let template = Template::parse(self.format.as_deref(), FIELDS, &COLUMNS)?;
        let mut deployed = Deployed::read(compose, &self.services).await?;
        loop {
            let usage = usage(&deployed).await?;
            if !self.no_stream && io::stdout().is_terminal() {
                output::stream(CLEAR_SCREEN)?;
            }
            output::stream(template.render(&self.rows(&deployed, &usage)).as_bytes())?;
            if self.no_stream {
                return Ok(());
            }

            edge::sleep(EVERY).await;
            deployed.overview.refresh(&deployed.client, &deployed.selection.target).await?;
        }
    }

    fn rows(&self, deployed: &Deployed, usage: &Usage) -> Vec<Value> {
        let mut rows = Vec::new();
        for container in deployed.selection.among(&deployed.overview) {
            if !self.all && !container.state.is_up() {
                continue;
            }
            // Only instances are measured.
            let is_own = |own: &&InstanceUsage| {
                container.role == Role::Main && own.id.as_str() == container.instance_id
            };
            let own = usage.instances.iter().find(is_own);
            if let Some(why) = own.and_then(|own| own.error.as_ref()) {
                output::warn(
                    output::Harmless,
                    format!("the node of {} did not respond: {why}", container.name),
                );
            }

            let node = usage.nodes.iter().find(|node| node.name == container.node);
            let limit = own
                .and_then(|own| own.memory_limit_bytes)
                .or(node.map(|node| node.memory_total_bytes));
            let used = own.and_then(|own| own.usage).unwrap_or_default();
            rows.push(json!({
                "Container": container.id(),
                "ID": container.id(),
                "Name": deployed.selection.full_name(container),
                "CPUPerc": percent(used.cpu_milli, Some(1000)),
                "MemUsage": sizes([used.memory_bytes, limit], ""),
                "MemPerc": percent(used.memory_bytes, limit),
                "NetIO": sizes([used.received_bytes_per_second, used.sent_bytes_per_second], "/s"),
                "BlockIO": sizes([used.read_bytes_per_second, used.written_bytes_per_second], "/s"),
                "PIDs": UNKNOWN,
            }));
        }
        rows
    }
}

/// Asks only the nodes of the selected services.
async fn usage(Deployed { client, selection, overview }: &Deployed) -> Outcome<Usage> {
    let mut calls = Vec::new();
    for member in &overview.app.members {
        if member.is_workload() && selection.includes(&member.service) {
            let request = GetUsage {
                workload: Some(member.name.clone()),
                tenant: overview.whose.tenant.clone(),
                ..GetUsage::default()
            };
            calls.push(async move {
                match client.fetch(GET_USAGE, &request).await {
                    Err(error) if error.is("NOT_FOUND") => Ok(None),
                    response => response.map(|usage| Some(usage.value)),
                }
            });
        }
    }

    let mut all = Usage { nodes: Vec::new(), instances: Vec::new() };
    for usage in try_join_all(calls).await?.into_iter().flatten() {
        all.nodes.extend(usage.nodes);
        all.instances.extend(usage.instances);
    }
    Ok(all)
}

fn percent(part: Option<u64>, whole: Option<u64>) -> String {
    match part.zip(whole).and_then(|(part, whole)| part.saturating_mul(10_000).checked_div(whole)) {
        Some(hundredths) => format!("{}.{:02}%", hundredths / 100, hundredths % 100),
        None => UNKNOWN.to_owned(),
    }
}

fn sizes(pair: [Option<u64>; 2], suffix: &str) -> String {
    let size = |bytes: u64| human::bytes(bytes).replace(' ', "") + suffix;
    pair.map(|bytes| bytes.map_or_else(|| UNKNOWN.to_owned(), size)).join(" / ")
}
