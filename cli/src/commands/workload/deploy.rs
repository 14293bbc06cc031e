//! `palisade workload deploy`.

use std::path::PathBuf;

use palisade_client::{BASE, Call, segment};
use serde_json::json;

use super::apply;
use crate::{
    Session,
    commands::{
        job::{documents, follow::Submit},
        spec_file::Spec,
    },
    output::{Failure, Outcome, text},
    session::Whose,
};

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

    async fn deploy(&self, session: &Session, spec: &Spec) -> Outcome {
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
