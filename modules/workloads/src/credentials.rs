//! What service discovery needs to issue credentials between workloads: who asks for one, and where and how a
//! provider's command runs. Each function fails if a record cannot be read.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Context, InstanceId, NodeId, Result, SecretRef,
    instance_options::{InstanceOptions, with_settings},
    node::{InstanceSpec, RestartMode},
};
use palisade_history_wire::TENANT_LABEL;
use palisade_instances::volumes::{VOLUMES, shared_scope};
use palisade_node_config::instance::{NETWORK, companion_id};
use palisade_state::View;
use palisade_values::template::{escape, port_variable};
use serde::{Deserialize, Serialize};

use crate::{
    cache::Cache,
    discovery::Discovery,
    records::{BY_NAME, INSTANCES, InstanceRow, WORKLOADS, WorkloadRow},
    secrets,
    spec::{ContainerSettings, CredentialsSpec, EnvValue, RequiresEntry, TaskSpec, WorkloadSpec},
    tenancy, versions,
};

/// The instance beside which a provider's commands run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Issuer {
    /// Its node.
    pub node: NodeId,
    /// Its id.
    pub instance: InstanceId,
    /// Tells its process from earlier ones.
    pub started_at_ms: u64,
    /// The commands of the workload's newest spec.
    pub commands: CredentialsSpec,
}

/// Why a workload cannot run its credential commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It does not exist, or is being removed.
    Missing,
    /// Its spec has no `credentials`.
    NoCommands,
    /// It has no healthy instance.
    Unhealthy,
}

fn find(view: &View, tenant: &str, name: &str) -> Result<Option<WorkloadRow>> {
    let mut named = WORKLOADS.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row.value);
    Ok(named.find(|row| row.spec.tenant == tenant))
}

/// The requirements with a credential of every version of a workload that runs, or that a rollout may go back to.
///
/// # Errors
/// A record cannot be read.
pub fn wanted(cx: &Context, view: &View, tenant: &str, name: &str) -> Result<Vec<RequiresEntry>> {
    let Some(workload) = find(view, tenant, name)? else { return Ok(Vec::new()) };
    let rows = Cache::of(cx).of_workload(view, &workload.id)?;
    let mut older: BTreeSet<u64> = rows.values().map(|row| row.version).collect();
    let rollout = versions::rollout(view, &workload)?.filter(|rollout| !rollout.complete);
    older.extend(rollout.and_then(|open| open.fallback));

    let mut all = Vec::from_iter(workload.spec.credential_requirements().cloned());
    for version in older.into_iter().filter(|version| *version < workload.template_version) {
        let found = versions::get(view, &workload.id, version)?;
        all.extend(found.iter().flat_map(|row| row.spec.credential_requirements().cloned()));
    }
    Ok(all)
}

/// A healthy instance of a provider: `preferred` if it still is one, or else the one with the lowest number.
///
/// # Errors
/// A record cannot be read.
pub fn issuer(
    cx: &Context,
    view: &View,
    (tenant, name): (&str, &str),
    preferred: Option<&InstanceId>,
) -> Result<Result<Issuer, Obstacle>> {
    let Some(workload) = find(view, tenant, name)?.filter(|row| !row.removing) else {
        return Ok(Err(Obstacle::Missing));
    };
    let Some(commands) = &workload.spec.credentials else { return Ok(Err(Obstacle::NoCommands)) };

    let rows = Cache::of(cx).of_workload(view, &workload.id)?;
    let healthy = rows.values().filter(|row| workload.is_up() && row.is_serving());
    let chosen = healthy.min_by_key(|row| (Some(&row.id) != preferred, row.number));
    let issuer = |row: &InstanceRow| {
        Some(Issuer {
            node: row.node()?.clone(),
            instance: row.id.clone(),
            started_at_ms: row.seen.started_at_ms,
            commands: commands.clone(),
        })
    };
    Ok(chosen.and_then(issuer).ok_or(Obstacle::Unhealthy))
}

