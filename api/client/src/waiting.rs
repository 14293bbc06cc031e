//! Distinguishes a slow request from a replica that hangs (`CLIENT-3`).

use std::{pin::pin, time::Duration};

use futures::future::{Either, select};

use crate::{Address, Call, Client, ClientError, Tried, edge};

impl Client {
    /// Sends a request, and waits for as long as the replica is ready. `left` is what remains of the budget.
    pub(crate) async fn try_while_ready(
        &self,
        call: &Call,
        address: &Address,
        left: Duration,
    ) -> Result<Tried, ClientError> {
        let request = pin!(self.try_once(call, address));
        match select(request, pin!(self.give_up(address, left))).await {
            Either::Left((tried, _)) => tried,
            Either::Right((limit, _)) => {
                let error = crate::error::silent(address, limit);
                Ok(Tried::Again { error, after: None })
            }
        }
    }

    /// Ends when the replica is no longer worth waiting for, and returns how long that took.
    async fn give_up(&self, address: &Address, left: Duration) -> Duration {
        let longest = left.saturating_add(self.patience.saturating_sub(self.budget));
        let mut period = left.min(self.silence);
        let mut waited = period;
        loop {
            // The check comes in the last quarter of a period, so that a replica that hangs costs no extra time.
            let check = period / 4;
            edge::sleep(period - check).await;
            let ready = async { waited < longest && self.is_ready(address, check).await };
            let (is_ready, ()) = futures::future::join(ready, edge::sleep(check)).await;
            if !is_ready {
                return waited;
            }
            period = self.silence.min(longest - waited);
            waited += period;
        }
    }

    async fn is_ready(&self, address: &Address, limit: Duration) -> bool {
        let asked = self.http.get(format!("{address}/readyz")).send();
        matches!(edge::within(limit, asked).await, Some(Ok(response)) if response.status().is_success())
    }
}
