//! Passes each plugin's section of the node's spec to its handler, and retries a handler that fails.

use std::{io, path::PathBuf, pin::pin, time::Duration};

use futures::future::select;
use serde_json::Value;

use super::{Agent, Hooks};
use crate::{
    engine::Handle,
    port::Rt,
    sections::{Feed, Handler},
    system::blocking,
};

/// The prefix makes it a warning in `palisade node show` and `palisade doctor`.
const FAILED: &str = "PLAN_SECTION_FAILED";
const RETRY: Duration = Duration::from_secs(10);

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let mut followers = Vec::new();
    for handler in &agent.section_handlers {
        followers.push(Follower::new(handler.clone(), agent.config.data_dir.clone()));
    }

    if !followers.is_empty() {
        agent.tasks.push(Box::pin(follow(agent.rt.clone(), agent.engine.clone(), followers)));
    }
    None
}

async fn follow(rt: Rt, engine: Handle, mut followers: Vec<Follower>) {
    let mut feed = engine.sections();
    let mut reported = None;
    loop {
        select(pin!(feed.next()), rt.sleep(RETRY)).await;

        let problem = apply_all(&mut followers, &feed).await;
        if problem != reported {
            if let Some(error) = &problem {
                tracing::error!(%error, "cannot apply a plugin's section; retrying");
            }
            engine.set_condition(FAILED, problem.clone()).await;
            reported = problem;
        }
    }
}

/// Calls the handlers that have not applied their current section. Returns their errors as one message.
async fn apply_all(followers: &mut [Follower], feed: &Feed) -> Option<String> {
    // Until there is a spec, a missing section does not mean that the plugin should remove its work.
    if !feed.is_set() {
        return None;
    }

    let mut errors = Vec::new();
    for follower in followers {
        let key = follower.handler.key;
        let section = feed.current().host_config.get(key).cloned();
        if let Err(error) = follower.apply(section).await {
            errors.push(format!("section {key}: {error}"));
        }
    }
    if errors.is_empty() { None } else { Some(errors.join("; ")) }
}

/// A handler, and the outcome of its last call.
struct Follower {
    handler: Handler,
    data_dir: PathBuf,
    last_section: Option<Value>,
    has_succeeded: bool,
}

impl Follower {
    fn new(handler: Handler, data_dir: PathBuf) -> Self {
        Self { handler, data_dir, last_section: None, has_succeeded: false }
    }

    async fn apply(&mut self, section: Option<Value>) -> io::Result<()> {
        if self.has_succeeded && self.last_section == section {
            return Ok(());
        }

        self.last_section.clone_from(&section);
        let (handler, data_dir) = (self.handler.clone(), self.data_dir.clone());
        let outcome = blocking(move || handler.call(section.as_ref(), &data_dir)).await.flatten();
        self.has_succeeded = outcome.is_ok();
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::{
        path::Path,
        sync::{Arc, Mutex},
    };

    use super::*;

    type Calls = Arc<Mutex<Vec<Option<u32>>>>;

    /// A handler that records its calls. It fails for 0, and panics for 13.
    fn recording(key: &'static str) -> (Follower, Calls) {
        let calls = Calls::default();
        let recorded = calls.clone();
        let handler = Handler::new(key, move |count: Option<u32>, _: &Path| {
            recorded.lock().unwrap().push(count);
            match count {
                Some(0) => Err(io::Error::other("too few")),
                Some(13) => panic!("a bug in the plugin"),
                _ => Ok(()),
            }
        });
        (Follower::new(handler, PathBuf::new()), calls)
    }

    async fn deliver(followers: &mut [Follower], host_config: &str) -> Option<String> {
        let feed = Feed::default();
        feed.set(format!(r#"{{"hostConfig": {host_config}}}"#).as_bytes());
        apply_all(followers, &feed).await
    }

    #[tokio::test]
    async fn a_handler_gets_the_first_spec_and_each_change_of_its_own_section() {
        let (follower, calls) = recording("a");
        let mut followers = [follower];
        assert_eq!(apply_all(&mut followers, &Feed::default()).await, None);
        assert!(calls.lock().unwrap().is_empty(), "there is no spec yet");

        for host_config in ["{}", r#"{"a": 1}"#, r#"{"a": 1, "b": 5}"#, r#"{"a": 2}"#, "{}"] {
            assert_eq!(deliver(&mut followers, host_config).await, None);
        }
        assert_eq!(*calls.lock().unwrap(), [None, Some(1), Some(2), None]);
    }

    #[tokio::test]
    async fn a_failure_is_reported_and_retried_and_does_not_stop_other_handlers() {
        let (failing, failing_calls) = recording("a");
        let (other, other_calls) = recording("b");
        let mut followers = [failing, other];

        for section in ["0", "0", "13", r#""not a number""#] {
            let problem = deliver(&mut followers, &format!(r#"{{"a": {section}, "b": 1}}"#)).await;
            assert!(problem.unwrap().starts_with("section a: "), "{section}");
            assert_eq!(*other_calls.lock().unwrap(), [Some(1)]);
        }

        assert_eq!(deliver(&mut followers, r#"{"a": 1, "b": 1}"#).await, None);
        assert_eq!(*failing_calls.lock().unwrap(), [Some(0), Some(0), Some(13), Some(1)]);
    }
}
