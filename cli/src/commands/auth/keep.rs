//! `palisade auth keep`.

use palisade_client::{BASE, Call};
use serde_json::{Value, json};

use crate::{
    Session,
    output::{self, Format, Outcome, cell},
};

/// Arguments of `auth keep`.
#[derive(Debug, clap::Args)]
pub(super) struct Keep {
    /// An API token's name, or a name that doctor prints, such as join-token/ID
    #[arg(value_name = "CREDENTIAL", required_unless_present = "restored")]
    credentials: Vec<String>,
    /// Keep every credential that a restore has suspended
    #[arg(long, conflicts_with = "credentials")]
    restored: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Keep {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        let names =
            self.credentials.iter().map(|given| palisade_contract::secrets::token_id(given));
        let input = json!({"credentials": Vec::from_iter(names), "restored": self.restored});
        let mut kept: Vec<Value> = Vec::new();
        loop {
            let call = Call::post(format!("{BASE}/auth/keep")).json(input.clone());
            let response = client.call(call.dry_run(self.dry_run)).await?.body;
            kept.extend(response["kept"].as_array().into_iter().flatten().cloned());
            if response["hasMore"] != true {
                break;
            }
        }

        let suffix = match session.format() {
            Format::Table | Format::Wide if self.dry_run => " kept (dry run)",
            Format::Table | Format::Wide => " kept",
            Format::Name => "",
            format => {
                let document = output::render_value(format, &json!({ "kept": kept }))?;
                return output::data(document.as_bytes());
            }
        };
        if kept.is_empty() {
            output::say("no credential is suspended because of a restore");
        }
        let mut lines = Vec::from_iter(kept.iter().map(|name| cell(name, "") + suffix));
        lines.push(String::new());
        output::data(lines.join("\n").as_bytes())
    }
}
