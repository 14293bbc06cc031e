//! `palisade cluster transfer-leader`.

use palisade_client::{BASE, Call};
use serde_json::json;

use super::change;
use crate::{Session, output::Outcome};

/// Flags of `cluster transfer-leader`.
#[derive(Debug, clap::Args)]
pub struct Transfer {
    /// ID of the voter that should lead [default: the best candidate]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Transfer {
    /// Runs the command.
    pub async fn run(self, session: &Session) -> Outcome {
        let path = format!("{BASE}/cluster/transfer-leader");
        change(session, Call::post(path).json(json!({ "to": self.to })), self.dry_run).await
    }
}
