//! Where a log is read, and the changing set of logs that `--follow` prints.

use futures::future::LocalBoxFuture;
use jiff::Timestamp;
use palisade_client::{BASE, Call, Client, segment};
use palisade_contract::node::InstancePhase;

use crate::{commands::responses::Instance, output::Outcome, session::Whose};

/// The log of an instance, or of one attempt of a job's step.
#[derive(Clone)]
pub(in crate::commands) struct Source {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) call: Call,
    /// Whether the call takes `tail` and `task`.
    pub(super) is_instance: bool,
    pub has_started: bool,
    /// When its process started, if it has one that is not being stopped.
    pub running_since: Option<Timestamp>,
}

impl Source {
    pub fn instance(id: &str, name: &str, whose: &Whose) -> Self {
        Self {
            id: id.to_owned(),
            name: name.to_owned(),
            call: whose.say(Call::get(format!("{BASE}/instances/{}/logs", segment(id)))),
            is_instance: true,
            has_started: true,
            running_since: None,
        }
    }

    pub fn attempt(job: &str, step: &str, attempt: u32, name: &str, whose: &Whose) -> Self {
        let call = Call::get(format!("{BASE}/jobs/{}/steps/{}/logs", segment(job), segment(step)));
        Self {
            id: format!("{job}.{step}.{attempt}"),
            name: name.to_owned(),
            call: whose.say(call.query("attempt", attempt)),
            is_instance: false,
            has_started: true,
            running_since: None,
        }
    }

    /// The log of the instance of this record.
    pub(super) fn of(record: &Instance) -> Self {
        let status = &record.status;
        let started_at =
            status.started_at.as_ref().filter(|_| status.phase != InstancePhase::Stopping);
        Self {
            has_started: status.phase != InstancePhase::Pending || status.restarts > 0,
            running_since: started_at.and_then(|time| time.parse().ok()),
            ..Self::instance(record.id.as_str(), &record.name, &Whose::named(&record.tenant))
        }
    }
}

/// The logs that there are at one moment.
pub(in crate::commands) struct Listing {
    pub sources: Vec<Source>,
    /// Nothing more is written to them, and no other is to come.
    pub is_over: bool,
}

/// What is followed: a workload, or an app.
pub(in crate::commands) trait Sources {
    fn list<'a>(&'a mut self, client: &'a Client) -> LocalBoxFuture<'a, Outcome<Listing>>;
}
