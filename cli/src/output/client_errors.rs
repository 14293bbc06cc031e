//! The messages, hints and exit codes for errors of the REST client and the context file.

use palisade_client::{ClientError, chain, context_file::ContextError};

use super::{Exit, Failure};

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let text = chain(&error);
        match error {
            ClientError::Refused(refusal) => {
                let hint = refusal.hint.or_else(|| match refusal.code.as_str() {
                    "UNAUTHENTICATED" => Some(
                        "check the token: `palisade context show`, or PALISADE_TOKEN".to_owned(),
                    ),
                    "NO_QUORUM" => Some(
                        "a majority of replicas must be running and able to reach each other: `palisade doctor` \
                         checks each one; `--local` reads from a single replica"
                            .to_owned(),
                    ),
                    "ACCESS_DENIED" => {
                        Some("`palisade auth whoami` shows who you are and your roles".to_owned())
                    }
                    _ => None,
                });
                let detail = match refusal.code.as_str() {
                    "NO_QUORUM" if !refusal.detail.contains("NO_QUORUM") => {
                        format!("{} (NO_QUORUM)", refusal.detail)
                    }
                    _ => refusal.detail,
                };
                Self {
                    problem: refusal.document.map(Box::new),
                    problems: refusal.problems,
                    hint: hint.map(Into::into),
                    request_id: refusal.request_id.map(Into::into),
                    ..Self::new(Exit::of_word(&refusal.code), detail)
                }
            }
            ClientError::Untrusted { .. } => Self::new(Exit::Denied, text)
                .hint("check PALISADE_CACERT and the addresses: `palisade context show`"),
            ClientError::Spent { .. } | ClientError::Unreachable { .. } => {
                Self::new(Exit::Unavailable, text).hint(
                    "are the replicas running? `palisade doctor` checks each one; `palisade context show` lists them, and \
                     `palisade context refresh --addr HOST:PORT` follows a cluster that has moved",
                )
            }
            ClientError::Silent { .. } | ClientError::Broken(_) => {
                Self::new(Exit::Unavailable, text)
            }
            ClientError::Foreign { .. } => Self::new(Exit::Denied, text)
                .hint("create one with `palisade principal certify` on a replica's machine"),
            ClientError::Identity(_) => Self::usage(text)
                .hint("set --client-cert and --client-key to the two files written by `palisade principal certify`"),
            ClientError::Ssh(_) => Self::new(Exit::Unavailable, text)
                .hint("check that `ssh` logs in to one of these servers; `palisade context set-ssh` changes them"),
            ClientError::Unreadable { .. } => Self::new(Exit::Error, text)
                .hint("if `palisade version` shows that the cluster has a later release, install that here"),
            ClientError::Slow { .. } => Self::new(Exit::TimedOut, text),
            ClientError::NoAddress | ClientError::Ca(_) => Self::usage(text),
            _ => Self::new(Exit::Error, text),
        }
    }
}

