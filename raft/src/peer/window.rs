//! Tells a caller of 0.7.0 from an older one, by calling it back. Neither sends its release.

use std::{sync::OnceLock, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use palisade_state::{Rt, port::timeout};

use super::Door;

/// How long the first calls on a connection can be held.
const LIMIT: Duration = Duration::from_secs(1);

/// Whether the caller is too old. It outlives the calls that wait for it, which may time out first.
type Verdict = Shared<BoxFuture<'static, bool>>;

/// The call back for one connection. An upgraded replica has new connections, and so is judged again.
#[derive(Default)]
pub(super) struct CallBack(OnceLock<Verdict>);

impl CallBack {
    /// Starts the call back if necessary. Returns it unless it has ended.
    pub(super) fn pending(&self, rt: &Rt, door: &dyn Door, caller: u64) -> Option<Verdict> {
        let verdict = self.0.get_or_init(|| {
            let rt = rt.clone();
            let call = door.is_too_old(caller);
            // A caller that cannot be reached is admitted: it may be 0.7.0 behind a firewall.
            let verdict = async move { timeout(rt.as_ref(), LIMIT, call).await == Some(Ok(true)) };
            verdict.boxed().shared()
        });
        verdict.peek().is_none().then(|| verdict.clone())
    }

    pub(super) fn found_too_old(&self) -> bool {
        self.0.get().and_then(Shared::peek) == Some(&true)
    }
}
