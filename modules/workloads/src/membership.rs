//! What connects workloads with apps, if another module provides them.

use palisade_contract::{Code, Context, Error, Result};
use palisade_state::Tx;

use crate::spec::WorkloadSpec;

/// The apps module. Each method fails if a record cannot be read or written.
pub trait Apps: Send + Sync {
    /// The app that has a member of this name, or keeps the volumes of one.
    fn owner(&self, tx: &mut Tx, tenant: &str, name: &str) -> Result<Option<String>>;

    /// Whether there is an app of this name.
    fn exists(&self, tx: &mut Tx, tenant: &str, app: &str) -> Result<bool>;

    /// Whether an app's containers on the cluster network may not connect to nodes.
    fn is_isolated(&self, _: &palisade_state::View, _tenant: &str, _app: &str) -> Result<bool> {
        Ok(false)
    }

    /// The findings of `doctor --production` for the apps whose deploys get no snapshot.
    fn undo_findings(&self, _: &palisade_state::View) -> Result<Vec<palisade_contract::Finding>> {
        Ok(Vec::new())
    }

    /// Refuses to replace the data in the volume with this name, if an app that has it is locked.
    fn check_restore(&self, _: &mut Tx, _tenant: &str, _volume: &str) -> Result<()> {
        Ok(())
    }

    /// For the apps that have the volume with this name: the ids of their snapshots, by the id of each copy that holds a
    /// part of them.
    fn snapshots_by_copy(
        &self,
        _cx: &Context,
        _view: &palisade_state::View,
        _tenant: &str,
        _volume: &str,
    ) -> Result<std::collections::BTreeMap<String, Vec<String>>> {
        Ok(std::collections::BTreeMap::new())
    }

    /// A workload of an app, or its instances, may have changed.
    fn workload_changed(&self, cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()>;
}

/// `APP-1`: a spec that does not come from an app's deploy cannot join or leave an app, or take what an app owns.
pub(crate) fn check_unchanged(
    cx: &Context,
    tx: &mut Tx,
    before: Option<&WorkloadSpec>,
    spec: &WorkloadSpec,
) -> Result<()> {
    let (tenant, name) = (&spec.tenant, &spec.name);
    let belongs_to = |app: &str| {
        Error::new(Code::InvalidState, format!("the name {name} belongs to app {app}"))
            .hint("change the app's files and run `palisade up`, or choose another name")
    };

    // A digest belongs to one image.
    let keeps_image = before.is_some_and(|before| before.task.image == spec.task.image);
    match (before.and_then(|before| before.app.as_ref()), &spec.app) {
        (Some(old), Some(new)) if old == new && (keeps_image || new.digest.is_empty()) => {
            return Ok(());
        }
        (Some(before), _) => return Err(belongs_to(&before.name)),
        (None, Some(_)) => {
            return Err(Error::new(Code::InvalidInput, "only `palisade up` can set `app`")
                .hint("remove `app` from the spec"));
        }
        (None, None) => {}
    }

    let Some(apps) = cx.optional_service::<dyn Apps>() else { return Ok(()) };
    if before.is_none()
        && let Some(app) = apps.owner(tx, tenant, name)?
    {
        return Err(belongs_to(&app));
    }
    // Its shared volumes would have the names of the app's.
    if !spec.shared_volumes().is_empty() && apps.exists(tx, tenant, name)? {
        return Err(belongs_to(name));
    }
    Ok(())
}

/// Tells the apps module of a run of a workload's reconciler.
pub(crate) fn converged(cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    match cx.optional_service::<dyn Apps>() {
        Some(apps) if spec.app.is_some() => apps.workload_changed(cx, tx, spec),
        _ => Ok(()),
    }
}
