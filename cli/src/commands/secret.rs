//! `palisade secret`: manages secrets, whose values cannot be read back. The secrets module declares `ls`, `show` and `rm`.
//!
//! # Invariants
//! - `SEC-10` No command takes a value from the command line, and none prints one.

mod outdated;

use std::{
    fs,
    io::{self, Read as _},
    ops::ControlFlow,
    path::PathBuf,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Subcommand;
use palisade_client::{BASE, Call, Client, Record, Request, segment, typed};
use palisade_contract::{Nothing, SecretBytes, secrets::SECRET_BYTES_MAX};
use palisade_ingress::api::{LIST_ROUTES, OfTenant};
use palisade_secrets::api::{
    GET_SECRET, KeyState, LIST_KEYS, ROTATE_KEY, SecretKeyRecord, SecretRecord,
};
use serde_json::{Value, json};

use super::node::print_change;
use crate::{
    Session,
    kinds::{owned, qualified},
    output::{self, Column, Exit, Failure, Outcome, Table, View, computed, number, shown},
    session::{Read, Whose},
};

const SHORT: &str = "read the value from a file or a pipe: `palisade secret set NAME --from-file FILE`, or `PROGRAM | palisade \
 secret set NAME --from-file -`";

/// Flags of `secret`.
#[derive(Debug, clap::Args)]
pub struct Secret {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a secret or change its value
    Set(Set),
    /// List the keys that encrypt secrets, without the key material
    Keys {
        #[command(flatten)]
        read: Read,
    },
    /// Re-encrypt all secrets with a new key and discard the old one
    RotateKey {
        /// Do not wait for the rotation; secrets set in the meantime may be encrypted with the old key first
        #[arg(long)]
        no_wait: bool,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(clap::Args)]
struct Set {
    /// Secret name, or TENANT/NAME
    secret: String,
    /// File that contains the value, read byte for byte; - for standard input
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    /// Tenant that owns the secret
    #[arg(long)]
    tenant: Option<String>,
    /// Keep the secret from all workloads and machines until it is removed; for BMC passwords and provider tokens
    #[arg(long)]
    control_plane_only: bool,
    /// Update only if the secret is at this revision (see `-o json`); 0: only if it does not exist
    #[arg(long, value_name = "REVISION")]
    if_match: Option<u64>,
    /// Do not wait until every ingress node has the new passwords of a route
    #[arg(long)]
    no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Not accepted: a value on the command line is refused and never echoed (SEC-10)
    #[arg(hide = true, allow_hyphen_values = true, trailing_var_arg = true)]
    on_the_command_line: Vec<std::ffi::OsString>,
    #[arg(long, visible_alias = "from-literal", hide = true, allow_hyphen_values = true)]
    value: Option<std::ffi::OsString>,
}

/// `SEC-1`
impl std::fmt::Debug for Set {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Set").field("secret", &self.secret).finish_non_exhaustive()
    }
}

impl Secret {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Set(set) => set.run(session).await,
            Verb::Keys { read } => {
                let call = read.get(format!("{BASE}/secret-keys"));
                let mut keys = session.client()?.list(call).await?;
                keys.sort_by_key(|key| number(key, "/version"));
                output::print_list::<Keys>(session.format(), &keys)
            }
            Verb::RotateKey { no_wait, dry_run } => rotate_key(session, no_wait, dry_run).await,
        }
    }
}

fn path(secret: &str) -> String {
    format!("{BASE}/secrets/{}", segment(secret))
}

async fn rotate_key(session: &Session, no_wait: bool, dry_run: bool) -> Outcome {
    let client = session.client()?;
    let request = Request::new(ROTATE_KEY, &Nothing {})?.with(|call| call.dry_run(dry_run));
    let asked = client.request(request).await?;
    let name = asked.version.to_string();
    if no_wait || dry_run {
        return print_change::<Keys>(session, &asked.body, &name, "requested", dry_run);
    }
    let look = async || {
        let keys = client.records(Request::new(LIST_KEYS, &Nothing {})?).await?;
        Ok(rotation(&keys, asked.version))
    };
    match crate::committed::waited(session.until("palisade secret keys", look).await)? {
        Some(key) => {
            let done = format!("encrypts all secrets, version {}", key.version);
            print_change::<Keys>(session, &key.body, &name, &done, false)
        }
        None => print_change::<Keys>(session, &asked.body, &name, "requested", false),
    }
}

type Key = Record<SecretKeyRecord>;

