//! Moves batches from the queue to one receiver: retries, checkpoints and counts.

use std::{
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_backoff::doubled;

use super::{
    Stats,
    queue::{Batch, Queue},
    sink::{Failure, Outcome, Sink},
};
use crate::{
    port::{Rt, timeout},
    system::{blocking, lock},
};

const BATCH_BYTES_MAX: usize = 1 << 20;
const SLOW_BATCH_BYTES_MIN: usize = 32 * 1024;
/// The pause when all lines are sent.
const POLL: Duration = Duration::from_millis(500);
/// How often places are confirmed and stored. After a crash, the lines of this long are sent again.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(5);
pub(super) const RECEIVER_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The longest pause that a receiver can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
const DROP_SHOWN_FOR: Duration = Duration::from_secs(600);

pub(super) struct Shipper {
    rt: Rt,
    queue: Arc<Mutex<Queue>>,
    sink: Sink,
    url: String,
    stats: Stats,
    /// The size of a batch. It shrinks when the receiver finds one too large, or takes too long.
    limit: usize,
    /// Lines that were sent, and that the receiver may not have read.
    unconfirmed: u64,
    checkpoint_at: Duration,
    retry: Duration,
    failure: Option<String>,
    unsaved: Option<String>,
    /// When and why lines were last dropped.
    dropped: Option<(Duration, &'static str)>,
}

impl Shipper {
    pub fn new(rt: Rt, queue: Queue, sink: Sink, url: String, stats: Stats) -> Self {
        Self {
            rt,
            queue: Arc::new(Mutex::new(queue)),
            sink,
            url,
            stats,
            limit: BATCH_BYTES_MAX,
            unconfirmed: 0,
            checkpoint_at: Duration::ZERO,
            retry: RETRY_MIN,
            failure: None,
            unsaved: None,
            dropped: None,
        }
    }

    /// What keeps shipping from working.
    pub fn failure(&self) -> Option<String> {
        let own = self.failure.clone().or_else(|| self.unsaved.clone());
        own.or_else(|| lock(&self.queue).unreadable())
    }

    /// Why lines were dropped, if that was recent.
    pub(crate) fn recent_drop(&self) -> Option<String> {
        let (at, why) = self.dropped?;
        (self.rt.now() < at + DROP_SHOWN_FOR).then(|| format!("in the last 10 minutes, {why}"))
    }

    /// Sends one batch, and returns how long to wait before the next.
    pub async fn step(&mut self) -> Duration {
        let is_checkpoint = self.failure.is_some() || self.rt.now() >= self.checkpoint_at;
        let pause = match self.attempt(is_checkpoint).await {
            Ok(has_more) => {
                (self.failure, self.retry) = (None, RETRY_MIN);
                if has_more { Duration::ZERO } else { POLL }
            }
            Err(failure) => self.failed(failure),
        };
        let lost = lock(&self.queue).take_lost();
        self.count_gaps(lost);
        if is_checkpoint {
            let queue = self.queue.clone();
            let saved = blocking(move || lock(&queue).save()).await;
            self.unsaved = saved.unwrap_or_else(|error| Err(error.to_string())).err();
            self.checkpoint_at = self.rt.now() + CHECKPOINT_EVERY;
        }
        pause
    }

    /// Returns whether more lines are waiting.
    async fn attempt(&mut self, is_checkpoint: bool) -> Result<bool, Failure> {
        let (queue, now, limit) = (self.queue.clone(), self.rt.now(), self.limit);
        let batch = blocking(move || lock(&queue).take(now, limit)).await;
        let batch = batch.map_err(|error| format!("cannot read the node's logs: {error}"))?;
        let rt = self.rt.clone();
        let sent = timeout(&*rt, RECEIVER_TIMEOUT, self.send(&batch, is_checkpoint)).await;
        if sent.is_none() && self.limit > SLOW_BATCH_BYTES_MIN {
            // On a slow link, a batch of the same size would never arrive in time.
            self.limit /= 2;
        }
        let silent = || format!("no response in {} s", RECEIVER_TIMEOUT.as_secs()).into();
        sent.unwrap_or_else(|| Err(silent())).map_err(|failure| Failure {
            why: format!("cannot send logs to {}: {}", self.url, failure.why),
            ..failure
        })
    }

    async fn send(&mut self, batch: &Batch, is_checkpoint: bool) -> Result<bool, Failure> {
        let lines = batch.lines();
        if lines > 0 {
            let rejected = match self.sink.send(batch).await? {
                Outcome::Taken { rejected } => rejected.min(lines),
                Outcome::TooLarge if lines == 1 => 1,
                Outcome::TooLarge => {
                    self.limit = (self.limit.min(batch.bytes()) / 2).max(1);
                    lock(&self.queue).rewind();
                    return Ok(true);
                }
            };
            self.limit = BATCH_BYTES_MAX.min(self.limit + self.limit / 8 + 1);
            self.unconfirmed += lines - rejected;
            if rejected > 0 {
                self.stats.lock().rejected += rejected;
                self.dropped = Some((self.rt.now(), "the receiver rejected log lines"));
            }
        }
        if is_checkpoint {
            self.sink.settle().await?;
        }
        if self.sink.is_settled() {
            let gaps = lock(&self.queue).confirm();
            self.count_gaps(gaps);
            self.stats.lock().lines += mem::take(&mut self.unconfirmed);
        }
        Ok(batch.has_more)
    }

    fn count_gaps(&mut self, gaps: u64) {
        if gaps > 0 {
            self.stats.lock().gaps += gaps;
            self.dropped = Some((self.rt.now(), "output was deleted before it was shipped"));
        }
    }

    /// Returns the pause before the retry. Its random part keeps nodes from retrying together.
    fn failed(&mut self, failure: Failure) -> Duration {
        self.sink.reset();
        lock(&self.queue).rewind();
        self.unconfirmed = 0;
        self.stats.lock().failures += 1;
        self.failure = Some(failure.why);
        let pause = self.retry.mul_f64(0.5 + (self.rt.random() % 500) as f64 / 1000.0);
        self.retry = doubled(self.retry, RETRY_MAX);
        pause.max(failure.retry_after.min(RETRY_AFTER_MAX))
    }
}
