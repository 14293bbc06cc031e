//! Reads the log of one attempt.

use std::time::Duration;

use futures::StreamExt;
use palisade_client::{Call, Client, edge, segment};
use palisade_jobs::api::StepRecord;
use serde_json::Value;

use super::has_finished;
use crate::{
    commands::{job::below, logs::marks::Marks},
    output::{Exit, Failure, Outcome, Untrusted, shown},
};

/// The maximum number of consecutive reconnects without progress.
const RECONNECTS_MAX: u32 = 5;
/// A longer log is not held in memory, and is streamed when its turn comes.
pub(super) const SHORT_BYTES_MAX: usize = 256 * 1024;

/// The log of one attempt of a step.
pub(super) struct Log {
    step: String,
    pub attempt: usize,
    /// A step's record names only the node of its latest attempt.
    pub node: Option<String>,
    has_ended: bool,
    call: Call,
}

impl Log {
    pub fn new(job: &Value, step: &StepRecord, attempt: usize) -> Self {
        let name = shown(&step.name);
        let is_latest = attempt >= step.attempts;
        Self {
            call: below(job, &format!("/steps/{}/logs", segment(&name))).query("attempt", attempt),
            step: name,
            attempt,
            node: step.node.clone().filter(|_| is_latest),
            has_ended: !is_latest || has_finished(step),
        }
    }

    pub fn title(&self) -> String {
        match self.attempt {
            1 => self.step.clone(),
            attempt => format!("{}, attempt {attempt}", self.step),
        }
    }

    /// All its bytes, if it has ended and is short. The inner failure is about this log, and the outer about the cluster.
    pub async fn fetch_if_short(&self, client: &Client) -> Outcome<Outcome<Option<Vec<u8>>>> {
        if !self.has_ended {
            return Ok(Ok(None));
        }
        let mut body = match client.stream(self.call.clone()).await {
            Ok(response) => client.chunks(response),
            Err(error) if error.refusal().is_some() && !error.is("NO_QUORUM") => {
                return Ok(Err(error.into()));
            }
            Err(error) => return Err(error.into()),
        };

        let mut whole = Vec::new();
        while let Some(chunk) = body.next().await {
            match chunk {
                Ok(bytes) if whole.len() + bytes.len() <= SHORT_BYTES_MAX => whole.extend(bytes),
                // `copy` also resumes a stream that breaks.
                _ => return Ok(Ok(None)),
            }
        }
        Ok(Ok(Some(whole)))
    }

    /// Gives `write` the log, which is `whole` if that was fetched. With `follow`, it returns when the attempt has ended.
    pub async fn copy(
        &self,
        client: &Client,
        whole: Option<Vec<u8>>,
        follow: bool,
        write: &mut dyn FnMut(&[u8]) -> Outcome,
    ) -> Outcome {
        let mut filter = Untrusted::for_stdout();
        let mut marks = Marks::default();
        let mut feed = |bytes: &[u8]| marks.feed(&self.step, bytes, |own| write(&filter.feed(own)));
        let copied = match whole {
            Some(bytes) => feed(&bytes),
            None => self.stream(client, follow, feed).await,
        };
        write(&[filter.feed(&marks.finish()), filter.finish()].concat())?;
        copied?;
        if marks.has_gap {
            return Err(Failure::new(Exit::NotFound, "its node has only a part of it"));
        }
        Ok(())
    }

    async fn stream(
        &self,
        client: &Client,
        follow: bool,
        mut feed: impl FnMut(&[u8]) -> Outcome,
    ) -> Outcome {
        let (mut offset, mut failures) = (0, 0);
        'connect: loop {
            let call = self.call.clone().query("follow", follow).query("offset", offset);
            let mut body = client.chunks(client.stream(call).await?);
            while let Some(chunk) = body.next().await {
                match chunk {
                    Ok(bytes) => {
                        (offset, failures) = (offset + bytes.len(), 0);
                        feed(&bytes)?;
                    }
                    Err(error) if failures == RECONNECTS_MAX => {
                        let detail = format!("the log of {} was interrupted", self.step);
                        return Err(Failure::caused(detail, &error));
                    }
                    Err(_) => {
                        failures += 1;
                        edge::sleep(Duration::from_millis(100 << failures)).await;
                        continue 'connect;
                    }
                }
            }
            return Ok(());
        }
    }
}