/// Continues with a progress message while the rotation to `version` runs. Then breaks with the current key, which is a
/// later one if that version was abandoned.
fn rotation(keys: &[Key], version: u64) -> ControlFlow<Key, String> {
    let is_gone = |key: &Key| matches!(key.state.known(), Some(KeyState::Dropped | KeyState::Lost));
    let before = keys.iter().find(|key| key.version < version && !is_gone(key));
    let in_state = |state: KeyState| keys.iter().find(|key| key.state == state);
    if let (None, Some(current)) = (before, in_state(KeyState::Current)) {
        return ControlFlow::Break(current.clone());
    }
    ControlFlow::Continue(match (before, in_state(KeyState::Pending)) {
        (Some(old), _) if old.state == KeyState::Retiring => {
            format!("the old key still encrypts {} of the secrets", old.secrets)
        }
        (_, Some(new)) if !new.lacking.is_empty() => {
            let replicas = Vec::from_iter(new.lacking.iter().map(u64::to_string)).join(", ");
            format!("replica {replicas} must receive the new key before it is used")
        }
        _ => "the new key is not in use yet".to_owned(),
    })
}

impl Set {
    /// `SEC-10`
    fn source(&self) -> Outcome<&PathBuf> {
        if !self.on_the_command_line.is_empty() || self.value.is_some() {
            return Err(Failure::usage(
                "a secret's value is not accepted on the command line: other users of this machine can see it \
                 there, and the shell saves it in its history",
            )
            .hint(format!("{SHORT}; treat the value that you typed as exposed, and use a different one")));
        }
        self.from_file
            .as_ref()
            .ok_or_else(|| Failure::usage("no value was given for the secret").hint(SHORT))
    }

    fn input(tenant: Option<&str>, content: &SecretBytes) -> Value {
        let bytes = content.reveal();
        let mut input = match std::str::from_utf8(bytes) {
            Ok(text) => json!({ "value": text }),
            Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
        };
        if let Some(tenant) = tenant {
            input["tenant"] = json!(tenant);
        }
        input
    }

    async fn run(self, session: &Session) -> Outcome {
        let content = read(self.source()?)?;
        let client = session.client()?;
        if content.reveal().ends_with(b"\n") {
            output::say("note: the value ends with a newline, which is stored as part of it");
        }
        let (tenant, name) = owned(&self.secret, self.tenant.as_deref())?;
        let mut input = Self::input(tenant, &content);
        input["controlPlaneOnly"] = self.control_plane_only.into();
        let mut call = Call::put(path(name)).json(input);
        if let Some(revision) = self.if_match {
            call = call.if_match(revision);
        }
        let Record { value, body } =
            typed::read(GET_SECRET, client.call(call.dry_run(self.dry_run)).await?.body)?;
        let secret = &value.record;
        let done = format!("set, version {}", secret.version);
        print_change::<Secrets>(session, &body, &self.secret, &done, self.dry_run)?;
        outdated::print(outdated::lock_warnings(&client, secret).await);
        if !self.dry_run {
            outdated::print(outdated::after_set(&client, secret).await);
        }
        if self.dry_run || self.no_wait {
            return Ok(());
        }
        await_routes(session, &client, secret).await
    }
}

/// Waits until no ingress node accepts the earlier passwords of a secret.
async fn await_routes(session: &Session, client: &Client, secret: &SecretRecord) -> Outcome {
    if !secret.used_by.iter().any(|user| user.contains("workload/")) {
        return Ok(());
    }
    let request = OfTenant { tenant: Whose::named(&secret.tenant).tenant };
    let look = async || {
        let routes = match client.records(Request::new(LIST_ROUTES, &request)?).await {
            // The caller may not read routes.
            Err(error) if error.is("ACCESS_DENIED") => Vec::new(),
            listed => listed?,
        };
        let mut all = routes.iter().map(|route| &route.status);
        Ok(match all.find(|route| route.unconfirmed_secret.as_ref() == Some(&secret.name)) {
            Some(route) => {
                ControlFlow::Continue(format!("{}: {}", shown(&route.url), shown(&route.problem)))
            }
            None => ControlFlow::Break(()),
        })
    };
    session.until("palisade route ls", look).await
}

/// Reads at most a byte more than a secret may have.
fn read(path: &PathBuf) -> Outcome<SecretBytes> {
    let unreadable = |error: io::Error| {
        let exit = match error.kind() {
            io::ErrorKind::NotFound => Exit::NotFound,
            _ => Exit::Error,
        };
        Failure::new(exit, format!("cannot read {}: {error}", path.display()))
    };
    let (mut bytes, most) = (vec![], SECRET_BYTES_MAX as u64 + 1);
    if path.as_os_str() == "-" {
        io::stdin().lock().take(most).read_to_end(&mut bytes).map_err(unreadable)?;
    } else {
        let file = fs::File::open(path).map_err(unreadable)?;
        file.take(most).read_to_end(&mut bytes).map_err(unreadable)?;
    }
    match bytes.len() {
        0 => Err(Failure::usage(format!("{} is empty; a secret cannot be empty", path.display()))),
        len if len > SECRET_BYTES_MAX => {
            let what = format!(
                "{} is too large for a secret: the limit is {SECRET_BYTES_MAX} bytes",
                path.display()
            );
            Err(Failure::usage(what))
        }
        _ => Ok(SecretBytes::new(bytes)),
    }
}

