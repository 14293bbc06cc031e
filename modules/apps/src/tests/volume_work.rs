//! The simulated agents' work on volumes. They keep no data, and record each order among their effects.

use palisade_contract::{CommandResult, NodeId, SessionId, command::Answer, node::NodeSession};
use palisade_state::{Fence, Tx};
use serde_json::{Value, json};

use super::world::World;

fn session() -> SessionId {
    SessionId::parse(&format!("ss_{:026}", 1)).unwrap()
}

impl World {
    /// Gives a node an agent that is connected, and has these further capabilities.
    pub(crate) fn connect(&self, name: &str, capabilities: &[&str]) {
        self.bench.nodes.change(name, |node| {
            node.facts.drivers.extend(capabilities.iter().map(|name| (*name).to_owned()));
            node.session =
                Some(NodeSession { id: session(), replica: 1, agent_incarnation: String::new() });
        });
    }

    /// Carries out work on the store, and returns the backups for its report. A backup's id is its time.
    fn use_store(&self, work: &Value) -> Vec<Value> {
        let mut stored = self.stored.borrow_mut();
        let all = stored.entry(work["name"].as_str().unwrap_or_default().to_owned()).or_default();
        match work["kind"].as_str().unwrap_or_default() {
            "snapshot" => {
                let at_ms = self.bench.view().clock().wall_ms;
                let made = json!({"id": format!("{:08}", at_ms % 100_000_000), "atMs": at_ms});
                vec![made; work["volumes"].as_array().unwrap().len()]
            }
            "verify" => {
                all.insert(0, work["backup"].clone());
                vec![work["backup"].clone()]
            }
            "restore" => {
                let is_wanted =
                    |one: &&Value| work["backup"].is_null() || one["id"] == work["backup"];
                let chosen = all.iter().find(is_wanted).unwrap().clone();
                let (name, id) = (work["name"].as_str().unwrap(), chosen["id"].as_str().unwrap());
                self.effects.borrow_mut().push(format!("{name} gets {id}"));
                vec![chosen]
            }
            "list" | "prune" | "expire" => all.clone(),
            _ => Vec::new(),
        }
    }

    /// An agent answers its orders. Returns how many there were.
    pub(super) fn answer_orders(&self, id: &NodeId) -> usize {
        let (ports, view) = (&self.bench.context.ports, self.bench.view());
        let Some(node) = ports
            .nodes
            .get()
            .unwrap()
            .find(&view, id.as_str())
            .unwrap()
            .filter(|node| node.session.is_some())
        else {
            return 0;
        };
        let (commands, mut count) = (ports.deliveries.get().unwrap(), 0);
        for command in commands.due(&view, id).unwrap() {
            let work = &command.payload["work"];
            let what = format!(
                "{} on {}",
                work["stage"].as_str().or(work["kind"].as_str()).unwrap_or_default(),
                node.name
            );
            if what == self.slow_work.get() || command.kind == "volume.measure" {
                continue;
            }
            let answer = if what == self.failing_work.get() {
                Answer::Failed(CommandResult {
                    code: self.failure_code.get().into(),
                    message: "the disk is full".into(),
                    data: Value::Null,
                })
            } else {
                let mut data = json!({"isDone": true, "backups": self.use_store(work)});
                if let Some(copies) = work["copies"].as_array()
                    && work["kind"] == "importProject"
                {
                    let bytes = vec![self.imported_bytes.get(); copies.len()];
                    data["captured"] = json!({"bytes": bytes, "pauseMs": 0});
                }
                Answer::Succeeded(CommandResult { data, ..CommandResult::default() })
            };

            let mut tx = Tx::new(self.bench.view());
            commands
                .send(
                    &mut tx,
                    &command.id,
                    (id, &session()),
                    Fence { epoch: 0, term: 0, index: 1 },
                    false,
                )
                .unwrap();
            commands.answered(&mut tx, &command.id, (id, &session()), &answer).unwrap();
            assert!(self.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
            // A notice of the trash changes no data.
            if !work.is_null() && work["kind"] != "trash" {
                self.effects.borrow_mut().push(what);
            }
            count += 1;
        }
        count
    }
}
