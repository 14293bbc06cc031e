//! `volumes.list`, `volumes.get` and `volumes.remove`.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Result, Verb, Watched,
    method::Records,
    removal::{Removable, refuse_if_needed},
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Deletion, VOLUMES, VolumeRow, delete,
    status::{HeldSnapshots, VolumeStatus, node_of, record},
    trash,
};
use crate::{
    api,
    lookup::{self, resource},
    membership::Apps,
    records::{BY_NAME, InstanceRow, RECONCILE_KIND},
};

/// Input of `volumes.list`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListVolumes {
    /// Only volumes of this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// List the volumes in the trash instead.
    #[serde(default)]
    pub deleted: bool,
}

/// Input of `volumes.get`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct OneVolume {
    /// Its id or name.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `volumes.remove`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveVolume {
    /// Its id or name.
    volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    tenant: Option<String>,
    /// Also delete it if unfinished work will need it, or if an instance that cannot run holds it. That instance is
    /// replaced and gets an empty volume.
    #[serde(default)]
    force: bool,
    /// Delete its data at once, also if it is in the trash already. It needs `compute:cluster:purge-data`.
    #[serde(default)]
    purge: bool,
}

impl Check for ListVolumes {}
impl Check for OneVolume {}
impl Check for RemoveVolume {}

pub(crate) fn all() -> Vec<Method> {
    vec![
        api::LIST_VOLUMES
            .listing("compute:volumes:read", list)
            .summary("Lists volumes.")
            .watched(Watched::Records)
            .on(resource("volume")),
        api::GET_VOLUME
            .query("compute:volumes:read", get)
            .summary("Shows a volume.")
            .on(resource("volume")),
        Method::mutation("volumes", "remove", "compute:volumes:remove", remove)
            .summary("Moves a volume to its node's trash, or deletes its data at once.")
            .rest(Verb::Delete, "/volumes/{volume}")
            .destructive()
            .on(resource("volume")),
    ]
}

