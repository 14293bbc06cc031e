//! The cluster's stored secrets in the variables of a bundle's instances, as `${secret:name}`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Code, Context, MethodContext, NodeId, Problems, Resource, Result, SecretRef,
    input::pointer_segment,
    instance_options::{Task, reference_key, with_options},
    node::InstanceSpec,
    secrets::SecretUsers,
};
use palisade_state::{Tx, View};
use palisade_values::template::{self, Part};

use super::{instance::DRIVER, spec::Bundle};
use crate::{
    credentials::secret_use,
    records::{BUNDLES, DECLARATIONS},
};

/// Whoever may do this in the cluster's own scope can read its secrets, by running a process that prints them.
const USE: &str = "compute:workloads:write";

/// The secrets that a template refers to. One that does not parse is refused by the check.
pub(crate) fn named_in(text: &str) -> impl Iterator<Item = &str> {
    template::parse(text).into_iter().flatten().filter_map(|part| match part {
        Part::Secret(name) => Some(name),
        _ => None,
    })
}

impl Bundle {
    /// The secrets that it uses, each with the pointer of a use.
    pub(crate) fn secrets(&self) -> BTreeMap<&str, String> {
        let mut all = BTreeMap::new();
        for (name, program) in &self.instances {
            for (variable, value) in &program.env {
                let at = || {
                    format!(
                        "/instances/{}/env/{}",
                        pointer_segment(name),
                        pointer_segment(variable)
                    )
                };
                all.extend(named_in(value).map(|secret| (secret, at())));
            }
        }
        all
    }
}

/// `SVC-6`: refuses a caller who may not use the cluster's secrets, if the bundle uses any.
pub(crate) fn authorize(cx: &MethodContext, view: &View, bundle: &Bundle) -> Result<()> {
    let Some(access) = cx.context.ports.access.filled().filter(|_| !bundle.secrets().is_empty())
    else {
        return Ok(());
    };
    access.authorize(view, &cx.principal, USE, &Resource::cluster("workload", "")).map_err(
        |error| {
            error.hint(format!(
                "a bundle that uses secrets needs {USE} for the cluster, as a workload does"
            ))
        },
    )
}

/// Refuses a bundle whose secrets its author or a node may not have.
pub(crate) fn admit(cx: &MethodContext, tx: &mut Tx, bundle: &Bundle) -> Result<()> {
    authorize(cx, tx.view(), bundle)?;
    let mut problems = Problems::default();
    for (name, at) in bundle.secrets() {
        let (port, secret) =
            (cx.context.ports.secrets.get()?, SecretRef { secret: name.to_owned() });
        let message = match port.require(tx, "", &secret) {
            Err(error) if error.code == Code::NotFound => format!(
                "the cluster has no secret {name:?}; create it with `palisade secret set {name} --from-file FILE`"
            ),
            Err(error) => return Err(error),
            Ok(()) if port.is_control_plane_only(tx.view(), "", &secret)? => {
                format!(
                    "only the control plane can use the secret {name:?}; create another secret for this bundle"
                )
            }
            Ok(()) => continue,
        };
        problems.add(at, message);
    }
    problems.into_result()
}

/// Gives an instance its secrets, and returns the options with which its agent expands the references to them.
pub(crate) fn deliver(
    cx: &Context,
    view: &View,
    spec: &mut InstanceSpec,
    secrets: &BTreeSet<String>,
) -> Result<Option<Task>> {
    if secrets.is_empty() {
        return Ok(None);
    }
    for name in secrets {
        spec.secret_env.insert(reference_key(name), secret_use(cx, view, "", name.clone())?);
    }
    spec.driver = with_options(DRIVER);
    let options = Task { expand: true, ..Default::default() };
    Ok(Some(options))
}

/// Adds the bundles that name a secret of the cluster, and the nodes that still run an instance with it.
pub(crate) fn add_users(tx: &mut Tx, secret: &str, users: &mut SecretUsers) -> Result<()> {
    for (name, bundle) in tx.scan(&BUNDLES, &[])? {
        users.by.extend(bundle.secrets().contains_key(secret).then(|| format!("bundle/{name}")));
    }
    for (node, row) in DECLARATIONS.all(tx.view())? {
        for one in row.value.instances.iter().filter(|one| one.secrets.contains(secret)) {
            users.by.insert(format!("bundle/{}", one.spec.workload));
            users.nodes.extend(NodeId::parse(&node));
        }
    }
    Ok(())
}
