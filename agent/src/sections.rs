//! The sections of the NodeSpec that configure the agent itself, for the parts that follow them.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use palisade_node_config::section::Section;
use palisade_proto::agent::NodeSpec;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::sync::Notify;

use crate::system::lock;

/// The sections of the accepted spec. Each is empty if the spec does not have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Sections {
    /// Who may log in to the node.
    pub access: BTreeMap<String, Value>,
    /// The agent's logging and metrics.
    pub telemetry: BTreeMap<String, Value>,
    /// What a site node serves.
    pub site: BTreeMap<String, Value>,
    /// The binary that the agent should run.
    pub daemon: Option<Value>,
    /// Host configuration from modules, without the plan.
    pub host_config: BTreeMap<String, Value>,
}

#[derive(Default)]
struct Shared {
    current: Mutex<Arc<Sections>>,
    changed: Notify,
    is_set: AtomicBool,
}

/// Follows the sections. Get one from [`crate::engine::Handle::sections`]; clone it for each reader.
#[derive(Clone, Default)]
pub struct Feed {
    shared: Arc<Shared>,
    seen: Option<Arc<Sections>>,
}

impl Feed {
    /// The sections now.
    #[must_use]
    pub fn current(&self) -> Arc<Sections> {
        lock(&self.shared.current).clone()
    }

    /// Whether they come from a spec.
    pub(crate) fn is_set(&self) -> bool {
        self.shared.is_set.load(Ordering::Acquire)
    }

    /// Returns the sections at once on the first call, and after that when they have changed.
    pub async fn next(&mut self) -> Arc<Sections> {
        loop {
            let changed = self.shared.changed.notified();
            let current = self.current();
            if self.seen.as_ref() != Some(&current) {
                self.seen = Some(current.clone());
                return current;
            }
            changed.await;
        }
    }

    /// Sets the sections from `NodeSpec.sections`. If they cannot be read, the previous ones stay.
    pub fn set(&self, json: &[u8]) {
        match parse(json) {
            Ok(new) if new == *self.current() => {}
            Ok(new) => {
                *lock(&self.shared.current) = Arc::new(new);
                self.shared.changed.notify_waiters();
            }
            Err(error) => {
                return tracing::error!(%error, "cannot read the sections of the node spec");
            }
        }
        self.shared.is_set.store(true, Ordering::Release);
    }
}

type Apply = dyn Fn(Option<&Value>, &Path) -> io::Result<()> + Send + Sync;

/// A plugin's code on the agent, which applies one key of `hostConfig`.
#[derive(Clone)]
#[non_exhaustive]
pub struct Handler {
    pub(crate) key: &'static str,
    apply: Arc<Apply>,
}

impl Handler {
    /// `apply` gets the section, or `None` if the spec does not have it, and the agent's data directory.
    ///
    /// It runs once the agent has a spec, and after each change of the section, so it must be safe to repeat. It may
    /// block, which delays only other handlers. An error becomes a warning of the node, and the call is retried.
    #[must_use]
    pub fn new<T: DeserializeOwned + 'static>(
        key: &'static str,
        apply: impl Fn(Option<T>, &Path) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let decode_and_apply = move |json: Option<&Value>, data_dir: &Path| -> io::Result<()> {
            let section = json.map(palisade_state::json::from_value::<T>).transpose()?;
            apply(section, data_dir)
        };
        Self { key, apply: Arc::new(decode_and_apply) }
    }

    pub(crate) fn call(&self, section: Option<&Value>, data_dir: &Path) -> io::Result<()> {
        (self.apply)(section, data_dir)
    }
}

/// Reads one section of a spec; `None` if the spec does not have it.
pub(crate) fn read<S: Section>(spec: &NodeSpec) -> serde_json::Result<Option<S::Config>> {
    S::read(&parse(&spec.sections)?.host_config)
}

fn parse(json: &[u8]) -> serde_json::Result<Sections> {
    if json.is_empty() { Ok(Sections::default()) } else { serde_json::from_slice(json) }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_reader_sees_each_change_once() {
        let source = Feed::default();
        let mut reader = source.clone();
        assert_eq!(reader.next().now_or_never(), Some(Arc::default()));
        source.set(b"");
        source.set(b"not JSON");
        assert_eq!(reader.next().now_or_never(), None);
        source.set(br#"{"daemon": 1, "fromALaterVersion": {}}"#);
        assert_eq!(reader.next().now_or_never().unwrap().daemon, Some(1.into()));
    }
}
