//! `palisade cluster leases`.

use palisade_client::typed::Request;
use palisade_contract::api::{GET_SHARDS, ShardsRequest};
use serde_json::Value;

use crate::{
    Session,
    output::{self, Column, Outcome, Table, View},
};

/// Flags of `cluster leases`.
#[derive(Debug, clap::Args)]
pub struct Leases {
    /// Read the responding replica's local state; works without a quorum
    #[arg(long)]
    local: bool,
}

impl Leases {
    /// Runs the command.
    pub async fn run(self, session: &Session) -> Outcome {
        let call = Request::new(GET_SHARDS, &ShardsRequest { leases: Some(true) })?.call;
        let call = if self.local { call.local() } else { call };
        let body = session.client()?.call(call).await?.body;
        let leases = body["leases"].as_array().map_or(&[][..], Vec::as_slice);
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
