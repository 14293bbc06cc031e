//! The subcommands of `palisade cluster` that need nothing but the REST client.

pub mod drain;
pub mod leases;
pub mod remove;
pub mod status;
pub mod transfer;
pub mod trust;
pub mod upgrade;
pub mod view;
pub mod window;

use palisade_client::Call;
use palisade_contract::api::ClusterMember;
use serde_json::Value;

use crate::{
    Session,
    output::{self, Format, Outcome, cell},
};

fn role(member: &ClusterMember, is_leader: bool) -> &'static str {
    match member.voter {
        _ if is_leader => "leader",
        true => "follower",
        false => "learner",
    }
}

/// Requests a membership change and prints the result.
pub async fn change(session: &Session, call: Call, dry_run: bool) -> Outcome {
    let done = session.client()?.call(call.dry_run(dry_run)).await?.body;
    print_done(session, &done, dry_run)
}

fn print_done(session: &Session, done: &Value, dry_run: bool) -> Outcome {
    match session.format() {
        Format::Table | Format::Wide => {
            let note = if dry_run { " (dry run)" } else { "" };
            output::data(format!("{}{note}\n", cell(done, "/note")).as_bytes())
        }
        Format::Name => output::data(format!("replica/{}\n", cell(done, "/replica")).as_bytes()),
        format => output::data(output::render_value(format, done)?.as_bytes()),
    }
}
