//! What the last step of a deploy reports after a failure or a cancel.

use std::collections::BTreeMap;

use palisade_client::Client;
use serde::Deserialize;
use serde_json::Value;

use super::responses::Step;
use crate::{commands::logs::search::tail, output::Failure, session::Whose};

/// The output of the step `app:undo`, or of those that end a restore or a take-over.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Aftermath {
    /// Lines that say which version the services run.
    services: Vec<String>,
    /// How to go back, if anything is left to take back.
    advice: Option<String>,
    /// By service, the instance that had failed when the service was taken back.
    culprits: BTreeMap<String, Culprit>,
}

#[derive(Deserialize)]
struct Culprit {
    workload: String,
    instance: String,
}

impl Aftermath {
    /// It is empty for a removal.
    pub fn of(steps: &[Step]) -> Self {
        let kinds = ["app.undo", "app.resume", "app.withdraw", "app.handBack"];
        let last = steps.iter().filter(|step| kinds.contains(&step.kind.as_str()));
        let outputs = last.flat_map(|step| step.output.clone());
        Self::deserialize(Value::Object(outputs.collect())).unwrap_or_default()
    }

    /// The name of a service's failed instance, which is gone by now, and the last lines of its log.
    pub(crate) async fn log_of(
        &self,
        client: &Client,
        job: &Value,
        service: &str,
        lines: usize,
    ) -> Option<(String, String)> {
        let culprit = self.culprits.get(service)?;
        tail(client, &culprit.workload, &Whose::of(job), &culprit.instance, lines).await
    }

    pub fn add_to(self, mut failure: Failure) -> Failure {
        failure.notes.extend(self.services);
        match self.advice {
            Some(advice) => failure.hint(advice),
            None => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failure_says_what_runs_and_how_to_go_back() {
        let output = json!({"services": ["web: on version 1"], "advice": "roll back"});
        let aftermath =
            Aftermath::of(&[crate::samples::sample(json!({"kind": "app.undo", "output": output}))]);
        let failure = aftermath.add_to(Failure::usage("it failed"));
        assert_eq!(failure.to_string(), "error: it failed\n  web: on version 1\nhint: roll back");
    }
}
