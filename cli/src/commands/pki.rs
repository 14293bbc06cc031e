//! `palisade pki`: the cluster's CA, its rotation, and revoked keys.

use std::path::PathBuf;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{
    BASE, Call, segment,
    typed::{self, Record, Request},
};
use palisade_contract::{Nothing, pki::Phase};
use palisade_pki::api::{GET_STATUS, LIST_CERTIFICATES, StatusRecord};
use serde_json::{Value, json};

use super::{approval::is_held, principal::key_of};
use crate::{
    Session,
    output::{self, Format, Outcome, Table, View, cell, human, shown, text, word},
    session::Read,
};

/// Flags of `pki`.
#[derive(Debug, clap::Args)]
pub struct Pki {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the CA, the progress of its rotation, and what the rotation is waiting for
    Status {
        #[command(flatten)]
        read: Read,
    },
    /// Start a CA rotation; it continues automatically
    Rotate {
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Advance the CA rotation to its next phase
    Advance {
        /// Advance even if some replicas or nodes are not ready; they will be rejected
        #[arg(long, requires = "phase")]
        force: bool,
        /// Advance only from this phase (see `pki status`); in any other phase, do nothing
        #[arg(long)]
        phase: Option<String>,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Abort a CA rotation before the new CA issues certificates
    Abort {
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Revoke a key permanently
    Revoke(Revoke),
    /// Show a revoked key
    #[command(visible_alias = "get")]
    Show {
        /// SHA-256 of the key, 64 hexadecimal digits
        key: String,
        #[command(flatten)]
        read: Read,
    },
}

/// The flags that select the keys to revoke.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Whose {
    /// SHA-256 of a public key (SPKI, DER) in hexadecimal, or its start as `pki ls` shows it
    #[arg(long, value_name = "HEX")]
    key: Option<String>,
    /// Certificate (PEM) that contains the key
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Revoke all keys of this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Revoke this replica's key once it has generated a new one
    #[arg(long, value_name = "ID")]
    replica: Option<u64>,
}

#[derive(Debug, clap::Args)]
struct Revoke {
    #[command(flatten)]
    whose: Whose,
    /// Reason for the revocation
    #[arg(long, default_value_t, hide_default_value = true)]
    reason: String,
    /// Revoke a replica's current key immediately, which disconnects the replica
    #[arg(long)]
    force: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Pki {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let rotation = format!("{BASE}/pki/rotation");
        match self.verb {
            Verb::Status { read } => {
                let request = Request::new(GET_STATUS, &Nothing {})?.with(|call| read.say(call));
                print(session, &session.client()?.request(request).await?)
            }
            Verb::Rotate { dry_run } => {
                output::say(
                    "anyone who has the old CA key and can reach a replica during the rotation can obtain the new key: if the key was stolen, see docs/guides/pki.md",
                );
                output::say(
                    "run `palisade cluster backup FILE` when the rotation has finished: if you restore an older backup, every node must join again",
                );
                change(session, Call::post(rotation).json(json!({})), dry_run).await
            }
            Verb::Advance { force, phase, dry_run } => {
                let status = session.client()?.fetch(GET_STATUS, &Nothing {}).await?;
                let input =
                    json!({"force": force, "phase": phase, "rotation": status.rotation.number});
                let call = Call::post(format!("{rotation}/advance")).json(input);
                change(session, call, dry_run).await
            }
            Verb::Abort { dry_run } => {
                let call = Call::post(format!("{rotation}/abort")).json(json!({}));
                change(session, call, dry_run).await
            }
            Verb::Revoke(revoke) => revoke.run(session).await,
            Verb::Show { key, read } => {
                let key = whole_key(session, key).await?;
                let call = read.get(format!("{BASE}/pki/revocations/{}", segment(&key)));
                let answer = session.client()?.call(call).await?;
                output::print_one::<Revocations>(session.format(), &answer.body)
            }
        }
    }
}

/// Accepts a key as `pki ls` shows it.
async fn whole_key(session: &Session, given: String) -> Outcome<String> {
    if !crate::abbreviated::is_part_of_hash(&given) {
        return Ok(given);
    }
    let all = session.client()?.records(Request::new(LIST_CERTIFICATES, &Nothing {})?).await?;
    crate::abbreviated::expand("key", &given, all.iter().map(|one| one.key.as_str()))
}

async fn change(session: &Session, call: Call, dry_run: bool) -> Outcome {
    let answer = session.client()?.call(call.dry_run(dry_run)).await?;
    if is_held(session, &answer, false).await? {
        return Ok(());
    }
    if dry_run && matches!(session.format(), Format::Table | Format::Wide) {
        output::say("dry run: showing what the result would be");
    }
    print(session, &typed::read(GET_STATUS, answer.body)?)
}

fn print(session: &Session, status: &Record<StatusRecord>) -> Outcome {
    let text = match session.format() {
        Format::Table | Format::Wide => rendered(status, Timestamp::now()),
        Format::Name => {
            status.authorities.iter().map(|ca| format!("ca/{}\n", shown(&ca.key))).collect()
        }
        format => output::render_value(format, &status.body)?,
    };
    output::data(text.as_bytes())
}

fn rendered(status: &StatusRecord, now: Timestamp) -> String {
    let mut table = Table::new(&["CA", "ROLE", "VALID FROM", "UNTIL"]);
    for ca in &status.authorities {
        table.row(vec![
            format!("{:.16}", ca.key),
            ca.role.clone(),
            ca.not_before.clone(),
            ca.not_after.clone(),
        ]);
    }
    let mut out = table.render() + "\n";

    let rotation = &status.rotation;
    if rotation.phase == Phase::Idle {
        out.push_str("no CA rotation is in progress\n");
    } else {
        out.push_str(&format!(
            "rotation {} has been {} for {}, waiting for {}\n",
            rotation.number,
            word(&rotation.phase),
            human::age(rotation.phase_since.as_deref(), now),
            rotation.waiting
        ));
        for one in &rotation.waits_for {
            let [id, reason, loses] = [&one.id, &one.reason, &one.loses].map(|text| shown(text));
            out.push_str(&format!("  {id}: {reason}\n    if skipped: {loses}\n"));
        }
        let more = rotation.waiting.saturating_sub(rotation.waits_for.len());
        if more > 0 {
            out.push_str(&format!("  and {more} more\n"));
        }
    }

    out.push_str(&format!("{} known certificates", status.certificates));
    if let Some(next) = &status.next_end {
        out.push_str(&format!(
            "; the next to expire is {}'s, at {}",
            shown(&next.id),
            next.not_after
        ));
    }
    out.push_str(&format!("\n{} revoked keys\n", status.revocations));
    out
}

impl Revoke {
    async fn run(self, session: &Session) -> Outcome {
        let mut input = json!({"reason": self.reason, "force": self.force});
        let key = match (&self.whose.key, &self.whose.cert) {
            (_, Some(file)) => Some(key_of(file)?),
            (key, None) => key.clone(),
        };
        if let Some(key) = key {
            input["key"] = json!(whole_key(session, key).await?);
        }
        if let Some(node) = &self.whose.node {
            input["node"] = json!(node);
        }
        if let Some(replica) = self.whose.replica {
            input["replica"] = json!(replica);
        }
        let call = Call::post(format!("{BASE}/pki/revocations")).json(input);
        let answer = session.client()?.call(call.dry_run(self.dry_run)).await?;
        if is_held(session, &answer, false).await? {
            return Ok(());
        }
        let all = answer.body.pointer("/revocations").and_then(Value::as_array);
        let all = all.map_or(&[][..], Vec::as_slice);
        output::data(revoked(session.format(), all, self.dry_run)?.as_bytes())
    }
}

/// Renders a line for each revoked key, or one list of their records: a node may have several keys.
fn revoked(format: Format, all: &[Value], dry_run: bool) -> Outcome<String> {
    if !matches!(format, Format::Table | Format::Wide) {
        return output::render_list::<Revocations>(format, all);
    }
    let note = if dry_run { " (dry run)" } else { "" };
    let line = |one: &Value| {
        let done = match text(one, "/status") {
            Some("waiting") => "will be revoked once its replica has a new key",
            _ => "revoked",
        };
        format!("{}/{} {done}{note}\n", Revocations::KIND, cell(one, "/id"))
    };
    Ok(all.iter().map(line).collect())
}

struct Revocations;

impl View for Revocations {
    const KIND: &'static str = "certificate";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_node_are_one_document() {
        let all = ["aa", "bb"].map(|key| json!({"id": key.repeat(32), "status": "refused"}));
        let json: Value =
            serde_json::from_str(&revoked(Format::Json, &all, false).unwrap()).unwrap();
        assert_eq!(json, json!(all));
        let lines = revoked(Format::Table, &all, true).unwrap();
        assert!(lines.starts_with("certificate/aaaa") && lines.lines().count() == 2, "{lines}");
        assert!(lines.ends_with("bb revoked (dry run)\n"), "{lines}");
    }

    #[test]
    fn status_shows_what_blocks_a_rotation_and_the_cost_of_forcing_it() {
        let status = json!({
            "authorities": [
                {"key": "aa".repeat(32), "role": "issuing", "notBefore": "2026-01-01T00:00:00.000Z",
                    "notAfter": "2036-01-01T00:00:00.000Z"},
                {"key": "bb".repeat(32), "role": "trusted", "notBefore": "2026-01-01T00:00:00.000Z",
                    "notAfter": "2036-01-01T00:00:00.000Z"},
            ],
            "rotation": {"phase": "trusting", "number": 1, "phaseSince": "2026-01-01T00:00:00.000Z",
                "waiting": 1, "waitsFor": [{"id": "replica/3", "reason": "it does not hold it", "loses": "its place"}]},
            "certificates": 3, "nextEnd": {"id": "node/n_1", "notAfter": "2026-01-02T00:00:00.000Z"},
            "revocations": 0,
        });
        let now = "2026-01-01T00:03:00Z".parse().unwrap();
        insta::assert_snapshot!(rendered(&crate::samples::sample(status), now), @r"
        CA                ROLE     VALID FROM                UNTIL
        aaaaaaaaaaaaaaaa  issuing  2026-01-01T00:00:00.000Z  2036-01-01T00:00:00.000Z
        bbbbbbbbbbbbbbbb  trusted  2026-01-01T00:00:00.000Z  2036-01-01T00:00:00.000Z

        rotation 1 has been trusting for 3m, waiting for 1
          replica/3: it does not hold it
            if skipped: its place
        3 known certificates; the next to expire is node/n_1's, at 2026-01-02T00:00:00.000Z
        0 revoked keys
        ");
    }
}
