//! C2: compares the reported outcomes of commands with what the machines did.

use std::{collections::BTreeMap, sync::Arc};

use palisade_state::{View, outbox::Event};
use serde_json::Value;

use super::{
    super::Breach,
    machine::Machine,
    rows::{all, text},
    test_commands::{Done, ERRANDS, ErrandRow, LAST},
};

const COMMANDS: &str = "commands";

fn breach(message: String) -> Breach {
    Breach { check: "C2", message }
}

/// How a command ended: its state, and its result's code.
type End = (String, String);

/// The command outcomes reported during a run.
#[derive(Default)]
pub(crate) struct Orders {
    /// Each command's outcome, according to its event.
    ended: BTreeMap<String, End>,
    /// The commands returned to users, with the outcome once a user has seen it.
    told: BTreeMap<String, Option<End>>,
    /// How often each signal was requested for each instance.
    signals: BTreeMap<(String, String), u64>,
    breaches: Vec<Breach>,
}

fn is_finished(state: &str) -> bool {
    !matches!(state, "held" | "pending" | "sent" | "running")
}

fn end_of(record: &Value) -> End {
    (text(record, "/state").to_owned(), text(record, "/result/code").to_owned())
}

impl Orders {
    /// Takes the violations found since the last call.
    pub(crate) fn take_breaches(&mut self) -> Vec<Breach> {
        std::mem::take(&mut self.breaches)
    }

    /// CMD-2: a command ends once.
    pub(crate) fn happens(&mut self, event: &Event) {
        if event.kind.as_ref() != "command.finished" {
            return;
        }
        let data: Value = serde_json::from_slice(&event.data).unwrap_or_default();
        let (id, end) = (text(&data, "/command").to_owned(), end_of_event(&data));
        if let Some(before) = self.ended.insert(id.clone(), end.clone()) {
            let message = format!("command {id} ended as {before:?}, and again as {end:?}");
            self.breaches.push(breach(message));
        }
    }

    /// Records that a command was returned to a user.
    pub(crate) fn tells(&mut self, record: &Value) {
        let id = text(record, "/id").to_owned();
        let before = self.told.entry(id.clone()).or_default();
        let end = end_of(record);
        // Responses to two users can arrive out of order.
        if !is_finished(&end.0) {
            return;
        }
        if let Some(before) = before.as_ref().filter(|before| **before != end) {
            let message = format!("a user was told that command {id} ended as {before:?}");
            self.breaches.push(breach(format!("{message}, and then as {end:?}")));
        }
        *before = Some(end);
    }

    /// A user asks for a signal.
    pub(crate) fn signals(&mut self, instance: &str, signal: &str) {
        *self.signals.entry((instance.to_owned(), signal.to_owned())).or_default() += 1;
    }

    /// The commands whose outcome no user has seen yet.
    pub(crate) fn open(&self) -> Vec<String> {
        let open = self.told.iter().filter(|(_, end)| end.is_none());
        open.map(|(id, _)| id.clone()).collect()
    }

    /// The violations at the end of a run.
    pub(crate) fn unsettled(&self, machines: &[Arc<Machine>], view: &View) -> Vec<Breach> {
        let mut breaches = self.rows(view);
        breaches.extend(self.answers());
        breaches.extend(self.errands(machines, view));
        breaches.extend(self.sent_signals(machines));
        breaches
    }

    /// No command is unfinished, and the stored outcomes match the reported ones.
    fn rows(&self, view: &View) -> Vec<Breach> {
        let mut breaches = vec![];
        for (_, row) in all(view, COMMANDS) {
            let (id, end) = (text(&row, "/id"), end_of(&row));
            if !is_finished(&end.0) {
                let (kind, state) = (text(&row, "/kind"), end.0);
                breaches.push(breach(format!("command {id}, {kind}, is still {state}")));
            } else if self.ended.get(id) != Some(&end) {
                let told = self.ended.get(id);
                breaches
                    .push(breach(format!("command {id} is {end:?}, but was reported as {told:?}")));
            }
        }
        breaches
    }

