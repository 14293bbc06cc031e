//! Returns to an earlier spec without a user's consent, as a revert does, or a deploy that is taken back.

use std::slice;

use palisade_contract::{
    Context, Result,
    harms::{self, Consent},
};
use palisade_state::Tx;

use crate::{effects, plan::image_data, records::InstanceRow, routing, spec::WorkloadSpec};

/// Gives an earlier spec the present protections, the data in its image's `VOLUME` and, where it can have them, the
/// present rules for backups.
pub(crate) fn avoid_harm(
    cx: &Context,
    tx: &mut Tx,
    (now, rows): (&WorkloadSpec, &[InstanceRow]),
    earlier: &mut WorkloadSpec,
) -> Result<()> {
    routing::keep_protections(cx, tx, slice::from_ref(now), slice::from_mut(earlier), None)?;
    // Without such data, the instances that still run the earlier spec are left alone.
    if rows.iter().any(|row| row.keeps_image_data(now)) {
        image_data::keep_by_default(earlier, Some(now));
    }

    if let (Some(restored), Some(newest)) = (&mut earlier.backup, &now.backup) {
        restored.keep_at_least(newest);
    }
    let lowered = effects::lowered_retention(cx, tx.view(), &[(Some(now), Some(earlier))])?;
    if !lowered.is_empty() && earlier.task.volume_mounts().eq(now.task.volume_mounts()) {
        earlier.backup.clone_from(&now.backup);
    }
    Ok(())
}

/// Checks such a change. The consent that a deploy was given does not cover its way back.
pub(crate) fn check(cx: &Context, tx: &mut Tx) -> Result<()> {
    harms::check(&cx.clone().with_consent(Consent::automatic()), tx)
}
