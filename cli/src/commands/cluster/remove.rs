//! `palisade cluster remove`: takes a replica out for good.

use palisade_client::{BASE, Call};

use super::change;
use crate::{Session, output::Outcome};

/// Flags of `cluster remove`.
#[derive(Debug, clap::Args)]
pub struct Remove {
    /// Replica ID
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    replica: u64,
    /// Remove the replica even if that puts the quorum at risk; without this flag the error describes the risk
    #[arg(long)]
    force: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Remove {
    /// Runs the command.
    pub async fn run(self, session: &Session) -> Outcome {
        let path = format!("{BASE}/cluster/replicas/{}", self.replica);
        let call = Call::delete(path).query_some("force", self.force.then_some("true"));
        change(session, call, self.dry_run).await
    }
}
