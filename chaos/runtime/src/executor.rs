//! A deterministic executor on one thread, with virtual time (`SIM-1`).
//!
//! Tasks run in the order in which they were woken. When none can run, time jumps to the next timer. Timers with the same
//! deadline fire in the order in which they were created.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures::future::BoxFuture;

/// A timer's deadline, and its id.
type TimerKey = (Duration, u64);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Never reset, so a waker or timer that outlives its run cannot affect the next one.
    static NEXT_ID: Cell<u64> = const { Cell::new(0) };
    static TASKS: RefCell<BTreeMap<u64, BoxFuture<'static, ()>>> = RefCell::default();
    static WOKEN: RefCell<VecDeque<Arc<TaskWaker>>> = RefCell::default();
    static TIMERS: RefCell<BTreeMap<TimerKey, Waker>> = RefCell::default();
}

fn next_id() -> u64 {
    NEXT_ID.replace(NEXT_ID.get() + 1)
}

struct TaskWaker {
    task: u64,
    is_queued: AtomicBool,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::Relaxed) {
            WOKEN.with_borrow_mut(|woken| woken.push_back(self));
        }
    }
}

/// Queues the first poll of a new task, and returns its id.
fn queue_new() -> u64 {
    let task = next_id();
    Arc::new(TaskWaker { task, is_queued: AtomicBool::new(false) }).wake();
    task
}

/// Virtual time since the run began.
pub fn now() -> Duration {
    NOW.get()
}

/// Adds a task to this thread's run.
pub fn spawn(task: BoxFuture<'static, ()>) {
    TASKS.with_borrow_mut(|tasks| tasks.insert(queue_new(), task));
}

/// Runs `main` and all spawned tasks until `main` completes.
///
/// # Panics
/// Every task waits, and no timer is set.
pub fn block_on<T>(main: impl Future<Output = T>) -> T {
    let _reset = Reset;
    let (mut main, main_id) = (pin!(main), queue_new());
    loop {
        let Some(woken) = WOKEN.with_borrow_mut(VecDeque::pop_front) else {
            assert!(
                advance(),
                "the simulation is deadlocked: every task waits, and no timer is set"
            );
            continue;
        };
        woken.is_queued.store(false, Ordering::Relaxed);
        let (id, waker) = (woken.task, Waker::from(woken));
        let mut cx = Context::from_waker(&waker);
        if id == main_id {
            if let Poll::Ready(output) = main.as_mut().poll(&mut cx) {
                return output;
            }
        } else if let Some(mut task) = TASKS.with_borrow_mut(|tasks| tasks.remove(&id))
            && task.as_mut().poll(&mut cx).is_pending()
        {
            TASKS.with_borrow_mut(|tasks| tasks.insert(id, task));
        }
    }
}

/// Jumps to the next deadline and fires its timers. Returns false if there is none.
fn advance() -> bool {
    let due = TIMERS.with_borrow_mut(|timers| {
        let (deadline, _) = *timers.first_key_value()?.0;
        NOW.set(deadline);
        Some(timers.extract_if(..=(deadline, u64::MAX), |_, _| true).collect::<Vec<_>>())
    });
    due.map(|due| due.into_iter().for_each(|(_, waker)| waker.wake())).is_some()
}

/// Leaves the thread ready for the next run, even after a panic.
struct Reset;

impl Drop for Reset {
    fn drop(&mut self) {
        // Dropping a task can spawn another.
        while !TASKS.take().is_empty() {}
        drop(TIMERS.take());
        drop(WOKEN.take());
        NOW.set(Duration::ZERO);
    }
}

/// Completes at a deadline in virtual time.
pub struct Sleep(TimerKey);

/// Sleeps on the world's clock. The time counts from this call.
pub fn world_sleep(time: Duration) -> Sleep {
    Sleep((now().saturating_add(time), next_id()))
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if now() >= self.0.0 {
            return Poll::Ready(());
        }
        TIMERS.with_borrow_mut(|timers| timers.insert(self.0, cx.waker().clone()));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        TIMERS.with_borrow_mut(|timers| timers.remove(&self.0));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn timers_fire_by_deadline_and_then_by_creation_in_every_run() {
        for _ in 0..2 {
            let (log, logged) = mpsc::channel();
            block_on(async {
                for (name, seconds) in [("c", 2), ("a", 1), ("never", 4), ("b", 1)] {
                    let (log, timer) = (log.clone(), world_sleep(Duration::from_secs(seconds)));
                    spawn(Box::pin(async move {
                        timer.await;
                        log.send((name, now().as_secs())).unwrap();
                    }));
                }
                world_sleep(Duration::from_secs(3)).await;
            });
            drop(log);
            assert_eq!(Vec::from_iter(logged), [("a", 1), ("b", 1), ("c", 2)]);
        }
    }

    #[test]
    #[should_panic(expected = "deadlocked")]
    fn a_deadlock_ends_the_run() {
        block_on(std::future::pending::<()>());
    }
}
