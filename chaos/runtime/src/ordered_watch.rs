//! openraft's watch channel with a deterministic wake order (`SIM-1`).
//!
//! tokio's channel keeps the value, but it wakes its receivers in a random order. So they wait on one `Notify` instead.

use std::sync::Arc;

use futures::FutureExt;
use openraft::{
    AsyncRuntime, OptionalSend, OptionalSync,
    async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender},
};
use palisade_raft::TokioExecutor;
use tokio::sync::Notify;

type Inner = <TokioExecutor as AsyncRuntime>::Watch;

pub struct OrderedWatch;

pub struct Sender<T: OptionalSend + OptionalSync>(<Inner as Watch>::Sender<T>, Arc<Notify>);

pub struct Receiver<T: OptionalSend + OptionalSync>(<Inner as Watch>::Receiver<T>, Arc<Notify>);

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = <Inner as Watch>::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(first: T) -> (Sender<T>, Receiver<T>) {
        let ((sender, receiver), changed) = (Inner::channel(first), Arc::new(Notify::new()));
        (Sender(sender, changed.clone()), Receiver(receiver, changed))
    }
}

impl<T: OptionalSend + OptionalSync> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

impl<T: OptionalSend + OptionalSync> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

impl<T: OptionalSend + OptionalSync> Drop for Sender<T> {
    /// There is one thread, so the receivers run only after the inner sender is gone too.
    fn drop(&mut self) {
        self.1.notify_waiters();
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.0.send(value).inspect(|()| self.1.notify_waiters())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.0.send_if_modified(modify);
        if is_modified {
            self.1.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> <Inner as Watch>::Ref<'_, T> {
        self.0.borrow_watched()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver(self.0.subscribe(), self.1.clone())
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            if let Some(result) = self.0.changed().now_or_never() {
                return result;
            }
            self.1.notified().await;
        }
    }

    fn borrow_watched(&self) -> <Inner as Watch>::Ref<'_, T> {
        self.0.borrow_watched()
    }

    fn borrow_and_update(&mut self) -> <Inner as Watch>::Ref<'_, T> {
        self.0.borrow_and_update()
    }
}
