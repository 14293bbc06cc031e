//! `palisade node`.

mod drain;
mod resources;
mod ssh;
mod usage;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_capacity::api::{PLAN_REBALANCE, RebalanceRequest};
use palisade_client::{BASE, Call, edge, segment};
use palisade_inventory::api::NodeResponse;
use serde_json::Value;

use super::{
    approval::is_held,
    command::{Commands, finished},
};
use crate::{
    Session,
    output::{
        self, Cell, Column, Format, Outcome, Table, View, cell, computed, from_record, human,
        number, text,
    },
    session::{Narrow, Read, Whose},
    watch::WatchFlag,
};

/// Flags of `node`.
#[derive(Debug, clap::Args)]
pub struct Node {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
        #[command(flatten)]
        narrow: Narrow,
        #[command(flatten)]
        flag: WatchFlag,
    },
    /// Show a node
    #[command(visible_alias = "get")]
    Show {
        /// Name or ID
        node: String,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
    },
    /// Change the labels or the capacity of a node
    Set(resources::Set),
    /// Rewrite the resource ledgers of nodes from their instances
    Fix(Change),
    /// Ping the agents of nodes and show the round-trip time
    Ping(Ping),
    /// Log in to a node, or run a command there, with a short-lived SSH certificate
    Ssh(ssh::Ssh),
    /// Resume scheduling new instances on nodes, and end their drains
    Uncordon(Change),
    /// Cordon a node and move its instances to other nodes
    Drain(drain::Drain),
}

#[derive(Debug, clap::Args)]
struct Change {
    /// Names or IDs
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    whose: Whose,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Ping {
    /// Names or IDs
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    whose: Whose,
    /// Do not wait for the response
    #[arg(long)]
    no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Node {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Ls { whose, read, narrow, flag } => {
                let call = whose.say(read.get(format!("{BASE}/nodes")));
                let is_table = matches!(session.format(), Format::Table | Format::Wide);
                if !is_table || flag.watch || !read.is_current() {
                    return flag.list_by_name::<Nodes>(session, &narrow, call).await;
                }

                let client = session.client()?;
                let mut nodes = narrow.ordered(client.list(narrow.say(call)).await?);
                usage::add(&client, &whose, &mut nodes).await;
                output::print_list::<Nodes>(session.format(), &nodes)
            }
            Verb::Show { node, whose, read } => {
                let call = whose.say(read.get(format!("{BASE}/nodes/{}", segment(&node))));
                let answer = session.client()?.call(call).await?;
                read.tell(&answer);
                output::print_one::<Nodes>(session.format(), &answer.body)?;
                resources::warn(session, &node, &whose).await
            }
            Verb::Ssh(ssh) => ssh.run(session).await,
            Verb::Set(set) => set.run(session).await,
            Verb::Fix(change) => {
                for node in session.each(&change.nodes) {
                    resources::fix(session, node, &change.whose, change.dry_run).await?;
                }
                Ok(())
            }
            Verb::Drain(drain) => drain.run(session).await,
            Verb::Ping(asked) => ping(session, &asked).await,
            Verb::Uncordon(change) => change.uncordon(session).await,
        }
    }
}

/// The round trip is from here through the control plane's state to the agent, and back.
async fn ping(session: &Session, asked: &Ping) -> Outcome {
    let client = session.client()?;
    if !asked.dry_run && !asked.no_wait {
        let read = asked.whose.say(Call::get(format!("{BASE}/commands/none")));
        crate::committed::require_readable(&client, read).await?;
    }
    for node in session.each(&asked.nodes) {
        let begin = edge::now();
        let call = asked.whose.say(Call::post(format!("{BASE}/nodes/{}/ping", segment(node))));
        let sent = client.call(call.dry_run(asked.dry_run)).await?.body;
        if asked.dry_run || asked.no_wait {
            print_change::<Commands>(session, &sent, node, "ping requested", asked.dry_run)?;
            continue;
        }
        let mut record = finished(session, &client, &sent).await?;
        let ms = u64::try_from(begin.elapsed().as_millis()).unwrap_or(u64::MAX);
        match session.format() {
            Format::Table | Format::Wide => {
                let name = cell(&record, "/nodeName");
                output::data(format!("node/{name} responded in {ms} ms\n").as_bytes())?;
            }
            _ => {
                record["roundTripMs"] = ms.into();
                session.print::<Commands>(&record)?;
            }
        }
    }
    Ok(())
}

