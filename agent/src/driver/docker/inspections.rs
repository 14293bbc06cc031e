//! Lets the starts that need one image at the same time share its inspection.
//!
//! With the containerd image store, an inspection costs the engine tens of milliseconds of CPU time. No result is kept,
//! because a tag can move and an image can be removed at any time.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};

use super::{api::Image, connection::Connection, lock};
use crate::driver::Problem;

type Inspection = BoxFuture<'static, Result<Option<Image>, Problem>>;

/// The inspections that have begun since the node's last spec, by the image's name.
#[derive(Default)]
pub(super) struct Inspections(Mutex<BTreeMap<String, WeakShared<Inspection>>>);

impl Inspections {
    /// As [`Connection::image`]. The inspection may have begun before this call, so do not use it after a pull or a load.
    pub(super) fn image(&self, engine: &Arc<Connection>, name: &str) -> Shared<Inspection> {
        let mut all = lock(&self.0);
        let earlier = all.get(name).and_then(WeakShared::upgrade);
        if let Some(under_way) = earlier.filter(|inspection| inspection.peek().is_none()) {
            return under_way;
        }

        let engine = engine.clone();
        let image = name.to_owned();
        let inspection = async move { engine.image(&image).await }.boxed().shared();
        if let Some(weak) = inspection.downgrade() {
            all.insert(name.to_owned(), weak);
        }
        inspection
    }

    /// Call this for each spec. A user may have moved a tag just before deploying it, and a new version must get that image.
    pub(super) fn stop_sharing(&self) {
        lock(&self.0).clear();
    }
}
