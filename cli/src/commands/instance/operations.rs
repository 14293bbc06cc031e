//! `palisade instance start`, `stop`, `restart` and `rebuild`.

use palisade_client::{BASE, Call};
use serde_json::json;

use crate::{Session, commands::job::follow::Submit, output::Outcome};

/// Flags of an operation on instances.
#[derive(Debug, clap::Args)]
pub(crate) struct Operate {
    /// Names or IDs
    #[arg(value_name = "INSTANCE", required_unless_present = "workload")]
    instances: Vec<String>,
    /// All instances of this workload
    #[arg(long, value_name = "NAME", conflicts_with = "instances")]
    workload: Option<String>,
    /// At most this many at a time [default: all; 1 for a rebuild]
    #[arg(long, value_name = "COUNT")]
    parallel: Option<u32>,
    #[command(flatten)]
    submit: Submit,
}

impl Operate {
    pub(crate) async fn run(self, session: &Session, operation: &str) -> Outcome {
        let input = json!({ "instances": self.instances, "workload": self.workload, "parallel": self.parallel });
        let call = Call::post(format!("{BASE}/instance-operations/{operation}")).json(input);
        self.submit.send(session, call).await
    }
}