impl Change {
    async fn uncordon(self, session: &Session) -> Outcome {
        let client = session.client()?;
        for node in session.each(&self.nodes) {
            let call =
                self.whose.say(Call::post(format!("{BASE}/nodes/{}/uncordon", segment(node))));
            let answer = client.call(call.dry_run(self.dry_run)).await?;
            if is_held(session, &answer, false).await? {
                continue;
            }
            print_change::<Nodes>(session, &answer.body, node, "uncordoned", self.dry_run)?;
            if !self.dry_run {
                say_if_bunched(&client, &cell(&answer.body, "/pool")).await;
            }
        }
        Ok(())
    }
}

/// Instances do not return to a node after its maintenance.
async fn say_if_bunched(client: &palisade_client::Client, pool: &str) {
    let request = RebalanceRequest { pool: Some(pool.to_owned()), max_moves: Some(200) };
    // The node is uncordoned, and its operator need not be allowed to plan a rebalance. `doctor` says the same.
    let Ok(plan) = client.fetch(PLAN_REBALANCE, &request).await else { return };
    let spreading = plan.moves.iter().filter(|one| one.meets_spread);
    let bunched = Vec::from_iter(spreading.map(|one| output::shown(&one.instance)));
    if !bunched.is_empty() {
        output::say(format!(
            "note: instances stay where they are, so their `spread` is not met: {}; run `palisade rebalance run --pool {pool}`",
            palisade_contract::risks::abridged(&bunched)
        ));
    }
}

/// Prints the result of a change: a line, or the record.
pub(super) fn print_change<V: View>(
    session: &Session,
    record: &Value,
    asked: &str,
    done: &str,
    dry: bool,
) -> Outcome {
    session.print_change(&output::Layout::of::<V>(), record, asked, done, dry)
}

/// How nodes are shown.
pub(super) struct Nodes;

impl Nodes {
    /// The phase, with what an operator did to it.
    fn status(node: &NodeResponse) -> String {
        let phase = output::word(&node.node.status.phase);
        [vec![phase.as_str()], node.conditions()].concat().join(",")
    }

    fn drain(node: &NodeResponse) -> String {
        node.drain_message().unwrap_or_default().to_owned()
    }

    fn cpu(node: &Value) -> String {
        let total = node.pointer("/capacity/cpumem/cpu").and_then(Value::as_f64);
        let used = node.pointer("/used/cpumem/cpu").and_then(Value::as_f64).unwrap_or(0.0);
        match total {
            Some(total) => format!("{}/{}", human::cpus(used), human::cpus(total)),
            None => format!("0/{}", cell(node, "/facts/threads")),
        }
    }

    fn memory(node: &Value) -> String {
        let total = match number(node, "/capacity/cpumem/memory") {
            0 => number(node, "/facts/memoryBytes"),
            total => total,
        };
        format!("{}/{}", compact(number(node, "/used/cpumem/memory")), compact(total))
    }

    fn address(NodeResponse { node, .. }: &NodeResponse) -> String {
        let reported = &node.status.address;
        if reported.is_empty() { node.facts.address.clone() } else { reported.clone() }
    }
}

impl View for Nodes {
    const KIND: &'static str = "node";

    fn has_left_its_name(node: &Value) -> bool {
        text(node, "/status/phase") == Some("retired")
    }

    fn table(nodes: &[Value], wide: bool) -> Table {
        Self::table_at(nodes, wide, Timestamp::now())
    }
}

