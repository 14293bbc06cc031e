//! Keeps all instances of a version on one image, even if its tag moves.
//!
//! Replicas never contact a registry. The first digest that an agent reports becomes the version's, and goes into the node
//! specs. An instance that had resolved the tag differently in the meantime is restarted with it.

use std::collections::BTreeMap;

use palisade_contract::{Result, node::InstancePhase, node_spec};
use palisade_instances::{Event, Seen};
use palisade_state::Tx;

use crate::{
    records::{InstanceRow, RECONCILE_KIND, VERSIONS, VersionRow, version_key},
    versions,
};

/// The digests that one transaction has read or chosen, by version key.
#[derive(Default)]
pub(crate) struct Pins(BTreeMap<String, String>);

impl Pins {
    /// Handles an instance's new status, which is in `row`. The caller stores the row.
    pub(crate) fn enforce(
        &mut self,
        tx: &mut Tx,
        row: &mut InstanceRow,
        before: &Seen,
    ) -> Result<()> {
        if row.seen.image_digest.is_empty() || row.seen.generation != row.generation {
            return Ok(());
        }
        let Some(node) = row.node().cloned() else { return Ok(()) };

        // A run that has ended is not repeated. If there is a next one, it gets the digest from the node's spec.
        let runs = matches!(
            row.seen.phase,
            InstancePhase::Starting | InstancePhase::Healthy | InstancePhase::Unhealthy
        );
        let digest = self.pin(tx, row)?;
        let restarts = runs && !digest.is_empty() && digest != row.seen.image_digest;

        if restarts {
            row.instance.apply(Event::Restart(None), tx.view().clock().now_ms);
            tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
        }
        if restarts || before.image_digest != row.seen.image_digest {
            node_spec::invalidate(tx, &node)?;
        }
        Ok(())
    }

    /// The digest of the instance's version, which becomes the instance's if there is none yet.
    fn pin(&mut self, tx: &mut Tx, row: &InstanceRow) -> Result<String> {
        let key = version_key(&row.workload, row.version);
        if let Some(digest) = self.0.get(&key) {
            return Ok(digest.clone());
        }

        let Some(own) = tx.get(&VERSIONS, &key)? else { return Ok(String::new()) };
        if !own.image_digest.is_empty() {
            self.0.insert(key, own.image_digest.clone());
            return Ok(own.image_digest);
        }

        // The neighbouring versions that run the same process share instances with this one.
        let all = versions::all(tx.view(), &row.workload)?;
        let mut groups =
            all.chunk_by(|(_, earlier), (_, later)| earlier.spec.same_but_for_size(&later.spec));
        let group = groups.find(|group| group.iter().any(|(number, _)| *number == row.version));
        for (number, _) in group.unwrap_or_default() {
            let key = version_key(&row.workload, *number);
            let Some(version) = tx.get(&VERSIONS, &key)? else { continue };
            if !version.image_digest.is_empty() {
                continue;
            }
            let image_digest = row.seen.image_digest.clone();
            tx.put(&VERSIONS, &key, &VersionRow { image_digest: image_digest.clone(), ..version })?;
            self.0.insert(key, image_digest);
        }
        Ok(row.seen.image_digest.clone())
    }
}