/// Whether a provider that is gone has left volumes, which may still have its users.
///
/// # Errors
/// A record cannot be read.
pub fn has_volumes(view: &View, tenant: &str, name: &str) -> Result<bool> {
    let is_within = |whole: &str, part: &str| {
        whole.strip_prefix(part).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    Ok(VOLUMES.all(view)?.iter().map(|(_, row)| &row.value).any(|volume| {
        volume.tenant == tenant
            && match shared_scope(&volume.name) {
                // A volume that a Compose file names may be any app's.
                Some(scope) => scope.is_empty() || is_within(name, scope),
                None => is_within(volume.instance(), name),
            }
    }))
}

/// `SVC-5`: a spec with its credentials filled in; nothing until all of them are issued.
pub(crate) fn delivered(
    cx: &Context,
    view: &View,
    spec: WorkloadSpec,
) -> Result<Option<WorkloadSpec>> {
    let mut values = BTreeMap::new();
    for wanted in spec.credential_requirements() {
        let Some(discovery) = cx.optional_service::<dyn Discovery>() else { return Ok(None) };
        let Some((user, secret)) = discovery.credential(view, &spec, wanted)? else {
            return Ok(None);
        };
        let secret = format!("${{secret:{}}}", secret.secret);
        values.extend(spec.credential_values(&wanted.name, &user, &secret));
    }
    Ok(Some(spec.filled(&values)))
}

/// The port variables that the agent gives an instance.
pub(crate) fn port_values(
    spec: &WorkloadSpec,
    on_node: &BTreeMap<String, u16>,
) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for port in &spec.ports {
        let name = port_variable(&port.name);
        let outer = on_node.get(&port.name).copied();
        if let Some(number) = outer {
            values.insert(format!("HOST_{name}"), number.to_string());
        }
        if port.from_image {
            continue;
        }

        let Some(inner) = port.container_port.or(outer) else { continue };
        if spec.ports.len() == 1 {
            values.insert("PORT".to_owned(), inner.to_string());
        }
        values.insert(name, inner.to_string());
    }
    values
}

/// A spec that runs a command with the image, environment, files and user of another's main task.
fn command_spec(of: WorkloadSpec, run: &InstanceSpec) -> WorkloadSpec {
    let WorkloadSpec { name, tenant, driver, task, exemptions, .. } = of;
    let ContainerSettings { pull_secret, host_network, cap_drop, security_opt, runtime, .. } =
        task.container;
    let literal = |text: &String| if task.expand { escape(text) } else { text.clone() };
    let mut env = task.env;
    env.extend(run.env.iter().map(|(name, text)| (name.clone(), EnvValue::Text(literal(text)))));
    env.extend(run.secret_env.iter().map(|(name, used)| {
        (name.clone(), EnvValue::Secret(SecretRef { secret: used.secret.clone() }))
    }));

    let task = TaskSpec {
        command: run.command.iter().map(literal).collect(),
        env,
        container: ContainerSettings {
            pull_secret,
            host_network,
            cap_drop,
            security_opt,
            runtime,
            ..ContainerSettings::default()
        },
        user: task.user,
        file_entries: task.file_entries,
        files: task.files,
        image: task.image,
        expand: task.expand,
        ..TaskSpec::default()
    };
    let mut spec = WorkloadSpec { tenant, driver, exemptions, ..WorkloadSpec::new(name, task) };
    spec.restart.mode = RestartMode::OnFailure;
    spec
}

/// Makes `run` an instance beside the issuer's, with its image, environment, files, user, limits and network. It keeps
/// its id, name, command and variables. Its secrets must be those of the issuer's tenant. Nothing if the issuer is gone.
///
/// # Errors
/// A record cannot be read.
pub fn beside(
    cx: &Context,
    view: &View,
    issuer: &Issuer,
    run: &InstanceSpec,
) -> Result<Option<(InstanceSpec, InstanceOptions)>> {
    let Some(row) = INSTANCES.get(view, &issuer.instance.key())?.map(|row| row.value) else {
        return Ok(None);
    };
    let place = row.place.as_ref().filter(|place| place.node == issuer.node);
    let Some((place, version)) = place.zip(versions::get(view, &row.workload, row.version)?) else {
        return Ok(None);
    };
    let Some(provider) = delivered(cx, view, version.spec)? else { return Ok(None) };

    let ports = port_values(&provider, &provider.ports_on_node(&place.ports));
    // As the gateway decides which container holds the network.
    let container = &provider.task.container;
    let network_of = if provider.task.image.is_none() || container.host_network {
        None
    } else if provider.has_companions() && !container.no_network {
        Some(companion_id(row.id.as_str(), NETWORK))
    } else {
        Some(row.id.to_string())
    };

    let mut spec = command_spec(provider.filled(&ports), run);
    for (name, number) in ports {
        spec.task.env.entry(name).or_insert(EnvValue::Text(number));
    }
    let mut options = spec.shared_options();
    options.container = spec.container_options(&version.image_digest);

    let tenant = (!spec.tenant.is_empty()).then(|| (TENANT_LABEL.to_owned(), spec.tenant.clone()));
    let mut instance = InstanceSpec {
        secret_env: secrets::uses(cx, view, &spec)?,
        user: tenancy::user(cx, view, &spec)?,
        resources: place.limits.clone(),
        labels: tenant.into_iter().collect(),
        ..spec.instance(run.id.clone(), &run.name)
    };
    if network_of.is_some() {
        instance.driver = with_settings(&spec.driver);
        options.settings.network_of = network_of;
    }
    Ok(Some((instance, options)))
}
