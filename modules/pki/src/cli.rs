//! The subcommands of `palisade pki` that only call one method.

use palisade_contract::cli::{Cell, CliColumn, CliCommand, CliGroup, from_record};

use crate::api::CertificateRecord;

pub(crate) fn pki() -> CliGroup {
    let issuer =
        Cell::Computed(|one| from_record(one, |one: &CertificateRecord| short(&one.issuer)));
    let key = Cell::Computed(|one| from_record(one, |one: &CertificateRecord| short(&one.key)));
    let list = CliCommand::new("ls", "pki.certificates")
        .about("List the certificates of replicas and nodes")
        .alias("list")
        .columns([
            CliColumn::text("OF", "/id"),
            CliColumn::text("UNTIL", "/notAfter"),
            CliColumn::new("ISSUER", issuer).narrow(),
            CliColumn::text("ISSUER", "/issuer").wide(),
            CliColumn::new("REVOKED", Cell::YesNo("/revoked")),
            CliColumn::new("KEY", key).narrow(),
            CliColumn::text("KEY", "/key").wide(),
        ]);
    let revocations = CliCommand::new("revocations", "pki.revocations")
        .about("List revoked keys")
        .empty("no certificates")
        .columns([
            CliColumn::text("KEY", "/id"),
            CliColumn::text("OF", "/holder"),
            CliColumn::text("STATUS", "/status"),
            CliColumn::text("AT", "/at"),
            CliColumn::text("BY", "/by"),
            CliColumn::text("REASON", "/reason"),
        ]);
    CliGroup::new("pki")
        .built_in()
        .command(list.kind("certificate").at())
        .command(revocations.kind("certificate").at())
}

/// The start of a key's hash, which other commands accept for the whole.
fn short(hash: &str) -> String {
    format!("{hash:.16}")
}
