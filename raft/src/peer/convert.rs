//! Converts between openraft's messages and wire messages.

use openraft::{
    AsyncRuntime,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};

use super::{PeerError, wire};
use crate::types::{
    Entry, LogId, PayloadError, TypeConfig, Vote, decode_payload, encode_payload, log_id,
    make_vote, term_of,
};

impl From<&Vote> for wire::Vote {
    fn from(vote: &Vote) -> Self {
        let id = vote.leader_id;
        Self { term: id.term, node: id.voted_for, committed: vote.committed }
    }
}

impl From<wire::Vote> for Vote {
    fn from(vote: wire::Vote) -> Self {
        make_vote(vote.term, vote.node, vote.committed)
    }
}

impl From<LogId> for wire::LogId {
    fn from(id: LogId) -> Self {
        Self { term: term_of(&id), index: id.index }
    }
}

impl From<wire::LogId> for LogId {
    fn from(id: wire::LogId) -> Self {
        log_id(id.term, id.index)
    }
}

fn missing(what: &str) -> PeerError {
    PeerError::Failed(format!("a message without {what}"))
}

pub(crate) fn vote_of(vote: Option<wire::Vote>) -> Result<Vote, PeerError> {
    vote.map(Vote::from).ok_or_else(|| missing("a vote"))
}

fn entry_out(entry: &Entry) -> Result<wire::LogEntry, PayloadError> {
    let payload = encode_payload(&entry.payload)?;
    Ok(wire::LogEntry { term: term_of(&entry.log_id), index: entry.log_id.index, payload })
}

fn entry_in(entry: wire::LogEntry) -> Result<Entry, PeerError> {
    let payload =
        decode_payload(entry.payload).map_err(|error| PeerError::Failed(error.to_string()))?;
    Ok(Entry { log_id: log_id(entry.term, entry.index), payload })
}

pub(crate) fn append_out<R: AsyncRuntime>(
    request: &AppendEntriesRequest<TypeConfig<R>>,
) -> Result<wire::AppendRequest, PayloadError> {
    Ok(wire::AppendRequest {
        vote: Some((&request.vote).into()),
        prev: request.prev_log_id.map(Into::into),
        entries: request.entries.iter().map(entry_out).collect::<Result<_, _>>()?,
        commit: request.leader_commit.map(Into::into),
        confirmed: 0,
    })
}

pub(crate) fn append_in<R: AsyncRuntime>(
    request: wire::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig<R>>, PeerError> {
    Ok(AppendEntriesRequest {
        vote: vote_of(request.vote)?,
        prev_log_id: request.prev.map(Into::into),
        entries: request.entries.into_iter().map(entry_in).collect::<Result<_, _>>()?,
        leader_commit: request.commit.map(Into::into),
    })
}

type Reply = wire::append_reply::Result;

fn reply(result: Reply) -> wire::AppendReply {
    wire::AppendReply { result: Some(result) }
}

/// The reply that says that this replica has stopped.
pub(crate) fn stopped(why: String) -> wire::AppendReply {
    reply(Reply::Stopped(why))
}

/// Encodes the reply to an append or a heartbeat. The protocol has no hint for a conflict, so the leader bisects.
pub(crate) fn appended_out<R: AsyncRuntime>(
    result: AppendResult<TypeConfig<R>>,
) -> wire::AppendReply {
    reply(match result {
        Ok(last) => Reply::Matched(wire::Matched { last: last.map(Into::into) }),
        Err(AppendError::Conflict { log_id, hint: _ }) => Reply::Conflict(log_id.into()),
        Err(AppendError::HigherVote(vote)) => Reply::Higher((&vote).into()),
    })
}

/// Decodes the reply to an append or a heartbeat.
pub(crate) fn appended_in<R: AsyncRuntime>(
    reply: wire::AppendReply,
) -> Result<AppendResult<TypeConfig<R>>, PeerError> {
    match reply.result {
        Some(Reply::Matched(matched)) => Ok(Ok(matched.last.map(Into::into))),
        Some(Reply::Conflict(at)) => {
            Ok(Err(AppendError::Conflict { log_id: at.into(), hint: None }))
        }
        Some(Reply::Higher(vote)) => Ok(Err(AppendError::HigherVote(vote.into()))),
        Some(Reply::Stopped(why)) => Err(PeerError::Failed(why)),
        None => Err(missing("a result")),
    }
}

pub(crate) fn vote_out<R: AsyncRuntime>(request: &VoteRequest<TypeConfig<R>>) -> wire::VoteRequest {
    wire::VoteRequest {
        vote: Some((&request.vote).into()),
        last: request.last_log_id.map(Into::into),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Decodes a vote request for a replica whose vote is `own`.
///
/// The protocol says that an election is a transfer, but not from which leader. A successor campaigns in the term after
/// that leader's, and a term has one leader (`TERM-1`). So it is this replica's leader exactly if the terms are adjacent.
pub(crate) fn vote_in<R: AsyncRuntime>(
    request: wire::VoteRequest,
    own: Vote,
) -> Result<VoteRequest<TypeConfig<R>>, PeerError> {
    let vote = vote_of(request.vote)?;
    let is_next_term = own.leader_id.term.checked_add(1) == Some(vote.leader_id.term);
    Ok(VoteRequest {
        vote,
        last_log_id: request.last.map(Into::into),
        leadership_transfer_from: (request.leadership_transfer && is_next_term).then_some(own),
    })
}

pub(crate) fn voted_out<R: AsyncRuntime>(
    response: &VoteResponse<TypeConfig<R>>,
) -> wire::VoteReply {
    wire::VoteReply {
        vote: Some((&response.vote).into()),
        granted: response.vote_granted,
        last: response.last_log_id.map(Into::into),
    }
}

pub(crate) fn voted_in<R: AsyncRuntime>(
    reply: wire::VoteReply,
) -> Result<VoteResponse<TypeConfig<R>>, PeerError> {
    Ok(VoteResponse {
        vote: vote_of(reply.vote)?,
        vote_granted: reply.granted,
        last_log_id: reply.last.map(Into::into),
    })
}

pub(crate) fn transfer_out<R: AsyncRuntime>(
    request: &TransferLeaderRequest<TypeConfig<R>>,
) -> wire::TransferRequest {
    wire::TransferRequest {
        from: Some(request.from_leader().into()),
        to: *request.to_node_id(),
        last: request.last_log_id().copied().map(Into::into),
    }
}

pub(crate) fn transfer_in<R: AsyncRuntime>(
    request: wire::TransferRequest,
) -> Result<TransferLeaderRequest<TypeConfig<R>>, PeerError> {
    let last = request.last.map(Into::into);
    Ok(TransferLeaderRequest::new(vote_of(request.from)?, request.to, last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TokioExecutor;

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_leader_that_started_it() {
        let leader = make_vote(4, 1, true);
        let received = |leadership_transfer_from, own| {
            let vote = make_vote(5, 2, false);
            let sent = VoteRequest { vote, last_log_id: None, leadership_transfer_from };
            let sent = vote_out::<TokioExecutor>(&sent);
            vote_in::<TokioExecutor>(sent, own).unwrap().leadership_transfer_from
        };
        assert_eq!(received(Some(leader), leader), Some(leader));
        assert_eq!(received(None, leader), None);
        assert_eq!(received(Some(leader), make_vote(3, 3, true)), None);
        assert_eq!(received(Some(leader), make_vote(5, 3, true)), None);
    }
}
