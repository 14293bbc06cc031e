//! Waits for a one-off command to an agent.

use std::time::Duration;

use palisade_client::{Client, edge, typed};
use palisade_commands::api::{CommandRecord, GET_COMMAND, OneCommand};
use palisade_contract::CommandState;
use serde_json::Value;

use crate::{
    Session,
    output::{Exit, Failure, Outcome, View, shown, word},
    session::Whose,
};

const POLL_FIRST: Duration = Duration::from_millis(15);
const POLL_MAX: Duration = Duration::from_millis(250);

/// Waits for a command to finish and returns its record. Fails unless it succeeded.
pub(super) async fn finished(session: &Session, client: &Client, sent: &Value) -> Outcome<Value> {
    let mut record = typed::read(GET_COMMAND, sent.clone())?;
    let id = record.id.to_string();
    let same = OneCommand { command: id.clone(), tenant: Whose::named(&record.tenant).tenant };
    let (begin, limit) = (edge::now(), session.wait_limit());
    let mut pause = POLL_FIRST;
    loop {
        if let Some(outcome) = ended(&record) {
            return outcome.map(|()| record.body);
        }
        if begin.elapsed() >= limit {
            let state = word(&record.state);
            return Err(Failure::new(
                Exit::TimedOut,
                format!("command {id} is still {state} after {} s", limit.as_secs()),
            )
            .hint(format!("check its progress with `palisade command show {id}`")));
        }
        edge::sleep(pause).await;
        pause = (pause * 5 / 4).min(POLL_MAX);
        record = client.fetch(GET_COMMAND, &same).await?;
    }
}

/// The outcome of a command, or `None` if it has not finished.
fn ended(record: &CommandRecord) -> Option<Outcome> {
    let exit = match record.state.known() {
        Some(CommandState::Succeeded) => return Some(Ok(())),
        Some(CommandState::Failed) => Exit::Error,
        Some(CommandState::TimedOut) => Exit::TimedOut,
        Some(CommandState::Expired) => Exit::Unavailable,
        Some(CommandState::Cancelled) => Exit::Conflict,
        Some(
            CommandState::Held | CommandState::Pending | CommandState::Sent | CommandState::Running,
        ) => {
            return None;
        }
        None if record.result.is_none() => return None,
        None => Exit::Error,
    };
    let detail = format!(
        "{} on node {}: {}",
        shown(&record.kind),
        record.node_label(),
        record.result_line()
    );
    let failure = Failure::new(exit, detail);
    Some(Err(match exit {
        Exit::Unavailable => {
            failure.hint("`palisade node ls` shows whether the node's agent is connected")
        }
        _ => failure,
    }))
}

/// How a command that was sent is shown.
pub(super) struct Commands;

impl View for Commands {
    const KIND: &'static str = "command";
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::samples::sample;

    #[test]
    fn unsuccessful_commands_fail_with_their_own_exit_codes() {
        let end = |state: &str| {
            let result = json!({"code": "NOT_RUNNING", "message": "the instance does not run"});
            let record = json!({"state": state, "nodeName": "node-1", "kind": "instance.signal",
                "result": result});
            ended(&sample(record)).map(|end| end.map_err(|failure| (failure.exit, failure.detail)))
        };
        for going in ["held", "pending", "sent", "running"] {
            assert_eq!(end(going), None, "{going}");
        }
        assert_eq!(end("succeeded"), Some(Ok(())));
        let why = "instance.signal on node node-1: NOT_RUNNING: the instance does not run";
        for (state, exit) in [
            ("failed", Exit::Error),
            ("timed_out", Exit::TimedOut),
            ("expired", Exit::Unavailable),
            ("cancelled", Exit::Conflict),
        ] {
            assert_eq!(end(state), Some(Err((exit, why.to_owned()))), "{state}");
        }
    }
}
