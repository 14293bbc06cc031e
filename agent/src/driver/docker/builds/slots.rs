//! Counts the builds that run. A slot is freed when it is dropped, however its build ends.

use std::{collections::BTreeSet, sync::Mutex};

use tokio::sync::Notify;

use crate::system::lock;

/// The builds that run, by id.
#[derive(Default)]
pub(in crate::driver::docker) struct Slots {
    running: Mutex<BTreeSet<String>>,
    freed: Notify,
}

/// The permission for one build to run.
pub(super) struct Slot<'a> {
    slots: &'a Slots,
    /// Names the build's directory and its image.
    pub id: String,
}

impl Slots {
    pub(super) fn try_take(&self, limit: u32) -> Option<Slot<'_>> {
        let mut running = lock(&self.running);
        if running.len() >= limit as usize {
            return None;
        }
        let id = format!("{:016x}", rand::random::<u64>());
        running.insert(id.clone());
        Some(Slot { slots: self, id })
    }

    pub(super) async fn take(&self, limit: u32) -> Slot<'_> {
        loop {
            let freed = self.freed.notified();
            if let Some(slot) = self.try_take(limit) {
                return slot;
            }
            freed.await;
        }
    }

    pub(super) fn is_running(&self, id: &str) -> bool {
        lock(&self.running).contains(id)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        lock(&self.slots.running).remove(&self.id);
        self.slots.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_build_waits_until_another_is_dropped() {
        let slots = Slots::default();
        let first = slots.try_take(2).unwrap();
        let _second = slots.try_take(2).unwrap();
        let mut third = Box::pin(slots.take(2));
        assert!(third.as_mut().now_or_never().is_none());

        drop(first);
        assert!(third.now_or_never().is_some());
    }
}
