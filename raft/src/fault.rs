//! Records why a replica stopped.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::Notify;

/// The first fatal error. Later errors are its consequences.
#[derive(Debug, Default)]
pub(crate) struct Fault {
    reason: Mutex<Option<String>>,
    barred: AtomicBool,
    raised: Notify,
}

impl Fault {
    pub(crate) fn raise(&self, reason: impl Into<String>) {
        let held = self.reason.lock().unwrap_or_else(PoisonError::into_inner);
        if held.is_none() {
            self.set(held, reason.into());
        }
    }

    fn set(&self, mut held: MutexGuard<'_, Option<String>>, reason: String) {
        tracing::error!(reason, "this replica has stopped");
        *held = Some(reason);
        drop(held);
        self.raised.notify_waiters();
    }

    /// Raises a fault after which the replica must not restart from this directory. It replaces an earlier fault, whose
    /// advice to restart no longer holds.
    pub(crate) fn bar(&self, reason: String) {
        let held = self.reason.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.barred.swap(true, Ordering::SeqCst) {
            self.set(held, reason);
        }
    }

    pub(crate) fn is_barred(&self) -> bool {
        self.barred.load(Ordering::SeqCst)
    }

    /// Waits until a fault is raised.
    pub(crate) async fn wait(&self) {
        loop {
            let raised = self.raised.notified();
            if self.reason().is_some() {
                return;
            }
            raised.await;
        }
    }

    pub(crate) fn reason(&self) -> Option<String> {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Formats an error and its causes on one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_is_reported_instead_of_a_disk_error() {
        let fault = Fault::default();
        fault.raise("restart it");
        fault.bar("it was removed".to_owned());
        fault.raise("a consequence");
        assert_eq!(fault.reason().as_deref(), Some("it was removed"));
    }
}
