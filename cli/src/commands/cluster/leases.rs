//! `palisade cluster leases`.

use palisade_client::{BASE, Call};
use serde_json::Value;

use crate::{
    Session,
    output::{self, Column, Exit, Failure, Outcome, Table, View},
};

/// Flags of `cluster leases`.
#[derive(Debug, clap::Args)]
#[non_exhaustive]
pub struct Leases {
    /// Read the responding replica's local state; works without a quorum
    #[arg(long)]
    local: bool,
}

impl Leases {
    /// Runs the command.
    pub async fn run(self, session: &Session) -> Outcome {
        let call = Call::get(format!("{BASE}/cluster/shards")).query("leases", true);
        let call = if self.local { call.local() } else { call };
        let body = match session.client()?.call(call).await {
            Err(error) if error.is("INVALID_INPUT") => Value::Null,
            response => response?.body,
        };

        let Some(leases) = body["leases"].as_array() else {
            return Err(Failure::new(
                Exit::Error,
                "the replica that responded does not list its leases",
            )
            .hint(
                "upgrade all replicas to 0.7.0; `palisade cluster upgrade` shows their releases",
            ));
        };
        output::print_list::<Self>(session.format(), leases)
    }
}

impl View for Leases {
    const KIND: &'static str = "lease";

    fn table(all: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("LEASE", "/name"),
            Column::text("ROLE", "/role"),
            Column::text("REPLICA", "/owner"),
            Column::text("FENCE", "/fence"),
        ];
        output::tabulate(all, wide, &columns)
    }
}
