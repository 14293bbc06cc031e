//! Answers the questions that replicas ask nodes through tunnels, which the simulator lacks.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture, stream};
use palisade_contract::{NodeId, Result, access::NodeHistory, method::ByteStream};
use palisade_state::Rt;

const ROUND_TRIP: Duration = Duration::from_millis(10);

/// A simulated machine has no logs, usage samples, moved image tags or Compose projects.
pub(super) struct EmptyHistory(pub(super) Rt);

impl NodeHistory for EmptyHistory {
    fn ask(&self, _: NodeId, _: Vec<u8>) -> BoxFuture<'static, Result<ByteStream>> {
        let rt = self.0.clone();
        async move {
            rt.sleep(ROUND_TRIP).await;
            Ok(Box::pin(stream::empty()) as ByteStream)
        }
        .boxed()
    }
}
