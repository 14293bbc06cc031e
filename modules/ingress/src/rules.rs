//! What the settings of routes need from the cluster: passwords and forward auth's route.

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{Check, Code, Context, Problems, Result, SecretRef, secrets::is_kept};
use palisade_node_config::ingress::{Backend, Passwords};
use palisade_state::{ChangeSet, Tx, View};
use palisade_workloads::spec::{RouteEntry, WorkloadSpec};

use crate::{
    harms::{live_spec, serving_addresses},
    records::{BACKENDS, BY_SECRET, ROUTES, SettingsRow, get, scoped, secrets_of},
};

/// The secrets module's table. Its keys are `<tenant>/<name>`.
const SECRETS: &str = "secrets";

/// Checks a spec again without the ingress's own ports in its redirects, where they can hide a circle.
fn check_own_ports(settings: &SettingsRow, spec: &WorkloadSpec, problems: &mut Problems) {
    let without_port = |to: &str| {
        let (scheme, rest) = to.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (host, port) = authority.rsplit_once(':')?;
        let own = match scheme {
            "https" => [443, settings.https_port],
            "http" => [80, settings.http_port],
            _ => return None,
        };
        if !own.contains(&port.parse().ok()?) {
            return None;
        }
        Some(format!("{scheme}://{host}{path}"))
    };

    let mut plain = spec.clone();
    for redirect in plain.routes.iter_mut().filter_map(|route| route.redirect.as_mut()) {
        if let Some(to) = without_port(&redirect.to) {
            redirect.to = to;
        }
    }
    if plain.routes != spec.routes {
        Check::check(&plain, "", problems);
    }
}

/// Refuses settings with which a route would only return 503.
pub(crate) fn admit(cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    let view = &tx.view().clone();
    let mut problems = Problems::default();
    check_own_ports(&SettingsRow::read(view)?, spec, &mut problems);
    for (position, name) in spec.route_secrets() {
        // `up` has a dry run before it stores an app's own secrets, so a bad one could never be replaced.
        let is_of_app = spec.app.iter().any(|app| name.starts_with(&format!("{}--", app.name)));
        let secret = SecretRef { secret: name.to_owned() };
        if !is_of_app
            && cx.ports.secrets.get()?.facts(view, &spec.tenant, &secret)?.is_some()
            && let (passwords, Some(problem)) = passwords(cx, view, &spec.tenant, name)?
            && passwords.users.is_empty()
        {
            problems.add(format!("/routes/{position}/basicAuth/secret"), problem);
        }
    }

    for (position, route) in spec.routes.iter().enumerate() {
        if gets_unknown_auth(tx, spec, route)? {
            problems.add(
                format!("/routes/{position}/forwardAuth/route"),
                "leads to no workload of the same tenant, so every request would get 503; correct it, \
                 or deploy the route that it names first",
            );
        }
    }
    problems.into_result()
}

/// Whether a route that the workload already has changes to a forward auth that leads nowhere.
fn gets_unknown_auth(tx: &mut Tx, spec: &WorkloadSpec, route: &RouteEntry) -> Result<bool> {
    let auth_address = |route: &RouteEntry| Some(route.forward_auth.as_ref()?.address());
    let Some(address) = auth_address(route) else { return Ok(false) };
    // An app's deploy may create another workload later.
    if spec.app.is_some() && !spec.routes.iter().any(|own| own.address() == address) {
        return Ok(false);
    }

    let is_changed = get(&ROUTES, tx.view(), &route.address())?.is_some_and(|row| {
        (&row.tenant, &row.workload) == (&spec.tenant, &spec.name)
            && auth_address(&row.route) != auth_address(route)
    });
    if !is_changed {
        return Ok(false);
    }

    // A protection applies at once, but a new route of the same spec only when its version serves.
    let other = get(&ROUTES, tx.view(), &address)?.filter(|row| row.tenant == spec.tenant);
    let Some(other) = other else { return Ok(true) };
    // Through the transaction, so that this conflicts with a removal of that route.
    let provider = live_spec(tx, &other.tenant, &other.workload)?;
    let is_served = provider.is_some_and(|spec| serving_addresses(&spec).any(|own| own == address));
    let is_moving =
        other.route.redirect.is_none() && (spec.app.is_some() || !other.successor.is_empty());
    Ok(!is_served && !is_moving)
}

