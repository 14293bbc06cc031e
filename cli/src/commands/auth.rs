//! `palisade auth`: the caller's identity and permissions, and suspended credentials.

mod can_i;
mod keep;

use clap::Subcommand;
use palisade_contract::Nothing;
use palisade_iam::api::{Held, WHOAMI};

use self::{can_i::CanI, keep::Keep};
use crate::{
    Session,
    output::{self, Format, Outcome, Table, shown},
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
    /// Keep suspended credentials, or adopt tokens that someone else created
    Keep(Keep),
}

impl Auth {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            AuthVerb::CanI(asked) => asked.run(session).await,
            AuthVerb::Keep(keep) => keep.run(session).await,
            AuthVerb::Whoami => Self::whoami(session).await,
        }
    }

    async fn whoami(session: &Session) -> Outcome {
        let me = session.client()?.fetch(WHOAMI, &Nothing {}).await?;
        match session.format() {
            Format::Table | Format::Wide => {
                let mut table = Table::new(&["NAME", "ROLES", "TENANT"]);
                table.row(vec![shown(&me.name), Held::list(&me.holds), shown(&me.tenant)]);
                output::data(table.render().as_bytes())
            }
            Format::Name => output::data(format!("{}\n", shown(&me.name)).as_bytes()),
            format => output::data(output::render_value(format, &me.body)?.as_bytes()),
        }
    }
}
