//! A client that sends numbered writes through the ingress, one after the other. It repeats none.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result};
use palisade_chaos_common::{
    clock::{self, Clock},
    history::{Action, Operation, Outcome},
};
use tokio::task::JoinHandle;

use super::{site::APP, timeline::Write};
use crate::app::site::{Site, Visitor};

const PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Writer {
    clock: Clock,
    /// A write's number is its place here, and its `version` is the release that responded.
    operations: Arc<Mutex<Vec<Operation>>>,
    task: JoinHandle<()>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Writer {
    pub fn start(ca_pem: &str, clock: Clock) -> Result<Self> {
        let site = Site::default();
        site.trust(ca_pem)?;
        let operations = Arc::default();
        let task =
            clock::spawn(keep_writing(site.visitor(APP, 0)?, clock, Arc::clone(&operations)));
        Ok(Self { clock, operations, task })
    }

    pub fn operations(&self) -> Vec<Operation> {
        self.operations.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn acknowledged(&self) -> Vec<Write> {
        let operations = self.operations.lock().unwrap_or_else(PoisonError::into_inner);
        let mut writes = Vec::new();
        for (number, operation) in (0..).zip(operations.iter()) {
            if let Outcome::Ok { version: Some(release), .. } = operation.outcome {
                writes.push(Write {
                    number,
                    release,
                    sent: operation.invoked,
                    acknowledged: operation.ended,
                });
            }
        }
        writes
    }

    /// Waits until a write succeeds that is sent from now on.
    pub(crate) async fn next_write(&self, limit: Duration) -> Result<Write> {
        let now = self.clock.micros();
        let found = clock::poll(limit, PAUSE, || async {
            self.acknowledged().pop().filter(|write| write.sent > now)
        });
        found.await.with_context(|| {
            let last = self.operations().pop().map(|operation| operation.outcome);
            format!("the app took no write for {limit:?}; the last ended with {last:?}")
        })
    }
}

async fn keep_writing(visitor: Visitor, clock: Clock, operations: Arc<Mutex<Vec<Operation>>>) {
    for number in 0..u64::MAX {
        let (name, invoked) = (number.to_string(), clock.micros());
        let outcome = match visitor.put(&name, "").await.and_then(|release| Ok(release.parse()?)) {
            Ok(release) => Outcome::Ok { revision: None, value: None, version: Some(release) },
            Err(error) => Outcome::Unknown { reason: format!("{error:#}") },
        };
        let (action, ended) = (Action::Add { name }, clock.micros());
        let operation = Operation { client: 0, action, invoked, ended, tries: 1, outcome };
        operations.lock().unwrap_or_else(PoisonError::into_inner).push(operation);
        clock::sleep(PAUSE).await;
    }
}
