//! `palisade approval`: destructive work that waits until others approve it.

mod policy;
pub(crate) mod render;
mod request;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use clap::Subcommand;
use palisade_approvals::api::{APPROVE, ApprovalRecord, Approve, GET_APPROVAL, OneApproval, State};
use palisade_client::{
    Answer, edge,
    typed::{self, Request},
};
use serde_json::Value;

use self::render::{Approvals, page, progress};
use super::node::print_change;
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, Progress, human, word},
    session::{Read, Whose},
};

/// Flags of `approval`.
#[derive(Debug, clap::Args)]
pub struct Approval {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show a request's operations, targets and approvers
    #[command(visible_alias = "get")]
    Show {
        /// Approval request ID
        approval: String,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
    },
    /// Request approval for several destructive calls that run together or not at all
    Request(request::Request),
    /// Review and approve someone else's request
    Approve {
        /// Approval request ID
        approval: String,
        /// Digest of the request you reviewed, from `show`; without it, a terminal shows the request and prompts you
        #[arg(long, value_name = "SHA256")]
        digest: Option<String>,
        #[command(flatten)]
        whose: Whose,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Wait for a request to finish
    Wait {
        /// Approval request ID
        approval: String,
        #[command(flatten)]
        whose: Whose,
    },
    /// Manage which operations need approval, and by how many approvers
    Policy(policy::Policy),
}

impl Approval {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Show { approval, whose, read } => {
                let request =
                    Request::new(GET_APPROVAL, &OneApproval { approval, tenant: whose.tenant })?;
                let answer = session.client()?.call(read.say(request.call)).await?;
                read.tell(&answer);
                match session.format() {
                    Format::Table | Format::Wide => output::data(
                        page(&typed::read(GET_APPROVAL, answer.body)?.value).as_bytes(),
                    ),
                    format => output::print_one::<Approvals>(format, &answer.body),
                }
            }
            Verb::Request(request) => request.run(session).await,
            Verb::Approve { approval, digest, whose, dry_run } => {
                approve(session, Approve { approval, tenant: whose.tenant, digest }, dry_run).await
            }
            Verb::Wait { approval, whose } => {
                await_release(session, &OneApproval { approval, tenant: whose.tenant }).await
            }
            Verb::Policy(policy) => policy.run(session).await,
        }
    }
}

/// Whether a write was held, and the command has not passed its response to [`is_held`] or [`announce`].
static IS_UNNOTICED: AtomicBool = AtomicBool::new(false);

/// Takes the response to each write.
pub(crate) fn note(answer: &Answer) {
    IS_UNNOTICED.fetch_or(answer.held, Ordering::Relaxed);
}

/// Fails a command that has taken a held call for one that is done.
pub(crate) fn require_none_unnoticed() -> Outcome {
    if !IS_UNNOTICED.load(Ordering::Relaxed) {
        return Ok(());
    }
    Err(Failure::new(Exit::Conflict, "the change waits for approval")
        .hint("`palisade approval ls --state held` lists the request"))
}

/// Prints the approval request of a held call, and the next steps.
pub(crate) fn announce(session: &Session, request: &Value) -> Outcome {
    IS_UNNOTICED.store(false, Ordering::Relaxed);
    print_change::<Approvals>(session, request, "-", "held", false)?;
    output::say(progress(&typed::read(GET_APPROVAL, request.clone())?.value));
    Ok(())
}

/// Returns whether a call was held, so that its response is an approval request, which this prints. Unless `no_wait` is
/// set, it first waits until the request is approved and the call has run, and fails otherwise.
pub(crate) async fn is_held(session: &Session, answer: &Answer, no_wait: bool) -> Outcome<bool> {
    if !answer.held {
        return Ok(false);
    }
    if no_wait {
        return announce(session, &answer.body).map(|()| true);
    }

    IS_UNNOTICED.store(false, Ordering::Relaxed);
    let held = typed::read(GET_APPROVAL, answer.body.clone())?.value.record;
    let request = OneApproval { tenant: Whose::named(&held.tenant).tenant, approval: held.id };
    Box::pin(await_release(session, &request)).await.map(|()| true)
}

