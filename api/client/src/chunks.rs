//! Long answers. A log may be silent for days; whether its replica still lives is asked beside it.

use std::{io, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use crate::{Client, edge};

/// After so long a silence the replica is asked, and has as long to answer.
const SILENCE: Duration = Duration::from_secs(10);

impl Client {
    /// The body of an answer of [`Client::stream`] as it comes. It ends with an error when the replica has frozen or is cut off.
    pub fn chunks(&self, response: reqwest::Response) -> BoxStream<'static, io::Result<Bytes>> {
        let (http, patience) = (self.http.clone(), self.budget.min(SILENCE));
        let mut health = response.url().clone();
        health.set_path("/healthz");
        health.set_query(None);
        let chunks = stream::try_unfold(
            (response, http, health),
            move |(mut response, http, health)| async move {
                let mut answers = true;
                loop {
                    if let Some(chunk) = edge::within(patience, response.chunk()).await {
                        let chunk = chunk.map_err(io::Error::other)?;
                        return Ok(chunk.map(|chunk| (chunk, (response, http, health))));
                    }
                    // Only after one more silence: one that takes no new connections may still send.
                    if !answers {
                        return Err(io::Error::new(
                            io::ErrorKind::TimedOut,
                            "the replica stopped responding",
                        ));
                    }
                    answers = http.get(health.clone()).timeout(patience).send().await.is_ok();
                }
            },
        );
        chunks.boxed()
    }
}