/// Secrets, without their values.
struct Secrets;

impl View for Secrets {
    const KIND: &'static str = "secret";

    fn name(record: &Value) -> &str {
        qualified(record)
    }
}

/// Encryption keys, without their key material.
struct Keys;

impl View for Keys {
    const KIND: &'static str = "secret-key";

    fn table(keys: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("VERSION", "/version"),
            Column::text("ID", "/id"),
            Column::text("STATE", "/state"),
            Column::text("SECRETS", "/secrets"),
            computed("HELD BY", |key| replicas(key, "/heldBy")),
            computed("LACKING", |key| replicas(key, "/lacking")),
            Column::text("MADE", "/madeAt"),
        ];
        output::tabulate(keys, wide, &columns)
    }
}

fn replicas(key: &Value, pointer: &str) -> String {
    let all = key.pointer(pointer).and_then(Value::as_array);
    let all: Vec<String> = all.into_iter().flatten().map(Value::to_string).collect();
    if all.is_empty() { "-".to_owned() } else { all.join(", ") }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        secret: Secret,
    }

    #[test]
    fn a_value_on_the_command_line_is_refused_and_not_repeated() {
        for words in [
            &["x", "set", "db", "canary-1"][..],
            &["x", "set", "db", "--value", "canary-1"],
            &["x", "set", "db", "--value=-canary-1"],
            &["x", "set", "db", "--from-literal", "canary-1"],
            &["x", "set", "db", "--", "-canary-1", "b"],
        ] {
            let Ok(line) = Line::try_parse_from(words) else { panic!("{words:?}") };
            let Verb::Set(set) = line.secret.verb else { panic!() };
            let refused = set.source().unwrap_err();
            assert_eq!(refused.exit, Exit::Usage);
            let told = format!("{refused} {set:?}");
            assert!(told.contains("history") && !told.contains("canary"), "SEC-10: {told}");
        }
        let line = Line::try_parse_from(["x", "set", "db"]).map_err(|e| e.to_string());
        let Verb::Set(set) = line.unwrap_or_else(|e| panic!("{e}")).secret.verb else { panic!() };
        assert!(set.source().unwrap_err().to_string().contains("--from-file"));
    }

    #[test]
    fn a_rotation_is_not_over_while_the_old_key_seals_anything() {
        let seen = |states: &[&str]| {
            let key = |(version, state)| {
                crate::samples::record(
                    json!({"version": version, "state": state, "lacking": [3], "secrets": 7}),
                )
            };
            rotation(&(1..).zip(states).map(key).collect::<Vec<_>>(), 2)
        };
        let waits = |states| seen(states).continue_value().unwrap();
        assert!(waits(&["current"]).contains("not in use"));
        assert!(waits(&["current", "pending"]).contains("replica 3"));
        assert!(waits(&["lost", "pending"]).contains("replica 3"));
        assert!(waits(&["retiring", "current"]).contains("encrypts 7"));
        let seals = |states| seen(states).break_value().unwrap().version;
        assert_eq!(seals(&["dropped", "current"]), 2);
        assert_eq!(seals(&["lost", "current"]), 2);
        assert_eq!(seals(&["dropped", "current", "pending"]), 2, "that is somebody else's");
        assert_eq!(seals(&["dropped", "dropped", "current"]), 3, "2 was given up");
    }

    #[test]
    fn a_file_is_taken_byte_for_byte_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        let write = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            read(&path)
        };
        assert_eq!(write(b"a\n").unwrap().reveal(), b"a\n");
        assert_eq!(write(&vec![0; SECRET_BYTES_MAX]).unwrap().reveal().len(), SECRET_BYTES_MAX);
        assert_eq!(write(&vec![0; SECRET_BYTES_MAX + 1]).unwrap_err().exit, Exit::Usage);
        assert_eq!(write(b"").unwrap_err().exit, Exit::Usage);
        assert_eq!(read(&dir.path().join("none")).unwrap_err().exit, Exit::NotFound);
    }

    #[test]
    fn keys_are_a_table_without_their_material() {
        let keys = [
            json!({"version": 2, "id": "00ff", "state": "pending", "secrets": 0, "heldBy": [1, 3],
            "lacking": [2], "madeAt": "2026-11-30T02:10:00.000Z"}),
        ];
        insta::assert_snapshot!(Keys::table(&keys, false).render(), @r"
        VERSION  ID    STATE    SECRETS  HELD BY  LACKING  MADE
        2        00ff  pending  0        1, 3     2        2026-11-30T02:10:00.000Z
        ");
    }
}
