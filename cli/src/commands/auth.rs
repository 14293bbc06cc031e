//! `palisade auth`: the caller's identity and permissions.

mod can_i;

use clap::Subcommand;
use palisade_client::{BASE, Call};

use self::can_i::CanI;
use super::api_token::held;
use crate::{
    Session,
    output::{self, Format, Outcome, Table, cell},
};

/// Flags of `auth`.
#[derive(Debug, clap::Args)]
pub struct Auth {
    #[command(subcommand)]
    verb: AuthVerb,
}

#[derive(Debug, Subcommand)]
enum AuthVerb {
    /// Show who you are authenticated as
    Whoami,
    /// Check whether you have a permission; exit code 5 if not
    CanI(CanI),
}

impl Auth {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        if let AuthVerb::CanI(asked) = self.verb {
            return asked.run(session).await;
        }
        let me = session.client()?.call(Call::get(format!("{BASE}/auth/whoami"))).await?.body;
        match session.format() {
            Format::Table | Format::Wide => {
                let mut table = Table::new(&["NAME", "ROLES", "TENANT"]);
                table.row(vec![cell(&me, "/name"), held(&me, "/holds"), cell(&me, "/tenant")]);
                output::data(table.render().as_bytes())
            }
            Format::Name => output::data(format!("{}\n", cell(&me, "/name")).as_bytes()),
            format => output::data(output::render_value(format, &me)?.as_bytes()),
        }
    }
}
