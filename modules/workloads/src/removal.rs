//! What a removal would take from workloads: a tenant's losses (`SAFE-3`), and who needs a resource (`SAFE-7`).

use std::collections::BTreeSet;

use palisade_contract::{
    Code, Error, MethodContext, NodeId, Result,
    approvals::Asked,
    effects::REMOVES_VOLUMES,
    removal::{Loss, Removable},
};
use palisade_instances::volumes::{self, VOLUMES, VolumeRow};
use palisade_state::{Tx, View};

use crate::{
    lookup::instances_of,
    methods::deploy,
    records::{BY_NAME, WORKLOADS, WorkloadRow},
    relocation::owner,
    spec::WorkloadSpec,
    versions,
};

/// A tenant's workloads and volumes, apart from volumes that are being deleted.
pub(crate) fn tenant_losses(view: &View, tenant: &str) -> Result<Vec<Loss>> {
    let mut rows: Vec<WorkloadRow> =
        WORKLOADS.all(view)?.into_iter().map(|(_, row)| row.value).collect();
    rows.retain(|row| row.spec.tenant == tenant);
    let instances: u64 = rows.iter().map(|row| u64::from(row.count())).sum();
    let note = format!("with {instances} instance{}", if instances == 1 { "" } else { "s" });
    let workloads =
        Loss::with_ids("workload", rows.into_iter().map(|row| (row.spec.name, row.id.key())));
    let volumes = lost_volumes(view, |row| (row.tenant == tenant).then_some((row.name, row.id)))?;
    Ok(workloads.map(|loss| loss.noting(&note)).into_iter().chain(volumes).collect())
}

/// The volumes that are lost with a node's disk. Unless `viewer` is the cluster, other tenants' are not named.
///
/// # Errors
/// A record cannot be read.
pub fn volumes_lost_with(view: &View, node: &NodeId, viewer: &str) -> Result<Option<Loss>> {
    lost_volumes(view, |row| {
        (row.node.as_ref() == Some(node)).then(|| match viewer {
            _ if row.tenant == viewer => (row.name, row.id),
            "" => (format!("{}/{}", row.tenant, row.name), row.id),
            _ => ("another tenant's".to_owned(), String::new()),
        })
    })
}

/// Refuses to destroy a disk of `owner` while it has a volume whose deletion another tenant, or the cluster, must approve.
/// A request has the approvers of one tenant only.
///
/// # Errors
/// `INVALID_STATE` for such a volume, or a record cannot be read.
pub fn refuse_protected_volumes(
    cx: &MethodContext,
    tx: &mut Tx,
    node: &NodeId,
    owner: &str,
) -> Result<()> {
    let Some(approvals) = cx.context.ports.approvals.filled() else { return Ok(()) };
    let methods = crate::volumes::methods::all();
    let method = methods.iter().find(|method| method.full_name() == REMOVES_VOLUMES);
    let method = method.ok_or_else(|| Error::internal("volumes cannot be removed"))?;

    let view = tx.view().clone();
    for found in VOLUMES.page(&view, &[], None) {
        let row = found?.1.value;
        if row.node.as_ref() != Some(node) || row.deletion.is_some() || row.tenant == owner {
            continue;
        }

        let (name, tenant) = (&row.name, &row.tenant);
        let input = &serde_json::json!({ "volume": row.id, "tenant": tenant });
        if approvals.asks(cx, tx, Asked { method, input, tenant })? {
            let (volume, hint) = match owner {
                "" => (
                    format!("volume {name} of tenant {tenant}"),
                    format!(
                        "first move it, or request its deletion with `palisade volume rm {name} --tenant {tenant}`"
                    ),
                ),
                _ => ("another tenant's volume".to_owned(), "ask an admin to move it".to_owned()),
            };
            let detail =
                format!("the machine holds {volume}, whose owner must approve its deletion");
            return Err(Error::new(Code::InvalidState, detail).hint(hint));
        }
    }
    Ok(())
}

/// The loss of the volumes for which `identify` returns a name and an id, unless they are being deleted.
fn lost_volumes(
    view: &View,
    identify: impl Fn(VolumeRow) -> Option<(String, String)>,
) -> Result<Option<Loss>> {
    let mut lost = Vec::new();
    for found in VOLUMES.page(view, &[], None) {
        let row = found?.1.value;
        if row.deletion.is_none() {
            lost.extend(identify(row));
        }
    }
    Ok(Loss::with_ids("volume", lost))
}

/// Whether a spec that is not applied yet will need a resource.
#[must_use]
pub fn spec_needs(spec: &WorkloadSpec, what: Removable<'_>) -> bool {
    needs(spec, spec.count, what)
}

/// Whether `count` instances of a spec need a resource.
fn needs(spec: &WorkloadSpec, count: u32, what: Removable<'_>) -> bool {
    match what {
        Removable::Secret { name, .. } => {
            crate::task::OneOff::new(spec).uses_secret(name)
                || spec.route_secrets().any(|(_, used)| used == name)
        }
        Removable::Pool(name) => spec.pool == name,
        Removable::Network => spec.is_on_network(),
        Removable::Volume { name, .. } if volumes::shared_scope(name).is_some() => {
            count > 0 && spec.shared_volumes().contains(name)
        }
        Removable::Volume { name, .. } => owner(name).is_some_and(|(_, number)| {
            let instance = format!("{}-{number}", spec.name);
            number <= count
                && spec.volumes().iter().any(|volume| volumes::name(&instance, volume) == name)
        }),
        _ => false,
    }
}

/// The workloads and the uncommitted deploys that need a resource.
pub(crate) fn dependents(tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
    let candidates = match of {
        Removable::Pool(_) | Removable::Network => tx.scan(&WORKLOADS, &[])?,
        Removable::Volume { name, .. } if volumes::shared_scope(name).is_some() => {
            tx.scan(&WORKLOADS, &[])?
        }
        Removable::Volume { name, .. } => {
            tx.by_index(&WORKLOADS, BY_NAME, owner(name).map_or("", |(workload, _)| workload))?
        }
        // `secrets::users` reports the workloads that use a secret.
        _ => Vec::new(),
    };

    let mut found = BTreeSet::new();
    for (_, row) in candidates {
        let is_in_scope = of.tenant().is_none_or(|tenant| tenant == row.spec.tenant);
        if is_in_scope && !row.removing && any_version_needs(tx.view(), &row, of)? {
            found.insert(of.dependent("workload", &row.spec.tenant, &row.spec.name));
        }
    }
    for (job, spec) in deploy::uncommitted(tx, of.tenant())? {
        if needs(&spec, spec.count, of) {
            found.insert(of.dependent("job", &spec.tenant, &job));
        }
    }
    Ok(found)
}

/// Checks the newest version, the one that an unfinished rollout falls back to, and those that instances run.
fn any_version_needs(view: &View, workload: &WorkloadRow, what: Removable<'_>) -> Result<bool> {
    let count = workload.spec.count;
    if needs(&workload.spec, count, what) {
        return Ok(true);
    }

    let rollout = versions::rollout(view, workload)?.filter(|rollout| !rollout.complete);
    let running = instances_of(view, &workload.id)?.into_iter().filter(|row| row.is_live());
    let older: BTreeSet<u64> =
        running.map(|row| row.version).chain(rollout.and_then(|open| open.fallback)).collect();
    for version in older {
        if versions::get(view, &workload.id, version)?
            .is_some_and(|row| needs(&row.spec, count, what))
        {
            return Ok(true);
        }
    }
    Ok(false)
}