impl Nodes {
    fn table_at(nodes: &[Value], wide: bool, now: Timestamp) -> Table {
        let is_measured = nodes.iter().any(|node| node.get(usage::FIELD).is_some());
        let mut columns = vec![
            Column::text("NAME", "/name"),
            computed("STATUS", |node| from_record(node, Self::status)),
        ];
        if is_measured {
            columns.push(computed("CPU-USED", usage::cpu));
        }
        columns.push(computed("CPU-RESERVED", Self::cpu));
        if is_measured {
            columns.push(computed("MEMORY-USED", usage::memory));
        }
        columns.extend([
            computed("MEMORY-RESERVED", Self::memory),
            Column::text("INSTANCES", "/allocations"),
            computed("ADDRESS", |node| from_record(node, Self::address)),
            Column::new("AGE", Cell::Age("/joinedAt")),
            Column::text("POOL", "/pool").wide(),
            Column::text("REPLICA", "/status/replica").wide(),
            Column::text("AGENT", "/agentVersion").wide(),
            Column::text("KERNEL", "/facts/kernel").wide(),
            Column::text("ID", "/id").wide(),
            Column::text("MESSAGE", "/status/message").wide(),
        ]);
        if nodes.iter().any(|node| node.get("drain").or(node.get("lastDrain")).is_some()) {
            columns.push(computed("DRAIN", |node| from_record(node, Self::drain)));
        }

        output::tabulate_at(nodes, wide, now, &columns)
    }
}

/// Formats a size without a space, so that rows can be split on whitespace.
fn compact(bytes: u64) -> String {
    human::bytes(bytes).replace(' ', "")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample() -> Vec<Value> {
        let node = |name: &str, phase: &str, schedulable: bool| {
            crate::samples::complete::<NodeResponse>(json!({
                "id": "nd_01", "name": name, "pool": "default", "schedulable": schedulable,
                "agentVersion": "0.1.0", "joinedAt": "2026-01-01T00:00:00.000Z",
                "facts": {"threads": 8, "memoryBytes": 17_179_869_184_u64, "kernel": "6.8.0"},
                "capacity": {"cpumem": {"cpu": 4.0, "memory": 8_589_934_592_u64}},
                "used": {"cpumem": {"cpu": 0.5, "memory": 268_435_456}},
                "allocations": 2,
                "status": {"phase": phase, "replica": 1, "address": "127.0.0.1", "message": ""},
            }))
        };
        let mut bare = node("node-3", "joining", true);
        bare["capacity"] = json!({});
        bare["used"] = json!({"cpumem": {"cpu": 0.0, "memory": 0}});
        bare["allocations"] = json!(0);
        vec![node("node-1", "ready", true), node("node-2", "ready", false), bare]
    }

    fn now() -> Timestamp {
        "2026-01-01T00:03:00Z".parse().unwrap()
    }

    #[test]
    fn nodes_are_a_table() {
        insta::assert_snapshot!(Nodes::table_at(&sample(), false, now()).render(), @r"
        NAME    STATUS          CPU-RESERVED  MEMORY-RESERVED  INSTANCES  ADDRESS    AGE
        node-1  ready           0.5/4         256MiB/8GiB      2          127.0.0.1  3m
        node-2  ready,cordoned  0.5/4         256MiB/8GiB      2          127.0.0.1  3m
        node-3  joining         0/8           0B/16GiB         0          127.0.0.1  3m
        ");
    }

    #[test]
    fn a_phase_of_a_later_release_is_shown_as_it_was_sent() {
        let mut nodes = sample();
        nodes[1]["status"]["phase"] = json!("inRepair");
        assert!(Nodes::table_at(&nodes, false, now()).render().contains(" inRepair,cordoned "));
    }

    #[test]
    fn a_wide_table_says_more() {
        insta::assert_snapshot!(Nodes::table_at(&sample(), true, now()).render(), @r"
        NAME    STATUS          CPU-RESERVED  MEMORY-RESERVED  INSTANCES  ADDRESS    AGE  POOL     REPLICA  AGENT  KERNEL  ID     MESSAGE
        node-1  ready           0.5/4         256MiB/8GiB      2          127.0.0.1  3m   default  1        0.1.0  6.8.0   nd_01  -
        node-2  ready,cordoned  0.5/4         256MiB/8GiB      2          127.0.0.1  3m   default  1        0.1.0  6.8.0   nd_01  -
        node-3  joining         0/8           0B/16GiB         0          127.0.0.1  3m   default  1        0.1.0  6.8.0   nd_01  -
        ");
    }

    #[test]
    fn names_are_kind_and_name() {
        let names = output::render_list::<Nodes>(Format::Name, &sample()).unwrap();
        assert_eq!(names, "node/node-1\nnode/node-2\nnode/node-3\n");
    }

    #[test]
    fn json_of_a_list_is_one_array_of_the_records() {
        let text = output::render_list::<Nodes>(Format::Json, &sample()).unwrap();
        let parsed: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(parsed, Value::Array(sample()));
    }
}