/// A name means the volume that is not being deleted, if there is one.
///
/// # Errors
/// `NOT_FOUND`; `CONFLICT` if several tenants have the name.
pub fn find(
    view: &View,
    id_or_name: &str,
    tenant: Option<&String>,
) -> Result<Versioned<VolumeRow>> {
    let named = VOLUMES.by_index(view, BY_NAME, id_or_name)?.into_iter().map(|(_, row)| row);
    let mut found: Vec<_> = named.chain(VOLUMES.get(view, &id_or_name.to_owned())?).collect();
    found.retain(|row| tenant.is_none_or(|tenant| *tenant == row.value.tenant));
    found.sort_by_key(|row| (row.value.tenant.clone(), row.value.deletion.is_some()));
    found.dedup_by_key(|row| row.value.tenant.clone());
    lookup::one("volume", id_or_name, found, |row| &row.tenant)
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListVolumes,
    after: &str,
) -> Result<Records<'a, VolumeStatus>> {
    if input.deleted {
        return Ok(Box::new(
            trash::list(&cx.context, view, input.tenant.as_ref(), after)?.into_iter().map(Ok),
        ));
    }
    let wanted = move |row: &VolumeRow| input.tenant.as_ref().is_none_or(|own| *own == row.tenant);
    let mut held = HeldSnapshots::default();
    Ok(Box::new(VOLUMES.behind(view, after).filter_map(move |row| match row {
        Ok((_, row)) => wanted(&row.value).then(|| {
            let volume = record(&cx.context, view, row.value, row.stamp.modified_rev)?;
            held.add_to(&cx.context, view, volume)
        }),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn get(cx: &MethodContext, view: &View, input: OneVolume) -> Result<VolumeStatus> {
    let found = find(view, &input.volume, input.tenant.as_ref())?;
    let volume = record(&cx.context, view, found.value, found.stamp.modified_rev)?;
    HeldSnapshots::default().add_to(&cx.context, view, volume)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemoveVolume) -> Result<VolumeStatus> {
    let mut volume = start_removal(cx, tx, input)?;

    // A lock has never refused this call, so it only warns.
    if let Some(apps) = cx.context.optional_service::<dyn Apps>() {
        match apps.check_restore(tx, &volume.tenant, &volume.name) {
            Err(locked) if locked.code == Code::Conflict => {
                volume.warnings.push_harmless(locked.detail)
            }
            checked => checked?,
        }
    }
    Ok(volume)
}

fn start_removal(cx: &MethodContext, tx: &mut Tx, input: RemoveVolume) -> Result<VolumeStatus> {
    let mut deletion = Deletion::default();
    let tenant = input.tenant.as_ref();
    deletion.purges = input.purge;
    let mut deleted = Vec::new();
    if input.purge {
        trash::authorize_purge(cx, tx.view())?;
        deleted = trash::named(&cx.context, tx.view(), &input.volume, tenant)?;
    }

    let id = match find(tx.view(), &input.volume, tenant) {
        Err(error) if error.code == Code::NotFound && !deleted.is_empty() => {
            let mut volume = trash::find_deleted(&cx.context, tx.view(), &input.volume, tenant)?;
            if tx.get(&VOLUMES, &volume.id)?.is_some() {
                return Err(trash::ambiguous(&input.volume));
            }
            for mut standby in trash::standbys_of(&cx.context, tx.view(), &volume)? {
                if tx.get(&VOLUMES, &standby.id)?.is_none() {
                    delete::begin(tx, &mut standby, deletion.clone())?;
                }
            }
            delete::begin(tx, &mut volume, deletion)?;
            return record(&cx.context, tx.view(), volume, 0);
        }
        found => found?.value.id,
    };
    if deleted.iter().any(|other| other.id != id) {
        return Err(trash::ambiguous(&input.volume));
    }

    let found = tx.get_versioned(&VOLUMES, &id)?;
    let Versioned { value: mut volume, stamp } =
        found.ok_or_else(|| Error::not_found("volume", &input.volume))?;
    cx.check_if_match(stamp.modified_rev)?;
    if let Some(earlier) = &volume.deletion {
        if earlier.is_automatic || (input.purge && !earlier.purges) {
            delete::begin(tx, &mut volume, deletion)?;
        }
        return record(&cx.context, tx.view(), volume, stamp.modified_rev);
    }

    if !input.force
        && let Some(job) = volume.job()
        && cx.context.service::<palisade_jobs::Jobs>()?.is_open(tx.view(), job)?
    {
        let detail = format!("job {job} is working on volume {}", volume.name);
        return Err(
            Error::new(Code::InvalidState, detail).hint("wait for it or cancel it, or add --force")
        );
    }

    let holders = delete::holders(tx, &volume)?;
    if volume.claimed_by.is_some() || holders.len() < volume.users.len() {
        let task = match volume.instance() {
            "" => "a task".to_owned(),
            name => format!("task {name}"),
        };
        let detail = format!("volume {} is in use by {task}", volume.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("wait for its job or cancel it; `palisade job ls` lists jobs"));
    }

    for holder in holders {
        let node = node_of(&cx.context, tx.view(), &volume)?;
        // A lost or removed node cannot confirm a stop, so there `--force` alone is enough.
        let may_run = holder.seen.pid > 0 && node.is_some_and(|node| node.is_presumed_running());
        if may_run || !input.force {
            return Err(in_use(&volume, &holder, may_run));
        }
        tx.enqueue(RECONCILE_KIND, holder.workload.as_str())?;
    }

    if !input.force {
        let what = Removable::Volume { tenant: &volume.tenant, name: &volume.name };
        refuse_if_needed(what, &cx.context.dependents(tx, what)?)?;
    }
    delete::begin(tx, &mut volume, deletion)?;
    record(&cx.context, tx.view(), volume, 0)
}

fn in_use(volume: &VolumeRow, holder: &InstanceRow, may_run: bool) -> Error {
    let (instance, workload) = (&holder.name, &holder.workload_name);
    let force = if may_run {
        format!("run `palisade workload stop {workload}` and then add --force")
    } else {
        "add --force".to_owned()
    };
    Error::new(Code::InvalidState, format!("volume {} is in use by {instance}", volume.name)).hint(
        format!("remove workload {workload} or scale it down first; to give {instance} an empty volume, {force}"),
    )
}
