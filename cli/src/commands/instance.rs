//! `palisade instance`.

mod operations;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call, segment};
use serde_json::{Value, json};

use self::operations::Operate;
use super::{
    command::{Commands, finished},
    logs::{self, LogFlags, search},
    responses,
    tunnel::{Exec, PortForward},
};
use crate::{
    Session,
    output::{self, Cell, Column, Format, Outcome, Table, View, cell, computed, text},
    session::{Narrow, Read, Whose},
    watch::WatchFlag,
};

/// Flags of `instance`.
#[derive(Debug, clap::Args)]
pub struct Instance {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List instances
    #[command(visible_alias = "list")]
    Ls {
        /// Only instances of this workload
        #[arg(long, value_name = "NAME")]
        workload: Option<String>,
        /// Only instances on this node
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
        #[command(flatten)]
        narrow: Narrow,
        #[command(flatten)]
        flag: WatchFlag,
    },
    /// Show an instance
    #[command(visible_alias = "get")]
    Show {
        /// Name or ID
        instance: String,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
    },
    /// Start stopped instances
    Start(Operate),
    /// Stop instances; they keep their nodes, ports and volumes
    Stop(Operate),
    /// Stop instances and start them again
    Restart(Operate),
    /// Pull or build the latest version, then switch instances to it in place
    Rebuild(Operate),
    /// Send a signal to an instance; if it exits, the workload's restart policy applies
    Signal {
        /// Name or ID
        instance: String,
        /// TERM, INT, QUIT, HUP, USR1, USR2, KILL or WINCH
        signal: String,
        #[command(flatten)]
        whose: Whose,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Do not wait for the signal to be sent
        #[arg(long)]
        no_wait: bool,
    },
    /// Print an instance's logs
    #[command(visible_alias = "log")]
    Logs {
        /// Name or ID
        instance: String,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        flags: LogFlags,
    },
    /// Run a command in an instance, and exit with its exit code
    Exec(Exec),
    /// Forward local ports to ports of an instance
    PortForward(PortForward),
}

impl Instance {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        match self.verb {
            Verb::Ls { workload, node, whose, read, narrow, flag } => {
                let call = read
                    .get(format!("{BASE}/instances"))
                    .query_some("workload", workload)
                    .query_some("node", node);
                let call = whose.say(call);
                flag.list_by_name::<Instances>(session, &narrow, call).await
            }
            Verb::Show { instance, whose, read } => {
                let call = read.get(format!("{BASE}/instances/{}", segment(&instance)));
                let answer = client.call(whose.say(call)).await?;
                read.tell(&answer);
                output::print_one::<Instances>(session.format(), &answer.body)
            }
            Verb::Signal { instance, signal, whose, dry_run, no_wait } => {
                let path = format!("{BASE}/instances/{}/signal", segment(&instance));
                let call = Call::post(path).json(json!({ "signal": signal }));
                let sent = client.call(whose.say(call).dry_run(dry_run)).await?.body;
                let (record, got) = match (dry_run, no_wait) {
                    (true, _) => (sent, "would be sent"),
                    (false, true) => (sent, "will be sent"),
                    (false, false) => {
                        match crate::committed::waited(finished(session, &client, &sent).await)? {
                            Some(finished) => (finished, "received"),
                            None => (sent, "will be sent"),
                        }
                    }
                };
                match session.format() {
                    Format::Table | Format::Wide => {
                        let signal = cell(&record, "/payload/signal");
                        let owner = output::tenant_note(&record);
                        output::data(
                            format!("instance/{instance} {got} {signal}{owner}\n").as_bytes(),
                        )
                    }
                    format => output::print_one::<Commands>(format, &record),
                }
            }
            Verb::Start(operate) => operate.run(session, "start").await,
            Verb::Stop(operate) => operate.run(session, "stop").await,
            Verb::Restart(operate) => operate.run(session, "restart").await,
            Verb::Rebuild(operate) => operate.run(session, "rebuild").await,
            Verb::Exec(exec) => exec.run(&client).await,
            Verb::PortForward(forward) => forward.run(&client).await,
            Verb::Logs { instance, whose, flags } => logs(session, &instance, whose, &flags).await,
        }
    }
}