async fn approve(session: &Session, mut vote: Approve, dry_run: bool) -> Outcome {
    let (client, approval) = (session.client()?, vote.approval.clone());
    if vote.digest.is_none() {
        let request = OneApproval { approval: approval.clone(), tenant: vote.tenant.clone() };
        let now = client.fetch(GET_APPROVAL, &request).await?.value;
        output::say(page(&now).trim_end());
        let question = format!("Approve {approval}?");
        let agreed = if dry_run { Some(true) } else { edge::asked(&question).await };
        seen(&approval, agreed)?;
        vote.digest = Some(now.record.digest);
    }

    let request = Request::new(APPROVE, &vote)?.with(|call| call.dry_run(dry_run));
    let approved = client.request(request).await?;
    let done = match approved.record.state.known() {
        Some(State::Released) => "approved and released",
        Some(State::Failed) => "approved, but the operation failed",
        _ => "approved",
    };
    print_change::<Approvals>(session, &approved.body, &approval, done, dry_run)?;
    end_of(&approved.record).unwrap_or_else(|| {
        output::say(progress(&approved));
        Ok(())
    })
}

/// Without a digest, requires that the user has reviewed and confirmed the request at a terminal.
fn seen(approval: &str, agreed: Option<bool>) -> Outcome {
    match agreed {
        Some(true) => Ok(()),
        Some(false) => {
            Err(Failure::new(Exit::Denied, format!("approval {approval} was not approved")).hint(
                format!("to reject it permanently, run `palisade approval reject {approval}`"),
            ))
        }
        None => Err(Failure::usage("--digest is required, to identify what you are approving")
            .hint(format!(
                "review the request and pass its digest: `palisade approval show {approval}`"
            ))),
    }
}

const POLL_FIRST: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(2);

/// Waits for a request to finish, and prints it. Fails unless it was released.
async fn await_release(session: &Session, request: &OneApproval) -> Outcome {
    let (client, approval) = (session.client()?, &request.approval);
    let (begin, limit) = (edge::now(), session.wait_limit());
    let (mut lines, mut pause) = (Progress::new(), POLL_FIRST);
    loop {
        let current = client.fetch(GET_APPROVAL, request).await?;
        if let Some(end) = end_of(&current.record) {
            lines.end();
            end?;
            return print_change::<Approvals>(session, &current.body, approval, "released", false);
        }
        let state = progress(&current);
        if begin.elapsed() >= limit {
            lines.end();
            let detail = format!("after {}, {state}", human::limit(limit));
            return Err(Failure::new(Exit::TimedOut, detail).hint(format!(
                "the request is still open; run `palisade approval wait {approval}` to keep waiting"
            )));
        }
        lines.update(&state);
        edge::sleep(pause).await;
        pause = (pause * 3 / 2).min(POLL_MAX);
    }
}

/// The outcome of a request, or `None` while it is pending.
fn end_of(record: &ApprovalRecord) -> Option<Outcome> {
    let (exit, hint) = match record.state.known() {
        Some(State::Released) => return Some(Ok(())),
        Some(State::Held) => return None,
        Some(State::Rejected) => (Exit::Denied, "contact the person who rejected it"),
        Some(State::Expired) => (Exit::TimedOut, "run the command again to create a new request"),
        Some(State::Withdrawn | State::Failed) => {
            (Exit::Conflict, "run the command again to create a new request")
        }
        None if record.ended.is_none() => return None,
        None => (Exit::Error, "upgrade the CLI, which does not know this state"),
    };
    let (id, state) = (&record.id, word(&record.state));
    let ended = record.ended.iter();
    let why: String = ended
        .clone()
        .filter(|end| !end.why.is_empty())
        .map(|end| format!(": {}", end.why))
        .collect();
    let by: String =
        ended.filter(|end| !end.by.is_empty()).map(|end| format!(" ({})", end.by)).collect();
    Some(Err(Failure::new(exit, format!("approval {id} is {state}{by}{why}")).hint(hint)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn approving_without_a_digest_requires_confirmation() {
        let exit = |agreed| seen("ap_1", agreed).map_err(|failure| failure.exit);
        assert_eq!(exit(Some(true)), Ok(()));
        assert_eq!(exit(Some(false)), Err(Exit::Denied));
        assert_eq!(exit(None), Err(Exit::Usage));
    }

    #[test]
    fn unreleased_requests_fail_with_their_own_exit_codes() {
        let end = |state: &str| {
            let ended = json!({"by": "user/bob", "why": "no"});
            let record = json!({"id": "ap_1", "state": state, "ended": ended});
            end_of(&crate::samples::sample(record))
                .map(|end| end.map_err(|failure| (failure.exit, failure.detail)))
        };
        assert_eq!(end("held"), None);
        assert_eq!(end("released"), Some(Ok(())));
        for (state, exit) in [
            ("rejected", Exit::Denied),
            ("expired", Exit::TimedOut),
            ("withdrawn", Exit::Conflict),
            ("failed", Exit::Conflict),
        ] {
            let why = format!("approval ap_1 is {state} (user/bob): no");
            assert_eq!(end(state), Some(Err((exit, why))), "{state}");
        }
    }
}
