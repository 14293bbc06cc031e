//! `palisade cluster trust`: the identity that agents use to verify this cluster.

use palisade_contract::{Nothing, api::GET_TRUST};

use crate::{
    Session,
    output::{self, Format, Outcome},
};

/// Prints the lineage, the CA and the pins.
pub async fn run(session: &Session) -> Outcome {
    let client = session.client()?;
    let trust = client.fetch(GET_TRUST, &Nothing {}).await?.body;
    let format = match session.format() {
        Format::Json => Format::Json,
        _ => Format::Yaml,
    };
    output::data(output::render_value(format, &trust)?.as_bytes())
}
