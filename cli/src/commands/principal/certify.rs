//! `palisade principal certify`: issues a client certificate on a machine that has the CA's key.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_certs::{self as pki, Authority};
use palisade_client::{Call, context_file::write_private, edge};
use palisade_values::duration;
use serde_json::json;

use super::{Principals, enrol, path_of};
use crate::{
    Session,
    commands::node::print_change,
    output::{self, Failure, Format, Outcome},
};

/// Flags of `principal certify`.
#[derive(Debug, clap::Args)]
pub(super) struct Certify {
    /// Principal name
    principal: String,
    /// Directory of one of this cluster's replicas, which holds the CA key
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// New file for the certificate; the key is written next to it with the extension .key (mode 0600)
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// How long the certificate is valid
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = duration::parse_flag)]
    ttl: Duration,
    /// Do not contact a replica or enrol the key; for admin, who can use any key until one is enrolled
    #[arg(long)]
    no_enrol: bool,
}

fn refused(error: &pki::PkiError) -> Failure {
    Failure::caused("cannot create the certificate", error).hint(
        "run this command on a replica's machine, as the user who owns the replica's directory",
    )
}

impl Certify {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let key_path = self.out.with_extension("key");
        for path in [&self.out, &key_path] {
            if path.exists() {
                return Err(Failure::usage(format!("{} already exists", path.display()))
                    .hint("choose another --out; existing files are never overwritten"));
            }
        }
        let client = if self.no_enrol { None } else { Some(session.client()?) };
        if let Some(client) = &client {
            // Check that the principal exists before creating any file.
            client.call(Call::get(path_of(&self.principal))).await?;
        }
        let key = self.make(&key_path)?;
        let mut record = match &client {
            Some(client) => enrol(client, &self.principal, vec![key], false, false).await?,
            None => json!({"name": self.principal, "keys": [key]}),
        };
        match session.format() {
            Format::Table | Format::Wide => {
                if client.is_some() {
                    print_change::<Principals>(
                        session,
                        &record,
                        &self.principal,
                        "changed",
                        false,
                    )?;
                }
                output::say(format!(
                    "the certificate was written to {}, the key to {} (mode 0600)",
                    self.out.display(),
                    key_path.display()
                ));
                Ok(())
            }
            format => {
                record["certificateFile"] = json!(self.out.display().to_string());
                record["keyFile"] = json!(key_path.display().to_string());
                output::print_one::<Principals>(format, &record)
            }
        }
    }

    /// Writes the certificate and its key, and returns the SHA-256 of the key.
    fn make(&self, key_path: &Path) -> Outcome<String> {
        let pki_dir = self.dir.join("pki");
        let authority = Authority::load(&pki_dir.join("ca.pem"), &pki_dir.join("ca.key"));
        let authority = authority.map_err(|error| refused(&error))?;
        let issued = authority
            .issue_operator(&self.principal, self.ttl, edge::wall_ms())
            .map_err(|error| refused(&error))?;
        let files = [(self.out.as_path(), &issued.cert_pem), (key_path, &issued.key_pem)];
        for (path, pem) in files {
            write_private(path, pem.as_bytes()).map_err(|error| {
                Failure::caused(format!("cannot write {}", path.display()), &error)
            })?;
        }
        super::key_of(&self.out)
    }
}