    /// Every command returned to a user has finished with the outcome that the user saw.
    fn answers(&self) -> Vec<Breach> {
        let mut breaches = vec![];
        for (id, told) in &self.told {
            match (self.ended.get(id), told) {
                (None, _) => {
                    breaches
                        .push(breach(format!("command {id} was acknowledged but never finished")));
                }
                (Some(end), Some(told)) if end != told => {
                    let message = format!("command {id} ended as {end:?}, and a user was told");
                    breaches.push(breach(format!("{message} {told:?}")));
                }
                _ => {}
            }
        }
        breaches
    }

    /// Compares the errand outcomes that reconcilers recorded with what the machines did.
    fn errands(&self, machines: &[Arc<Machine>], view: &View) -> Vec<Breach> {
        let mut breaches = vec![];
        let mut done: BTreeMap<String, (String, Done)> = BTreeMap::new();
        for machine in machines {
            for (errand, one) in &machine.state().errands {
                let here = (machine.name.clone(), one.clone());
                if let Some((other, _)) = done.insert(errand.clone(), here) {
                    let name = &machine.name;
                    let message = format!("errand {errand} was begun on {other} and on {name}");
                    breaches.push(breach(message));
                }
            }
        }
        for (errand, row) in all(view, ERRANDS) {
            let Ok(row) = serde_json::from_value::<ErrandRow>(row) else { continue };
            let done = done.remove(&errand).map(|(_, done)| done).unwrap_or_default();
            breaches.extend(self.errand(&errand, &row, &done));
        }
        for (errand, (name, _)) in done {
            breaches.push(breach(format!("{name} ran errand {errand}, which was never requested")));
        }
        breaches
    }

    fn errand(&self, errand: &str, row: &ErrandRow, done: &Done) -> Option<Breach> {
        if row.commands.len() > 1 {
            let commands: Vec<&String> = row.commands.iter().collect();
            return Some(breach(format!("errand {errand} is more than one command: {commands:?}")));
        }
        let Some(ended) = &row.ended else {
            return Some(breach(format!(
                "the caller waiting for errand {errand} was not notified of its result"
            )));
        };
        let told = row.commands.first().and_then(|id| self.ended.get(id));
        let end = (ended.state.clone(), ended.code.clone());
        if told != Some(&end) {
            return Some(breach(format!("errand {errand} ended as {told:?}, not as {end:?}")));
        }
        let said = &done.said;
        let is_true = match ended.state.as_str() {
            // The command terminated the agent before it could report.
            "succeeded" if row.kind == LAST => true,
            "succeeded" => said.contains(&Ok(ended.data.clone())),
            "failed" if ended.code == "UNABLE" => said.contains(&Err(ended.code.clone())),
            "expired" | "cancelled" => done.begun.is_empty(),
            _ => true,
        };
        (!is_true).then(|| {
            let did = format!("the machine began it {} times and said {said:?}", done.begun.len());
            breach(format!("errand {errand} ended as {ended:?}, and {did}"))
        })
    }

    /// No signal is delivered more often than it was requested.
    fn sent_signals(&self, machines: &[Arc<Machine>]) -> Vec<Breach> {
        let mut came: BTreeMap<(String, String), u64> = BTreeMap::new();
        for machine in machines {
            for (signal, times) in &machine.state().signals {
                *came.entry(signal.clone()).or_default() += times;
            }
        }
        let asked = |signal| self.signals.get(signal).copied().unwrap_or_default();
        let more = came.iter().filter(|(signal, times)| **times > asked(signal));
        more.map(|(signal, times)| {
            let ((instance, name), asked) = (signal, asked(signal));
            breach(format!("{name} acted on {instance} {times} times, but was asked {asked} times"))
        })
        .collect()
    }
}

fn end_of_event(data: &Value) -> End {
    (text(data, "/state").to_owned(), text(data, "/code").to_owned())
}
