//! `instance start`, `stop`, `restart` and `rebuild`, and `workload deploy`.

use std::path::PathBuf;

use palisade_client::{BASE, Call, segment};
use serde_json::json;

use super::{documents, follow::Submit};
use crate::{
    Session,
    commands::apply,
    output::{Failure, Outcome, text},
    session::Whose,
};

/// Flags of an operation on instances.
#[derive(Debug, clap::Args)]
pub struct Operate {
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
    pub async fn run(self, session: &Session, operation: &str) -> Outcome {
        let input = json!({ "instances": self.instances, "workload": self.workload, "parallel": self.parallel });
        let call = Call::post(format!("{BASE}/instance-operations/{operation}")).json(input);
        self.submit.send(session, call).await
    }
}

/// Flags of `workload deploy`.
#[derive(Debug, clap::Args)]
pub struct Deploy {
    /// Spec file (YAML, JSON or TOML), or - for standard input; repeat it to deploy several in turn
    #[arg(short, long, required = true, value_name = "FILE|-")]
    file: Vec<PathBuf>,
    /// Require at least this many approvals, whatever the policy says
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    approvals: u32,
    #[command(flatten)]
    submit: Submit,
}

impl Deploy {
    pub async fn run(self, session: &Session) -> Outcome {
        for spec in session.each(&documents(session, &self.file, &self.submit)?) {
            self.deploy(session, spec).await?;
        }
        Ok(())
    }

    async fn deploy(&self, session: &Session, spec: &crate::commands::spec_file::Spec) -> Outcome {
        let name = text(&spec.value, "/name").ok_or_else(|| {
            Failure::usage(format!("{}: the spec has no name", spec.origin))
                .hint("a spec starts with `name: …`; see examples/hello.yaml")
        })?;
        let call = Call::post(format!("{BASE}/workloads/{}/deploy", segment(name)))
            .query_some("tenant", Whose::of(&spec.value).tenant)
            .json(json!({ "spec": spec.value, "approvals": self.approvals }));
        let client = session.client()?;
        self.submit.check(&client, &call).await?;
        let job = apply::send(&client, &spec.origin, call.dry_run(self.submit.dry_run)).await?.body;
        self.submit.announce_and_wait(session, &client, &job).await
    }
}
