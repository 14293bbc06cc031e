//! `palisade version`.

use std::time::Duration;

use palisade_client::{
    Call,
    typed::{Record, Request},
};
use palisade_contract::{
    Nothing,
    api::{GET_VERSION, ServerVersion},
};
use serde_json::json;

use crate::{
    Session,
    output::{self, Format, Outcome, shown},
};

/// How long the server may take; the client's version does not wait longer.
const SERVER_LIMIT: Duration = Duration::from_secs(2);

/// This program's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Flags of `version`.
#[derive(Debug, clap::Args)]
pub struct Version {
    /// Show only the client version
    #[arg(long)]
    client: bool,
}

impl Version {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let server = if self.client { None } else { Some(server(session).await) };
        if matches!(session.format(), Format::Json | Format::Yaml) {
            let value = json!({
                "client": {"version": VERSION},
                "server": server.as_ref().and_then(|server| Some(&server.as_ref().ok()?.body)),
            });
            return output::data(output::render_value(session.format(), &value)?.as_bytes());
        }
        output::data(format!("client {VERSION}\n").as_bytes())?;
        match server {
            Some(Ok(server)) => {
                output::data(format!("server {}\n", shown(&server.version)).as_bytes())
            }
            Some(Err(why)) => {
                output::say(format!("server unknown: {}", why.detail));
                Ok(())
            }
            None => Ok(()),
        }
    }
}

async fn server(session: &Session) -> Outcome<Record<ServerVersion>> {
    let client = session.client_within(SERVER_LIMIT)?;
    Ok(client.request(Request::new(GET_VERSION, &Nothing {})?.with(Call::local)).await?)
}