async fn logs(session: &Session, instance: &str, whose: Whose, flags: &LogFlags) -> Outcome {
    let client = session.client()?;
    let target = search::Target { instance: Some(instance), whose, ..Default::default() };
    if flags.is_search() {
        return search::print(session, &client, &target, flags).await;
    }
    match responses::instance(&client, instance, &target.whose).await {
        Ok(found) => logs::of_instance(&client, &found, flags).await,
        Err(failure) => search::of_removed(session, &target, flags, failure).await,
    }
}

/// How instances are shown.
pub(super) struct Instances;

impl Instances {
    pub(super) fn address(instance: &Value) -> String {
        let Some(address) = text(instance, "/address") else { return "-".to_owned() };
        let ports: Vec<String> = match instance.get("ports") {
            Some(Value::Object(ports)) => ports.values().map(Value::to_string).collect(),
            _ => vec![],
        };
        if ports.is_empty() { address.to_owned() } else { format!("{address}:{}", ports.join(",")) }
    }

    /// Leaves out that the node cannot enforce limits. That holds for all its instances, and `doctor` reports it.
    fn own_message(instance: &Value) -> String {
        let message = cell(instance, "/status/message");
        let parts =
            message.split("; ").filter(|part| !part.starts_with("this node cannot enforce"));
        let own = Vec::from_iter(parts).join("; ");
        if own.is_empty() { "-".to_owned() } else { own }
    }

    fn table_at(instances: &[Value], wide: bool, now: Timestamp) -> Table {
        let columns = [
            Column::text("NAME", "/name"),
            computed("STATUS", super::workload::condition_cell),
            computed("NODE", |one| {
                cell(one, text(one, "/nodeName").map_or("/node", |_| "/nodeName"))
            }),
            computed("ADDRESS", Self::address),
            Column::text("RESTARTS", "/status/restarts"),
            computed("VERSION", super::workload::shown_version),
            Column::new("AGE", Cell::Age("/createdAt")),
            match wide {
                true => Column::text("MESSAGE", "/status/message"),
                false => computed("MESSAGE", Self::own_message),
            },
            Column::text("PID", "/status/pid").wide(),
            Column::text("ID", "/id").wide(),
        ];
        output::tabulate_at(instances, wide, now, &columns)
    }
}

impl View for Instances {
    const KIND: &'static str = "instance";

    fn table(instances: &[Value], wide: bool) -> Table {
        Self::table_at(instances, wide, Timestamp::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wide_table_repeats_that_a_node_cannot_enforce_limits() {
        let message = "this node cannot enforce a limit (cpu: Permission denied); restarted";
        let all = [json!({"name": "a-1", "status": {"message": message}})];
        let (narrow, wide) = (Instances::table(&all, false), Instances::table(&all, true));
        assert!(narrow.render().ends_with("  restarted\n") && wide.render().contains(message));
    }

    #[test]
    fn instances_are_a_table() {
        let running = json!({"id": "in_01", "name": "hello-1", "workload": "hello", "node": "nd_1",
            "nodeName": "node-1", "address": "127.0.0.1", "ports": {"http": 21000}, "version": 1,
            "createdAt": "2026-01-01T00:00:00Z",
            "status": {"phase": "healthy", "restarts": 0, "message": "", "pid": 4711}});
        let pending = json!({"id": "in_02", "name": "hello-2", "workload": "hello", "node": null,
            "nodeName": null, "address": "", "ports": {}, "version": 1,
            "createdAt": "2026-01-01T00:00:00Z",
            "status": {"phase": "pending", "restarts": 0, "message": "no node fits"}});
        let now = "2026-01-01T00:00:30Z".parse().unwrap();
        insta::assert_snapshot!(Instances::table_at(&[running, pending], true, now).render(), @r"
        NAME     STATUS   NODE    ADDRESS          RESTARTS  VERSION  AGE  MESSAGE       PID   ID
        hello-1  healthy  node-1  127.0.0.1:21000  0         1        30s  -             4711  in_01
        hello-2  pending  -       -                0         1        30s  no node fits  -     in_02
        ");
    }
}
