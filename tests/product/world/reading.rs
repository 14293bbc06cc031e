//! Reads a whole response, also of a stream or of a method that asks a node.

use std::pin::pin;

use futures::{FutureExt, TryStreamExt};
use palisade_api::envelope::{CallOptions, Caller, Reply};
use palisade_contract::{Code, Error, Result};
use serde_json::Value;

use super::World;

/// No agent responds here, so a method that asks one ends by its own time limit, which is shorter than this.
const SECONDS_MAX: usize = 60;

impl World {
    /// Calls a method, lets simulated time pass until it ends, and returns its response as text.
    pub fn read(
        &self,
        caller: &Caller,
        method: &str,
        input: &Value,
        dry_run: bool,
    ) -> Result<String> {
        let mut reading = pin!(async {
            let options = CallOptions { dry_run, ..CallOptions::default() };
            let call = self.api.envelope().call(method, input.clone(), caller.clone(), options);
            let text = match call.await?.reply {
                Reply::Json(value) => value.to_string(),
                Reply::Stream(stream) => {
                    String::from_utf8_lossy(&stream.try_concat().await?).into_owned()
                }
            };
            Ok::<_, Error>(text)
        });

        for _ in 0..SECONDS_MAX {
            if let Some(response) = reading.as_mut().now_or_never() {
                return response;
            }
            self.back_off();
        }
        Err(Error::new(Code::Unavailable, "the response did not end"))
    }
}