impl From<ContextError> for Failure {
    fn from(error: ContextError) -> Self {
        let text = chain(&error);
        match error {
            ContextError::Exposed { path, .. } => {
                Self::usage(text).hint(format!("run: chmod 600 {}", path.display()))
            }
            ContextError::Unknown { name, known, .. } => {
                let near = known
                    .iter()
                    .max_by(|a, b| strsim::jaro(a, &name).total_cmp(&strsim::jaro(b, &name)))
                    .filter(|near| strsim::jaro(near, &name) > 0.7);
                let hint = match near {
                    Some(near) => format!("did you mean {near:?}?"),
                    None if known.is_empty() => "create a context with `palisade dev`, `palisade init` or `palisade context add`".into(),
                    None => format!("available: {}", known.join(", ")),
                };
                Self::new(Exit::NotFound, text).hint(hint)
            }
            ContextError::NoneChosen { .. } => Self::usage(text).hint(
                "start a cluster with `palisade dev` (Linux) or `palisade cluster install`, add one with `palisade login` or \
                 `palisade context add NAME --ssh HOST --admin USER`, select one with `palisade context use NAME`, or pass --addr and --cacert",
            ),
            ContextError::NoCa => Self::usage(text).hint("pass --cacert FILE or set PALISADE_CACERT; for a certificate from a public CA, pass --cacert system"),
            _ => Self::usage(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};

    use palisade_client::{
        Call, Refusal,
        context_file::{Context, Contexts, Overrides, Secret},
        stub::{Stub, client},
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn a_problem_becomes_a_failure_with_all_it_says() {
        let body = br#"{"type":"urn:palisade:problem:INVALID_INPUT","title":"Invalid input","status":400,
            "detail":"the input has 2 problems","code":"INVALID_INPUT","requestId":"req_7","retryable":false,
            "errors":[{"pointer":"/count","message":"must be at least 1"},{"pointer":"/comand","message":"is not known; did you mean `command`?"}],
            "hint":"see the reference"}"#;
        let refusal = Refusal::parse(400, None, body);
        let failure = Failure::from(ClientError::Refused(Box::new(refusal)));
        assert_eq!(failure.exit, Exit::Usage);
        insta::assert_snapshot!(failure, @r"
        error: the input has 2 problems
          /count: must be at least 1
          /comand: is not known; did you mean `command`?
        hint: see the reference
        request id req_7
        ");
    }

    #[test]
    fn a_response_without_a_problem_document_still_gives_a_message() {
        let refusal = Refusal::parse(404, Some("r".into()), b"<html>");
        assert_eq!(
            (refusal.code.as_str(), refusal.request_id.as_deref()),
            ("NOT_FOUND", Some("r"))
        );
        let failure = Failure::from(ClientError::Refused(Box::new(refusal)));
        assert_eq!(failure.exit, Exit::NotFound);
    }

    /// The table of docs/reference/errors.md: code, status, exit code.
    fn documented() -> Vec<(String, u16, u8)> {
        let page = include_str!("../../../docs/reference/errors.md");
        let rows = page.lines().filter_map(|line| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let code = cells.get(1)?.strip_prefix('`')?.strip_suffix('`')?;
            let status = cells.get(2)?.parse().ok().filter(|status| *status >= 400)?;
            Some((code.to_owned(), status, cells.get(3)?.parse().ok()?))
        });
        rows.collect()
    }

    #[tokio::test]
    async fn each_error_code_has_its_documented_exit_code_and_keeps_the_message() {
        let codes = documented();
        assert_eq!(codes.len(), palisade_contract::Code::ALL.len());
        for (code, status, exit) in codes {
            let mut body = json!({"code": code, "requestId": "req_1"});
            body["hint"] = json!("do it otherwise");
            body["detail"] = json!("it went wrong");
            let stub = Stub::new(vec![(status, body)]);
            let client = client(vec![stub.address()], Duration::from_secs(1));
            let error = client.call(Call::post("/x")).await.unwrap_err();
            let failure = Failure::from(error);
            assert_eq!(failure.exit as u8, exit, "{code}");
            let said = failure.to_string();
            for part in ["it went wrong", "do it otherwise", "req_1"] {
                assert!(said.contains(part), "{code}: {said}");
            }
        }
    }

    #[test]
    fn no_quorum_is_named_in_the_message() {
        let refusal = Refusal::parse(503, None, br#"{"code": "NO_QUORUM", "detail": "no"}"#);
        let failure = Failure::from(ClientError::Refused(Box::new(refusal)));
        assert_eq!(failure.exit, Exit::Unavailable);
        assert!(failure.detail.contains("NO_QUORUM"), "{failure}");
    }

    fn saved_contexts() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts.toml");
        let prod = Context {
            name: "prod".into(),
            addrs: vec!["https://prod:7401".into()],
            ca_pem: "PEM".into(),
            token: Secret::new("pal_a_b"),
            identity_pem: None,
        };
        Contexts { current: None, contexts: vec![prod] }.save(&path).unwrap();
        (dir, path)
    }

    #[test]
    fn a_readable_file_is_refused_with_the_command_to_run() {
        let (_dir, path) = saved_contexts();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let failure = Failure::from(Contexts::load(&path).unwrap_err());
        assert!(failure.detail.contains("0640"), "{failure}");
        assert_eq!(failure.hint.as_deref(), Some(&*format!("run: chmod 600 {}", path.display())));
    }

    #[test]
    fn a_missing_context_file_gives_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let overrides = Overrides { file: Some(dir.path().join("none")), ..Overrides::default() };
        let failure = Failure::from(overrides.resolve().unwrap_err());
        assert!(failure.hint.unwrap().contains("palisade dev"));
    }

    #[test]
    fn an_unknown_context_suggests_a_similar_name() {
        let (_dir, path) = saved_contexts();
        let overrides =
            Overrides { file: Some(path), context: Some("prud".into()), ..Overrides::default() };
        let failure = Failure::from(overrides.resolve().unwrap_err());
        assert_eq!(failure.hint.as_deref(), Some("did you mean \"prod\"?"));
    }
}