/// The users in a secret, and what is wrong with it. Nothing else of its content leaves the replica.
fn passwords(
    cx: &Context,
    view: &View,
    tenant: &str,
    name: &str,
) -> Result<(Passwords, Option<String>)> {
    let secrets = cx.ports.secrets.get()?;
    let secret = SecretRef { secret: name.to_owned() };
    let no_users = |why: &str| (Passwords::default(), Some(why.to_owned()));
    let (passwords, why) = match secrets.open(view, tenant, &secret) {
        // This replica is still fetching the key.
        Err(error) if error.code == Code::Unavailable => return Err(error),
        Err(error) => no_users(&error.detail),
        Ok(_) if secrets.is_control_plane_only(view, tenant, &secret)? => {
            no_users("only the control plane can use it")
        }
        Ok(content) => match Passwords::parse(content.reveal()) {
            (passwords, None) if passwords.users.is_empty() => no_users("it is empty"),
            parsed => parsed,
        },
    };

    let what = if passwords.users.is_empty() { "lets nobody in" } else { "has an unusable line" };
    let flag = if tenant.is_empty() { String::new() } else { format!(" --tenant {tenant}") };
    let problem = why.map(|why| {
        format!(
            "the secret {name} {what}: {why}; write the file with `htpasswd -B`, and run \
             `palisade secret set {name}{flag} --from-file FILE`"
        )
    });
    Ok((passwords, problem))
}

/// Gives a backend the passwords of its routes, and returns their size in bytes.
pub(crate) fn add_passwords(
    cx: &Context,
    view: &View,
    key: &str,
    backend: &mut Backend,
) -> Result<usize> {
    let (tenant, _) = key.split_once('/').unwrap_or_default();
    for name in secrets_of(backend) {
        let (passwords, _) = passwords(cx, view, tenant, &name)?;
        backend.passwords.insert(name, passwords);
    }

    let users = backend.passwords.values().flat_map(|passwords| &passwords.users);
    Ok(users.map(|(user, hash)| user.len() + hash.len()).sum())
}

/// The backends with a secret that was set or removed.
pub(crate) fn with_changed_secret(view: &View, changes: &[Arc<ChangeSet>]) -> Result<Vec<String>> {
    let keys = changes.iter().flat_map(|set| set.keys_of(SECRETS));
    let changed = keys.filter_map(|key| str::from_utf8(key).ok()?.split_once('/'));
    let changed = BTreeSet::from_iter(changed.filter(|(_, name)| !is_kept(name)));
    let mut found = Vec::new();
    for (tenant, name) in changed {
        found.extend(with_secret(view, tenant, name)?);
    }
    Ok(found)
}

/// The backends that have their passwords from a secret.
pub(crate) fn with_secret(view: &View, tenant: &str, name: &str) -> Result<Vec<String>> {
    let prefix = scoped(tenant, "");
    let mut found = Vec::new();
    for row in BACKENDS.by_index_behind(view, BY_SECRET, name, &prefix) {
        let (key, _) = row?;
        if !key.starts_with(&prefix) {
            break;
        }
        found.push(key);
    }
    Ok(found)
}

/// The current `<name>@<version>` of each secret of a backend.
pub(crate) fn secret_versions(
    cx: &Context,
    view: &View,
    tenant: &str,
    backend: &Backend,
) -> Result<BTreeSet<String>> {
    let mut versions = BTreeSet::new();
    for secret in secrets_of(backend).into_iter().map(|secret| SecretRef { secret }) {
        let facts = cx.ports.secrets.get()?.facts(view, tenant, &secret)?;
        versions.insert(format!("{}@{}", secret.secret, facts.map_or(0, |facts| facts.version)));
    }
    Ok(versions)
}

/// What keeps a route's settings from letting requests through.
pub(crate) fn problems(
    cx: &Context,
    view: &View,
    tenant: &str,
    route: &RouteEntry,
) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    if route.maintenance {
        problems.push("it shows its maintenance page".to_owned());
    }
    if let Some(auth) = &route.basic_auth {
        match passwords(cx, view, tenant, &auth.secret) {
            Ok((_, problem)) => problems.extend(problem),
            Err(error) => problems.push(error.detail),
        }
    }

    let Some(auth) = &route.forward_auth else { return Ok(problems) };
    let row = get(&ROUTES, view, &auth.address())?;
    let why = match row.filter(|row| row.tenant == tenant && row.route.redirect.is_none()) {
        None => {
            "leads to no workload of the same tenant; add that route, or correct `forwardAuth.route`"
        }
        Some(row) => match get(&BACKENDS, view, &scoped(tenant, &row.workload))? {
            Some(row) if !row.backend.targets.is_empty() => return Ok(problems),
            _ => "has no healthy instance",
        },
    };
    problems.push(format!("it returns 503, because its forward auth {} {why}", auth.route));
    Ok(problems)
}
