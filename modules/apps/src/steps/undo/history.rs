//! What an app ran before a deploy.

use palisade_contract::{Context, Result};
use palisade_state::View;

use crate::{
    document::{Document, Network},
    journal::{Entry, Fate},
    records::{AppRow, DeployRow, State},
    resolve::{Resolved, Resolver},
    steps::Running,
};

/// The deploys before one, back to the last that succeeded.
#[derive(Default)]
pub(crate) struct History {
    /// The last that succeeded, unless the app is new, or was down or empty. It is where `apps.rollback` goes by default.
    pub good: Option<DeployRow>,
    /// Those after it, newest first.
    failed: Vec<DeployRow>,
}

impl History {
    pub(crate) fn before(cx: &Context, view: &View, running: &Running) -> Result<Self> {
        let mut history = Self::default();
        let all = running.app.deploys(view)?.into_iter().rev();
        for deploy in all.filter(|deploy| deploy.version < running.deploy.version) {
            if deploy.progress(cx, view)?.state == State::Done {
                let document = running.app.document(view, deploy.version)?.unwrap_or_default();
                if !document.is_empty() {
                    history.good = Some(deploy);
                }
                break;
            }
            history.failed.push(deploy);
        }
        Ok(history)
    }

    /// What failed deploys have left of their changes to a workload, newest first, each with its deploy's number.
    pub(crate) fn leftovers(&self, name: &str) -> Vec<(u64, &Entry)> {
        let mut found = Vec::new();
        for deploy in &self.failed {
            if let Some(entry) = deploy.journal.as_ref().and_then(|journal| journal.entry(name))
                && entry.fate != Fate::Undone
            {
                found.push((deploy.version, entry));
            }
        }
        found
    }

    /// The members of the last deploy that succeeded.
    pub(crate) fn members(&self, view: &View, app: &AppRow) -> Result<Resolved> {
        let Some(good) = &self.good else {
            return Resolver::of(&Document::default(), app, Network::default()).all();
        };
        let document = app.document(view, good.version)?.unwrap_or_default();
        Resolver::of(&document, app, good.network).exempting(&good.exempt).all()
    }
}
